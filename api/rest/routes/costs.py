"""What jobs cost: the ledger of one job, and the usage of all."""

from __future__ import annotations

import re
from typing import Annotated

from fastapi import APIRouter, Query

from api.http import threads
from api.http.errors import documented, invalid
from api.http.pagination import page_of
from api.rest.dependencies import Cursor, Limit, Ref, ServerContext
from api.rest.serializers.costs import group_answer, idle_answer, ledger_answer, totals_answer
from keepstep import schemas
from orchestrator.core.ledger.prices import full_hour

router = APIRouter(tags=["costs"], route_class=threads.Route)
HOUR = "A date or a full hour in UTC, such as `2026-03-01` or `2026-03-01T14:00Z`."


@router.get("/jobs/{ref}/ledger", summary="Get where a job's time and money went", responses=documented(404, 409, 422))
def ledger(here: ServerContext, ref: Ref) -> schemas.Ledger:
    """Every second in which the job held nodes is in exactly one bucket. While the job runs, its newest seconds may still change their
    bucket."""
    return ledger_answer(here.costs.ledger(here.service.job(ref)), here.costs.currency)


@router.get("/usage", summary="Sum up the ledgers of all jobs", responses=documented(422))
def usage(
    here: ServerContext,
    since: Annotated[str | None, Query(alias="from", description=f"Start of the time to sum up. {HOUR}")] = None,
    until: Annotated[str | None, Query(alias="to", description=f"Its end, which is not included. {HOUR}")] = None,
    group_by: Annotated[str, Query(description="`job`, `day`, `project`, `user` or `label:NAME`.")] = "job",
    limit: Limit = 50,
    cursor: Cursor = None,
) -> schemas.UsageReport:
    """Includes running and deleted jobs. Only the part of a job between `from` and `to` counts."""
    start, end = time_of("from", since), time_of("to", until)
    if start is not None and end is not None and end <= start:
        raise invalid([schemas.FieldProblem(field="to", message="must be later than `from`; for a single day, name the day after it")])
    check_grouping(group_by)
    groups, totals = here.costs.usage(group_by, start, end)
    page, following = page_of(groups, limit, cursor)
    items = [group_answer(group, here.costs.currency) for group in page]
    idle = here.costs.idle(start, end)
    total = totals_answer(totals, here.costs.currency)
    return schemas.UsageReport(items=items, next_cursor=following, total=total, idle=idle_answer(idle) if idle else None)


def check_grouping(group_by: str) -> None:
    if not re.fullmatch(r"job|day|project|user|label:[A-Za-z0-9._/-]{1,63}", group_by):
        raise invalid([schemas.FieldProblem(field="group_by", message="must be job, day, project, user or label:NAME, such as label:team")])


def time_of(field: str, text: str | None) -> float | None:
    try:
        return full_hour(text).timestamp() if text else None
    except ValueError as error:
        raise invalid([schemas.FieldProblem(field=field, message=str(error))]) from error
