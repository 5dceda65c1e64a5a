"""The logs of a job's ranks."""

from typing import Annotated

from fastapi import APIRouter, Header, Query
from fastapi.concurrency import run_in_threadpool

from api.http import threads
from api.http.errors import HttpError, error_responses, validation_error
from api.http.threads import EVENT_STREAM_TYPE, GuardedStreamResponse
from api.rest import log_stream
from api.rest.dependencies import InjectedUseCases, JobRefParam
from api.rest.log_stream import JobStory
from api.rest.openapi import TEXT_CONTENT
from keepstep import schemas
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.spec.sections import MAX_WORLD_SIZE
from orchestrator.storage.logs import read_preparation_log

router = APIRouter(prefix="/jobs/{ref}", tags=["logs"])
TEXT = "text/plain; charset=utf-8"
ANSWER = "Plain text. With `Accept: text/event-stream`, the events `log`, `note`, `job` and `end`"


@router.get(
    "/logs",
    summary="Read or follow a job's logs",
    response_class=GuardedStreamResponse,
    responses={
        200: {
            "description": ANSWER,
            "content": {"text/plain": TEXT_CONTENT, EVENT_STREAM_TYPE: {}},
        },
        **error_responses(404, 409, 422),
    },
)
async def get_logs(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    rank: Annotated[
        int | None,
        Query(
            ge=0,
            lt=MAX_WORLD_SIZE,
            description=(
                f"Only this rank, 0 to {MAX_WORLD_SIZE - 1}. "
                "Default: all, with `[rank N] ` before each line."
            ),
        ),
    ] = None,
    generation: Annotated[
        int | None,
        Query(
            ge=0,
            lt=10**9,
            description="Only the output after this many restarts, 0 to 10^9 - 1. Default: all.",
        ),
    ] = None,
    tail: Annotated[
        int | None,
        Query(
            ge=0,
            le=10_000,
            description="The last lines of each rank and of KeepStep, 0 to 10000, at most 4 MiB.",
        ),
    ] = None,
    follow: Annotated[
        bool, Query(description="true or false: keep sending new output until the job has ended.")
    ] = False,
    timestamps: Annotated[
        bool,
        Query(
            description=(
                "true or false: begin each line of plain text with its time in UTC, "
                "or with `-` if it has none."
            )
        ),
    ] = False,
    preparation: Annotated[
        bool,
        Query(
            description=(
                "true or false: instead of the ranks' output, send that of uv and `runtime.setup` "
                "on each node, as plain text. The other parameters then have no effect."
            )
        ),
    ] = False,
    accept: Annotated[str, Header(include_in_schema=False)] = "",
    last_event_id: Annotated[
        str | None,
        Header(
            alias="Last-Event-ID",
            max_length=60_000,
            description="Continue an event stream after this id, at most 60,000 characters.",
        ),
    ] = None,
) -> GuardedStreamResponse:
    """Returns the output as a terminal would show it, so progress bars appear only in their latest
    state.

    Lines that begin with `[keepstep]` say why the job waits, fails, recovers, moves and ends.
    After a failure, the merged log has only the blamed rank's error. Each rank's own log has all.
    The lines of all ranks come in time order; with `follow`, new ones come as they are stored, and
    text that ends with a carriage return is a progress bar that the rank's next text replaces.
    Invalid UTF-8 becomes U+FFFD. A `log` event has `attempt`, `generation`, `rank`, `text` and
    `at`, which may be null. KeepStep's lines are `note` events, which no output can imitate. They
    have `at`, `reason`, `source` and `text`.
    """
    job = await run_in_threadpool(use_cases.jobs.job, ref)
    if preparation:
        chunks = threads.storage_lane(job.spec.checkpoint.storage).iterate(
            read_preparation_log(use_cases.folder_of(job))
        )
        return GuardedStreamResponse(await log_stream.prefetch_first_chunk(chunks), media_type=TEXT)
    _require_rank_and_generation(job, rank, generation)
    story = JobStory(use_cases, job, generation)
    selection = log_stream.LogSelection(
        rank, generation, tail, follow and not use_cases.is_read_only
    )
    store = await threads.storage_lane(job.spec.checkpoint.storage).run_with_timeout(
        use_cases.logs_of, job
    )
    wants_events = EVENT_STREAM_TYPE in accept
    log_format: log_stream.LogFormat = log_stream.EventFormat()
    if not wants_events:
        log_format = log_stream.PlainTextFormat(timed=timestamps, prefixed=rank is None)
    since = _parse_last_event_id(last_event_id)
    # Read the first chunk now, while an error can still set the response's status.
    source = await log_stream.prefetch_first_chunk(
        log_stream.stream_logs(store, selection, story, since, log_format)
    )
    if wants_events:
        return threads.sse_response(source)
    return GuardedStreamResponse(source, media_type=TEXT)


def _require_rank_and_generation(job: Job, rank: int | None, generation: int | None) -> None:
    size = job.spec.resources.world_size
    if rank is not None and rank >= size:
        raise HttpError(
            404, "rank_not_found", f"job {job.id} has ranks 0 to {size - 1}, not {rank}"
        )
    if generation is not None and generation > job.generation:
        detail = f"job {job.id} has no restart {generation} yet; the newest is {job.generation}"
        raise HttpError(404, "generation_not_found", detail)


def _parse_last_event_id(last_event_id: str | None) -> log_stream.LogStreamCursor | None:
    try:
        return log_stream.parse_cursor(last_event_id) if last_event_id else None
    except ValueError as error:
        raise validation_error(
            [schemas.FieldProblem(field="Last-Event-ID", message=str(error))]
        ) from error
