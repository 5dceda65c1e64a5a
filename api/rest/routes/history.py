"""A job's history: attempts, ranks, incidents, events, and the metrics of ``run.step``.

Events can be followed as server-sent events until the job has ended. Each is sent once and in
order. Its id lets the client continue after a disconnect.
"""

import asyncio
import time
from collections.abc import AsyncGenerator
from typing import Annotated

from fastapi import APIRouter, Header, Query, Response
from fastapi.concurrency import run_in_threadpool

from api.http import threads
from api.http.errors import error_responses
from api.http.formats import Page, paginate
from api.http.threads import (
    ALIVE_S,
    EVENT_STREAM_TYPE,
    KEEPALIVE_COMMENT,
    GuardedStreamResponse,
    format_sse_event,
)
from api.rest.dependencies import (
    CursorParam,
    InjectedUseCases,
    JobRefParam,
    LimitParam,
)
from api.rest.serializers import (
    serialize_attempt,
    serialize_event,
    serialize_incidents,
    serialize_rank,
)
from keepstep import schemas
from keepstep.protocol.status_page import MAX_STEP
from orchestrator.jobs.model.entities import Job
from orchestrator.storage.metric_history import POINTS
from orchestrator.use_cases import UseCases

router = APIRouter(
    prefix="/jobs/{ref}",
    tags=["history"],
    responses=error_responses(404, 409, 422),
)

MAX_ID = 2**63 - 1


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
        return threads.sse_response(stream_job_events(use_cases, job.id, last_event_id or 0))
    items, next_cursor = await run_in_threadpool(
        use_cases.queries.events, job.id, limit, cursor, newest_first=newest_first
    )
    return Page[schemas.Event](
        items=[serialize_event(event) for event in items], next_cursor=next_cursor
    )


POLL_S = 0.5
PAGE = 200


async def stream_job_events(use_cases: UseCases, job_id: str, since: int) -> AsyncGenerator[bytes]:
    """Yield the job's events after the id ``since`` as server-sent events, then ``end`` with the
    job's state.
    """
    sent_at = time.monotonic()
    while True:
        job, since, new_events = await run_in_threadpool(_read_new_events, use_cases, job_id, since)
        if new_events:
            sent_at = time.monotonic()
            yield new_events
        # The job has ended, and all its events are sent.
        elif job.state.final or use_cases.is_read_only:
            end = {
                "id": job.id,
                "state": job.state,
                "reason": job.reason,
                "message": job.message,
                "message_source": job.message_source,
            }
            yield format_sse_event("end", end).encode()
            return
        else:
            # After a long silence, send a comment, so that proxies and clients keep the connection.
            if time.monotonic() - sent_at >= ALIVE_S:
                sent_at = time.monotonic()
                yield KEEPALIVE_COMMENT.encode()
            await asyncio.sleep(POLL_S)


def _read_new_events(use_cases: UseCases, job_id: str, since: int) -> tuple[Job, int, bytes]:
    """Return the job, the id of the last new event, and the new events as they are sent."""
    # Read the job before its events: if it has ended by now, no later event can be missed.
    job = use_cases.jobs.job(job_id)
    events = [
        serialize_event(event) for event in use_cases.queries.events_after(job_id, since, PAGE)
    ]
    text = "".join(format_sse_event("event", event, event["id"]) for event in events)
    return job, max((event["id"] or since for event in events), default=since), text.encode()


MetricNamesParam = Annotated[
    list[str] | None,
    Query(
        description="Only these metrics. Separate names with commas, or repeat this. Default: all."
    ),
]
FromStep = Annotated[
    int, Query(ge=0, le=MAX_STEP, description="The first step to include, 0 to 2^53 - 1.")
]


@router.get(
    "/metrics", summary="Get a job's metrics as curves", response_model=Page[schemas.Metric]
)
async def list_metrics(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    names: MetricNamesParam = None,
    from_step: FromStep = 0,
    to_step: Annotated[
        int, Query(ge=0, le=MAX_STEP, description="The last step to include, 0 to 2^53 - 1.")
    ] = MAX_STEP,
    points: Annotated[
        int, Query(ge=1, le=10_000, description="Maximum number of points per metric, 1 to 10000.")
    ] = POINTS,
    export: Annotated[
        bool,
        Query(
            description="true or false: send every value from `from_step` on, and ignore `to_step` "
            "and `points`."
        ),
    ] = False,
    cursor: Annotated[
        int,
        Query(
            ge=0, le=MAX_STEP, description="`next_cursor` from the previous page, 0 to 2^53 - 1."
        ),
    ] = 0,
) -> Response:
    """One series per metric across all attempts and restarts, ordered by name.

    A repeated step appears once, with its newest value.
    Metrics without a value in the range are left out. The answer is a single page with at most
    100,000 points. With `export`, each page continues the series of the previous one, with up to
    65,536 points, and may be empty even though more follow.
    """
    job = await run_in_threadpool(use_cases.jobs.job, ref)
    wanted = _parse_metric_names(names)

    def build_json() -> str:
        history = use_cases.metrics_of(job)
        next_step = None
        if export:
            curves, next_step = history.values(wanted, max(from_step, cursor))
        else:
            curves = history.curves(wanted, from_step, to_step, points)
        items = [schemas.Metric(name=name, points=series) for name, series in curves.items()]
        next_cursor = None if next_step is None else str(next_step)
        # Skip pydantic's validation, which would copy every point.
        page = Page[schemas.Metric].model_construct(items=items, next_cursor=next_cursor)
        return page.model_dump_json()

    return Response(
        await threads.storage_lane(job.spec.checkpoint.storage).run_with_timeout(build_json),
        media_type="application/json",
    )


def _parse_metric_names(names: list[str] | None) -> set[str]:
    """Split texts at their commas. Each whole text counts too, because a name may have commas."""
    return {name for text in names or () for name in (text, *text.split(",")) if name}
