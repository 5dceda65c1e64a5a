"""What jobs cost: the ledger of one job, and the usage of all."""

import re
from typing import Annotated

from fastapi import APIRouter, Query

from api.http.errors import error_responses, validation_error
from api.http.formats import paginate
from api.rest.dependencies import CursorParam, InjectedUseCases, JobRefParam, LimitParam
from api.rest.serializers import (
    serialize_ledger,
    serialize_totals,
    serialize_usage_group,
)
from keepstep import schemas
from orchestrator.costs.rules.prices import parse_full_hour
from orchestrator.use_cases import UseCases

router = APIRouter(tags=["costs"])
HOUR_HELP = "A date or a full hour in UTC, such as `2026-03-01` or `2026-03-01T14:00Z`."


@router.get(
    "/jobs/{ref}/ledger",
    summary="Get where a job's time and money went",
    responses=error_responses(404, 409, 422),
)
def get_ledger(use_cases: InjectedUseCases, ref: JobRefParam) -> schemas.Ledger:
    """Every second in which the job held nodes is in exactly one bucket.

    While the job runs, its newest seconds may still change their
    bucket.
    """
    return serialize_ledger(
        use_cases.costs.ledger(use_cases.jobs.job(ref)), use_cases.costs.currency
    )


@router.get("/usage", summary="Sum up the ledgers of all jobs", responses=error_responses(422))
def get_usage(
    use_cases: InjectedUseCases,
    since: Annotated[
        str | None, Query(alias="from", description=f"Start of the time to sum up. {HOUR_HELP}")
    ] = None,
    until: Annotated[
        str | None, Query(alias="to", description=f"Its end, which is not included. {HOUR_HELP}")
    ] = None,
    group_by: Annotated[
        str, Query(description="`job`, `day`, `project`, `user` or `label:NAME`.")
    ] = "job",
    limit: LimitParam = 50,
    cursor: CursorParam = None,
) -> schemas.UsageReport:
    """Includes running and deleted jobs. Only the part of a job between `from` and `to` counts."""
    start = parse_time_param("from", since)
    end = parse_time_param("to", until)
    if start is not None and end is not None and end <= start:
        raise validation_error(
            [
                schemas.FieldProblem(
                    field="to",
                    message="must be later than `from`; for a single day, name the day after it",
                )
            ]
        )
    return report_usage(use_cases, group_by, start, end, limit, cursor)


def report_usage(
    use_cases: UseCases,
    group_by: str,
    since: float | None,
    until: float | None,
    limit: int,
    cursor: str | None = None,
) -> schemas.UsageReport:
    """Return one page of the usage between two Unix times. Raises HttpError 422."""
    if not re.fullmatch(r"job|day|project|user|label:[A-Za-z0-9._/-]{1,63}", group_by):
        message = "must be job, day, project, user or label:NAME, such as label:team"
        raise validation_error([schemas.FieldProblem(field="group_by", message=message)])
    groups, totals = use_cases.costs.usage(group_by, since, until)
    page, next_cursor = paginate(groups, limit, cursor)
    return schemas.UsageReport(
        items=[serialize_usage_group(group, use_cases.costs.currency) for group in page],
        next_cursor=next_cursor,
        total=serialize_totals(totals, use_cases.costs.currency),
        idle=use_cases.costs.idle(since, until),
    )


def parse_time_param(field: str, text: str | None) -> float | None:
    """Parse a date or a full hour into Unix seconds; None if it is empty. Raises HttpError 422."""
    try:
        return parse_full_hour(text).timestamp() if text else None
    except ValueError as error:
        raise validation_error([schemas.FieldProblem(field=field, message=str(error))]) from error
