"""The page for whoever pays: what jobs cost, what was wasted, and how many GPUs sat idle."""

from __future__ import annotations

import io
from datetime import UTC, date, datetime, time
from urllib.parse import urlencode

from fastapi import APIRouter, Request, Response

from api.http.errors import validation_error
from api.http.pagination import PAGE_SIZE, paginate
from api.pages.charts import bars
from api.pages.formats import DAY
from api.pages.rendering import render_page
from api.pages.views import usage
from api.rest.dependencies import CursorParam, InjectedUseCases
from api.rest.routes.costs import check_grouping
from api.rest.serializers.costs import serialize_usage_group
from keepstep.cli.commands.costs import write_csv
from keepstep.schemas import FieldProblem

MAX_DAYS = 1100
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
    check_grouping(group_by)
    since = datetime.combine(first, time(), UTC).timestamp()
    until = datetime.combine(last, time(), UTC).timestamp() + DAY
    if csv:
        return _download_csv(use_cases, group_by, since, until, f"usage-{first}-to-{last}.csv")
    # The chart always shows days, while the table has the grouping that the user has chosen.
    days, totals = use_cases.costs.usage("day", since, until)
    days = usage.fill_missing_days(days, first, min(last, today))
    idle = use_cases.costs.idle(since, until)
    if group_by == "day":
        groups = days[::-1]  # newest first
    else:
        groups, _ = use_cases.costs.usage(group_by, since, until)
    rows, next_cursor = paginate(groups, PAGE_SIZE, cursor)
    unit = usage.choose_unit(totals, idle, use_cases.costs.currency)

    def link(**changes: object) -> str:
        return "/usage?" + urlencode({"first": first, "last": last, "group_by": group_by} | changes)

    return render_page(
        request,
        "usage.html",
        usage=usage,
        bars=bars,
        link=link,
        first=first,
        last=last,
        today=today,
        group_by=group_by,
        totals=totals,
        idle=idle,
        unit=unit,
        chart=usage.build_usage_chart(days, idle, unit) if len(days) > 1 else None,
        rows=rows,
        count=len(groups),
        labels=use_cases.queries.label_names(),
        # Usage includes deleted jobs, so find out which of the rows still have a job to link to.
        existing=use_cases.queries.job_names(
            [row.key or "" for row in rows] if group_by == "job" else []
        ),
        cursor=cursor,
        following=next_cursor,
    )


def _download_csv(
    use_cases: InjectedUseCases, group_by: str, since: float, until: float, filename: str
) -> Response:
    groups, _ = use_cases.costs.usage(group_by, since, until)
    text = io.StringIO()
    write_csv([serialize_usage_group(group, use_cases.costs.currency) for group in groups], text)
    return Response(
        text.getvalue(),
        media_type="text/csv",
        headers={"Content-Disposition": f'attachment; filename="{filename}"'},
    )
