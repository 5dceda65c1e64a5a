"""Shows the report of a sweep or a study: on its page, and as a file that needs nothing else."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import UTC, datetime
from importlib.resources import files
from typing import Any

from fastapi import APIRouter, Response
from markupsafe import Markup

from api.http import threads
from api.http.errors import error_responses
from api.pages.charts.lines import MAX_MARKED_POINTS, ChartAxis, ChartPoint, ChartSeries, LineChart
from api.pages.rendering import TEMPLATES
from api.rest.dependencies import InjectedUseCases, JobRefParam
from api.rest.routes.reports import MemberLimitParam
from keepstep import schemas

QUESTIONS = {
    "sweep": "Which values work best?",
    "study": "What did its trials find?",
}
MemberRow = tuple[str, Sequence[str]]  # the id of its job or "", and its cells


def build_report_context(report: schemas.Report) -> dict[str, Any]:
    """Return what ``report/parts.html`` needs."""
    return {
        "report": report,
        "question": QUESTIONS[report["kind"]],
        "charts": [*map(_build_chart, report["charts"])],
    }


def render_standalone_report(report: schemas.Report, at: float) -> str:
    """Render a report as one self-contained HTML file.

    ``at``: when the report was made, in Unix seconds.
    """
    style = "".join(
        (files("api.pages") / "static" / name).read_text() for name in ("report.css", "lines.css")
    )
    date = f"{datetime.fromtimestamp(at, UTC):%B %-d, %Y at %H:%M} UTC"
    return TEMPLATES.get_template("report/file.html").render(
        build_report_context(report), style=Markup(style), date=date
    )


def sort_members(report: schemas.Report, column: int | None, descending: bool) -> list[MemberRow]:
    """Return (job id, cells) for each row of a sweep's table, sorted by ``column`` if given.

    Each row is a member, which is one job of the sweep. Numbers sort by value. Empty cells, which
    show "-", come last in either direction.
    """
    members = report["data"]["members"]
    table = report["tables"][0]
    rows = [*zip(members, table["rows"], strict=True)]
    if column is not None and column < len(table["columns"]):
        rows.sort(key=lambda row: _build_sort_key(row, column), reverse=descending)
        filled_rows = [(member, cells) for member, cells in rows if cells[column] != "-"]
        empty_rows = [(member, cells) for member, cells in rows if cells[column] == "-"]
        rows = filled_rows + empty_rows
    return [(member["job_id"], cells) for member, cells in rows]


def _build_sort_key(row: tuple[dict[str, Any], list[str]], column: int) -> tuple[float, str]:
    """Return a key that sorts one cell of a sweep's table: numbers by value, then text."""
    member, cells = row
    # A row begins with the member's number, and ends with its step, state and cost. Number, step
    # and cost are formatted text there, so sort by their raw values.
    raw_values_by_column = {
        0: member["number"],
        len(cells) - 1: member["cost"],
        len(cells) - 3: member["step"],
    }
    value = raw_values_by_column.get(column, cells[column])
    try:
        number = float(str(value).replace(",", ""))
    except ValueError:
        # Infinity puts text after all numbers, and the second item orders the texts.
        return math.inf, cells[column]
    return (number, "") if math.isfinite(number) else (math.inf, cells[column])


def _build_chart(chart: schemas.Chart) -> LineChart:
    """Convert a chart of a report to a ``LineChart``, with axes that suit what it shows."""
    series = [
        ChartSeries(
            line["name"], [ChartPoint(*point) for point in line["points"]], guide=line["guide"]
        )
        for line in chart["lines"]
    ]
    xs = sorted({point.x for each in series for point in each.points})
    # A chart over a few node counts gets a tick at each of them.
    compares_node_counts = chart["x"] == "nodes" and len(xs) <= MAX_MARKED_POINTS
    x_axis = ChartAxis(chart["x"], ticks=xs if compares_node_counts else ())
    if compares_node_counts or chart["y"] == "milliseconds":
        y_axis = ChartAxis(chart["y"], from_zero=True)
    else:
        y_axis = ChartAxis(chart["y"], log=None)  # logarithmic if a peak calls for it
    return LineChart(chart["title"], x_axis, y_axis, series)


# Part of the REST API. It is here because it needs the templates.
router = APIRouter(
    prefix="/jobs/{ref}/report",
    tags=["jobs"],
    responses=error_responses(404, 409, 422),
)


@router.get(
    "/html",
    summary="Download the report as one page",
    response_class=Response,
    responses={
        200: {
            "description": "A page with tables and charts that needs no other file",
            "content": {"text/html": {}},
        }
    },
)
@threads.in_own_lane
def report_page(
    use_cases: InjectedUseCases, ref: JobRefParam, limit: MemberLimitParam = 100
) -> Response:
    """The page has no script and no link to the server, so you can send it on."""
    job = use_cases.jobs.job(ref)
    report = use_cases.reports.report(job, limit)
    page = render_standalone_report(report, at=job.ended_at or use_cases.clock.now())
    return Response(
        page.encode(errors="replace"),
        media_type="text/html",
        headers={"Content-Disposition": f'attachment; filename="{job.id}.html"'},
    )
