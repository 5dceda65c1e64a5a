"""Traces of a job's steps, taken on demand."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Path
from pydantic import Field

from api.http import threads
from api.http.body import RequestBody
from api.http.errors import error_responses
from api.http.pagination import Page, paginate
from api.http.streaming import GuardedStreamResponse
from api.rest.dependencies import CursorParam, InjectedUseCases, JobRefParam, LimitParam
from api.rest.serializers.jobs import serialize_profile
from keepstep import schemas
from orchestrator.core.spec.sections import MAX_WORLD_SIZE

router = APIRouter(
    prefix="/jobs/{ref}/profiles",
    tags=["profiles"],
    responses=error_responses(404, 409, 422),
)
ProfileId = Annotated[
    str, Path(min_length=1, max_length=100, description="Id of the profile, 1 to 100 characters.")
]
BINARY = "application/octet-stream"
_STORAGE = threads.Lane("profiles")


class ProfileRequest(RequestBody):
    """The rank to profile."""

    rank: int = Field(
        0,
        ge=0,
        lt=MAX_WORLD_SIZE,
        description=f"0 to world size - 1, at most {MAX_WORLD_SIZE - 1}.",
    )


@router.post(
    "",
    summary="Profile a job",
    status_code=202,
    responses=error_responses(409, 413),
)
@threads.in_own_lane
def start_profile(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    asked: ProfileRequest,
) -> schemas.Profile:
    """Traces the next five steps of one rank with the framework's own profiler.

    Poll the profile until it is READY or FAILED.
    """
    return serialize_profile(use_cases.profiles.start(use_cases.jobs.job(ref), asked.rank))


@router.get("", summary="List a job's profiles")
async def profiles(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
) -> Page[schemas.Profile]:
    """Newest first. Profiles are kept until the job is deleted."""
    job = await _STORAGE.run(use_cases.jobs.job, ref)
    ids, next_cursor = paginate(
        await _STORAGE.run_with_timeout(use_cases.profiles.ids, job), limit, cursor
    )
    records = await _STORAGE.run_with_timeout(
        lambda: [use_cases.profiles.find(job, one) for one in ids]
    )
    return Page[schemas.Profile](
        items=[serialize_profile(one) for one in records if one], next_cursor=next_cursor
    )


@router.get("/{profile_id}", summary="Get a profile")
async def profile(
    use_cases: InjectedUseCases, ref: JobRefParam, profile_id: ProfileId
) -> schemas.Profile:
    """Shows whether the trace is ready."""
    return serialize_profile(
        await _STORAGE.run_with_timeout(
            lambda: use_cases.profiles.get(use_cases.jobs.job(ref), profile_id)
        )
    )


@router.get(
    "/{profile_id}/download",
    summary="Download a trace",
    response_class=GuardedStreamResponse,
    responses={200: {"description": "The trace", "content": {BINARY: {}}}, **error_responses(409)},
)
async def download_trace(
    use_cases: InjectedUseCases, ref: JobRefParam, profile_id: ProfileId
) -> GuardedStreamResponse:
    """PyTorch: a Chrome trace, compressed with gzip. TensorFlow: an XPlane file."""
    name, trace = await _STORAGE.run_with_timeout(
        lambda: use_cases.profiles.trace(use_cases.jobs.job(ref), profile_id)
    )
    headers = {
        "Content-Length": str(trace.size),
        "Content-Disposition": f'attachment; filename="{name}"',
    }
    return GuardedStreamResponse(
        threads.DOWNLOADS.iterate(trace.chunks), media_type=BINARY, headers=headers
    )
