"""The pages about sharing the cluster.

Everyone sees the projects, and the usage: what jobs cost, what was wasted, and how many GPUs sat
idle. Admins also see users and the audit log.
"""

import io
import json
import sys
from collections.abc import Generator
from datetime import UTC, date, datetime, time
from urllib.parse import urlencode

from fastapi import APIRouter, Request, Response
from fastapi.responses import StreamingResponse

from api.http import threads
from api.http.errors import validation_error
from api.http.formats import PAGE_SIZE
from api.pages.formats import DAY
from api.pages.rendering import render_page
from api.pages.views import performance
from api.pages.views.performance import split_held_time
from api.rest.dependencies import CursorParam, InjectedUseCases
from api.rest.routes.costs import report_usage
from api.rest.routes.storage import report_storage
from api.rest.routes.users import AuditFilterParam, drop_empty_filters
from api.rest.serializers import serialize_audit_entry
from keepstep.cli.commands.costs import write_csv
from keepstep.common.formatting import BUCKETS
from keepstep.schemas import FieldProblem
from orchestrator.jobs.model.storage_use import JobFilter

router = APIRouter()

EXPORT_PAGE = 1000
_EXPORTS = threads.Lane("audit-export", "database")


@router.get("/projects")
def projects_page(request: Request, use_cases: InjectedUseCases) -> Response:
    is_admin = use_cases.principal.is_admin
    return render_page(
        request,
        "teams/projects.html",
        views=use_cases.projects.all(),
        warning=use_cases.projects.describe_overbooking(),
        users=use_cases.users.all() if is_admin else (),
        tokens=use_cases.users.tokens() if is_admin else (),
        gaps=use_cases.projects.isolation_gaps() if is_admin else (),
    )


@router.get("/audit")
def audit_page(
    request: Request,
    use_cases: InjectedUseCases,
    user: AuditFilterParam = "",
    action: AuditFilterParam = "",
    target: AuditFilterParam = "",
    cursor: CursorParam = None,
) -> Response:
    filters = drop_empty_filters(user=user, action=action, target=target)
    entries, next_cursor = use_cases.audit(filters, None, PAGE_SIZE, cursor)
    return render_page(
        request,
        "teams/audit.html",
        entries=entries,
        chosen=filters,
        query=urlencode(filters),
        cursor=cursor,
        following=next_cursor,
    )


@router.get("/audit/export")
async def audit_export(
    use_cases: InjectedUseCases,
    user: AuditFilterParam = "",
    action: AuditFilterParam = "",
    target: AuditFilterParam = "",
) -> Response:
    """Download the matching entries of the audit log.

    The format is JSON Lines, because a spreadsheet could run text in a CSV file as a formula.
    """

    def lines() -> Generator[str]:
        cursor = None
        while True:
            entries, cursor = use_cases.audit(
                drop_empty_filters(user=user, action=action, target=target),
                None,  # no earliest time
                EXPORT_PAGE,
                cursor,
            )
            yield "".join(json.dumps(serialize_audit_entry(entry)) + "\n" for entry in entries)
            if cursor is None:
                return

    headers = {"Content-Disposition": 'attachment; filename="audit.jsonl"'}
    # ``lines`` blocks on the database, so it runs in a thread.
    return StreamingResponse(
        _EXPORTS.iterate(lines()), media_type="application/jsonl", headers=headers
    )


LARGEST_JOBS = 10
MAX_DAYS = 1100
ROWS = 50


@router.get("/usage")
def usage_page(
    request: Request,
    use_cases: InjectedUseCases,
    first: date | None = None,
    last: date | None = None,
    group_by: str = "project",
    cursor: CursorParam = None,
    csv: bool = False,
) -> Response:
    """Show the usage from the day ``first`` to the day ``last``, in UTC. Both days count.

    The default is the last 30 days. ``csv``: download the rows instead.
    """
    today = datetime.fromtimestamp(use_cases.clock.now(), UTC).date()
    last = last or today
    first = first or date.fromordinal(max(1, last.toordinal() - 29))
    range_problem = None
    if not 0 <= (last - first).days < MAX_DAYS:
        range_problem = (
            f"must be the first day or up to {MAX_DAYS - 1:,} days after it; "
            "for longer periods, use `keepstep usage`"
        )
        if csv:
            raise validation_error([FieldProblem(field="last", message=range_problem)])
        first = last
    since = datetime.combine(first, time(), UTC).timestamp()
    until = datetime.combine(last, time(), UTC).timestamp() + DAY
    if csv:
        text = io.StringIO()
        write_csv(report_usage(use_cases, group_by, since, until, sys.maxsize)["items"], text)
        disposition = f'attachment; filename="usage-{first}-to-{last}.csv"'
        headers = {"Content-Disposition": disposition}
        return Response(text.getvalue(), media_type="text/csv", headers=headers)
    report = report_usage(use_cases, group_by, since, until, ROWS, cursor)
    by_day = report_usage(use_cases, "day", since, until, MAX_DAYS)

    def link(**changes: object) -> str:
        return "/usage?" + urlencode({"first": first, "last": last, "group_by": group_by} | changes)

    return render_page(
        request,
        "usage.html",
        422 if range_problem else 200,
        range_problem=range_problem,
        usage=performance,
        link=link,
        first=first,
        last=last,
        today=today,
        group_by=group_by,
        report=report,
        uses=split_held_time(report["total"]),
        bucket_names=BUCKETS,
        figure=performance.build_usage_chart(by_day, first, min(last, today)),
        labels=use_cases.queries.label_names(),
        storage=report_storage(use_cases, JobFilter(), LARGEST_JOBS),
        # Usage includes deleted jobs, so find out which of the rows still have a job to link to.
        existing=use_cases.queries.job_names([row["key"] or "" for row in report["items"]]),
        cursor=cursor,
    )
