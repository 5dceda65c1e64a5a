"""A job's history: attempts, ranks, incidents, events."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Header, Query
from fastapi.concurrency import run_in_threadpool

from api.http import streaming
from api.http.errors import error_responses
from api.http.pagination import Page, paginate
from api.http.streaming import EVENT_STREAM_TYPE, GuardedStreamResponse
from api.rest import event_stream
from api.rest.dependencies import (
    CursorParam,
    InjectedUseCases,
    JobRefParam,
    LimitParam,
)
from api.rest.serializers.jobs import (
    serialize_attempt,
    serialize_event,
    serialize_incidents,
    serialize_rank,
)
from keepstep import schemas

MAX_ID = 2**63 - 1
router = APIRouter(
    prefix="/jobs/{ref}",
    tags=["history"],
    responses=error_responses(404, 409, 422),
)


@router.get("/attempts", summary="List a job's attempts")
def list_attempts(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
) -> Page[schemas.Attempt]:
    """Each attempt is one placement of the job on nodes. Oldest first."""
    items, next_cursor = paginate(
        use_cases.queries.attempts(use_cases.jobs.job(ref).id), limit, cursor
    )
    return Page[schemas.Attempt](
        items=[serialize_attempt(attempt) for attempt in items], next_cursor=next_cursor
    )


@router.get("/ranks", summary="List a job's ranks")
def list_ranks(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
) -> Page[schemas.Rank]:
    """The training processes of the newest attempt, ordered by rank."""
    job = use_cases.jobs.job(ref)
    newest = use_cases.queries.attempt(job.id, job.attempt)
    items, next_cursor = paginate(
        sorted(newest.ranks if newest else (), key=lambda report: report.rank), limit, cursor
    )
    return Page[schemas.Rank](
        items=[serialize_rank(rank) for rank in items], next_cursor=next_cursor
    )


@router.get("/incidents", summary="List a job's incidents")
def list_incidents(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
) -> Page[schemas.Incident]:
    """Each incident is one failure and its recovery. Oldest first."""
    job_id = use_cases.jobs.job(ref).id
    items, next_cursor = use_cases.queries.incidents(job_id, limit, cursor)
    return Page[schemas.Incident](
        items=serialize_incidents(use_cases, job_id, items), next_cursor=next_cursor
    )


@router.get(
    "/events",
    summary="List or follow a job's events",
    response_model=Page[schemas.Event],
    responses={
        200: {
            "description": "A page. With `Accept: text/event-stream`, the events `event` and `end`",
            "content": {EVENT_STREAM_TYPE: {}},
        }
    },
)
async def list_events(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
    newest_first: Annotated[
        bool, Query(description="Reverse the order of the pages. Event streams ignore this.")
    ] = False,
    accept: Annotated[str, Header(include_in_schema=False)] = "",
    last_event_id: Annotated[
        int | None,
        Header(
            alias="Last-Event-ID",
            ge=0,
            le=MAX_ID,
            description="Continue an event stream after this id, 0 to 2^63 - 1.",
        ),
    ] = None,
) -> Page[schemas.Event] | GuardedStreamResponse:
    """Oldest first.

    With `Accept: text/event-stream`, sends new events until the job has ended, and ignores `limit`
    and `cursor`.
    """
    job = await run_in_threadpool(use_cases.jobs.job, ref)
    if EVENT_STREAM_TYPE in accept:
        return streaming.sse_response(
            event_stream.stream_job_events(use_cases, job.id, last_event_id or 0)
        )
    items, next_cursor = await run_in_threadpool(
        use_cases.queries.events, job.id, limit, cursor, newest_first=newest_first
    )
    return Page[schemas.Event](
        items=[serialize_event(event) for event in items], next_cursor=next_cursor
    )
