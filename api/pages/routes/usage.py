"""The page for whoever pays: what jobs cost, what was wasted, and how many GPUs sat idle."""

from __future__ import annotations

import io
import sys
from datetime import UTC, date, datetime, time
from urllib.parse import urlencode

from fastapi import APIRouter, Request, Response

from api.http.errors import validation_error
from api.pages.formats import DAY
from api.pages.rendering import render_page
from api.pages.views import usage
from api.pages.views.performance import split_held_time
from api.rest.dependencies import CursorParam, InjectedUseCases
from api.rest.routes.costs import report_usage
from keepstep.cli.commands.costs import write_csv
from keepstep.common.formatting.ledger_buckets import BUCKETS
from keepstep.schemas import FieldProblem

MAX_DAYS = 1100
ROWS = 50
router = APIRouter()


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
    if not 0 <= (last - first).days < MAX_DAYS:
        message = (
            f"must be the first day or up to {MAX_DAYS - 1:,} days after it; "
            "for longer periods, use `keepstep usage`"
        )
        raise validation_error([FieldProblem(field="last", message=message)])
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
        usage=usage,
        link=link,
        first=first,
        last=last,
        today=today,
        group_by=group_by,
        report=report,
        uses=split_held_time(report["total"]),
        bucket_names=BUCKETS,
        figure=usage.build_usage_chart(by_day, first, min(last, today)),
        labels=use_cases.queries.label_names(),
        # Usage includes deleted jobs, so find out which of the rows still have a job to link to.
        existing=use_cases.queries.job_names([row["key"] or "" for row in report["items"]]),
        cursor=cursor,
    )
