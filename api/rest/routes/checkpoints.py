"""Operations on a job's checkpoints."""

import asyncio
from typing import Annotated, Literal

from fastapi import APIRouter, Path, Query, Request
from pydantic import Field

from api.http import threads
from api.http.errors import error_responses
from api.http.formats import Page
from api.http.threads import TAR, GuardedStreamResponse, download_response
from api.rest.dependencies import CursorParam, InjectedUseCases, JobRefParam, LimitParam
from api.rest.openapi import BINARY_CONTENT
from api.rest.serializers import serialize_checkpoint
from keepstep import schemas
from keepstep.snapshot.checkpoints.export_formats import ExportOptions
from orchestrator.errors import Unavailable
from orchestrator.use_cases import UseCases
from workers.storage.folders import STALL_S

router = APIRouter(
    prefix="/jobs/{ref}/checkpoints",
    tags=["checkpoints"],
    responses=error_responses(404, 409, 422),
)
POLL_S = 0.25
_REQUESTS = threads.Lane("checkpoint requests", "server")
_EXPORTS = threads.Lane("exports")
StepParam = Annotated[
    Annotated[int, Field(ge=0, lt=2**63)] | Literal["latest"],
    Path(
        description=(
            "A step, 0 to 2^63 - 1, or `latest`: the newest checkpoint that is not known to be "
            "damaged or ruined by NaN."
        )
    ),
]


def _resolve_job_and_step(use_cases: UseCases, ref: str, step: StepParam) -> tuple[str, int]:
    """Return the job's id, and the step as a number."""
    job = use_cases.jobs.job(ref)
    if step == "latest":
        return job.id, use_cases.checkpoints.latest_step(job)
    return job.id, step


@router.get("", summary="List a job's checkpoints")
def list_checkpoints(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
) -> Page[schemas.Checkpoint]:
    """Newest first, each with the result of its last verification."""
    items, next_cursor = use_cases.queries.checkpoints(use_cases.jobs.job(ref).id, limit, cursor)
    return Page[schemas.Checkpoint](
        items=[serialize_checkpoint(record) for record in items], next_cursor=next_cursor
    )


@router.post("", summary="Save a checkpoint now", status_code=201)
async def save_checkpoint(
    use_cases: InjectedUseCases, ref: JobRefParam, request: Request
) -> schemas.Checkpoint:
    """The job trains on. The answer comes once the checkpoint is stored, which may take minutes.

    If you stop waiting, the job saves it all the same. If a save fails, you get 409.
    """
    wanted = await _REQUESTS.run(use_cases.inspection.request_checkpoint, ref)
    while not await request.is_disconnected():
        if found := await _REQUESTS.run(use_cases.checkpoints.find_requested, wanted):
            return serialize_checkpoint(found)
        await asyncio.sleep(POLL_S)
    raise Unavailable("server: the client has stopped waiting")


@router.get("/{step}", summary="Get a checkpoint")
def get_checkpoint(
    use_cases: InjectedUseCases, ref: JobRefParam, step: StepParam
) -> schemas.Checkpoint:
    """If a step has several checkpoints, all calls use the newest."""
    return serialize_checkpoint(
        use_cases.checkpoints.checkpoint(*_resolve_job_and_step(use_cases, ref, step))
    )


@router.post("/{step}/{action}", summary="Verify, pin or unpin a checkpoint")
@threads.in_own_lane
def act_on_checkpoint(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    step: StepParam,
    action: Annotated[Literal["verify", "pin", "unpin"], Path(description="verify, pin or unpin.")],
) -> schemas.Checkpoint:
    """`verify` reads every byte, which may take minutes. `problem` then describes any damage, and
    jobs never start from a damaged checkpoint.

    After `pin`, KeepStep removes neither the checkpoint nor its job. `unpin` returns 409 while
    another job needs the checkpoint. All three are idempotent.
    """
    job_id, number = _resolve_job_and_step(use_cases, ref, step)
    if action == "verify":
        record = use_cases.checkpoints.verify_checkpoint(job_id, number)
    else:
        record = use_cases.checkpoints.pin_checkpoint(job_id, number, pinned=action == "pin")
    return serialize_checkpoint(record)


@router.get(
    "/{step}/download",
    summary="Download a checkpoint",
    response_class=GuardedStreamResponse,
    responses={
        200: {
            "description": "A tar file with the manifest and the safetensors files",
            "content": {TAR: BINARY_CONTENT},
        },
        **error_responses(409),
    },
)
async def download_checkpoint(
    use_cases: InjectedUseCases, ref: JobRefParam, step: StepParam
) -> GuardedStreamResponse:
    """Verifies the data while sending it.

    If the checkpoint is damaged, the download ends early, before `Content-Length` bytes.
    """
    record, archive = await threads.DOWNLOADS.run_with_timeout(
        lambda: use_cases.checkpoints.checkpoint_archive(
            *_resolve_job_and_step(use_cases, ref, step)
        )
    )
    name = f"{record.job_id}-step-{record.step}.tar"
    return download_response(name, archive.size, archive.chunks, TAR)


@router.get(
    "/{step}/export",
    summary="Export a model",
    response_class=GuardedStreamResponse,
    responses={
        200: {"description": "A tar file with one folder", "content": {TAR: BINARY_CONTENT}}
    },
)
async def export_checkpoint(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    step: StepParam,
    part: Annotated[str, Query(max_length=200, description="Its name in `run.restore`.")] = "model",
    format: Annotated[
        Literal["pretrained", "peft", "safetensors"],
        Query(description="A folder for `from_pretrained`, a LoRA adapter, or a single file."),
    ] = "pretrained",
    stage: Annotated[
        int | None, Query(description="From 1. Default: the one that saved the checkpoint.")
    ] = None,
    rank: Annotated[
        int | None, Query(description="Take the values that are not sharded from this rank.")
    ] = None,
) -> GuardedStreamResponse:
    """Reads only this part, joins its shards, and verifies the data while sending it.

    The first file, `keepstep-export.json`, has the step and any warnings. If the checkpoint is
    damaged, the download ends early, before `Content-Length` bytes.
    """
    job_id, number = await _EXPORTS.run(_resolve_job_and_step, use_cases, ref, step)
    options = ExportOptions(part, format, stage, rank)
    archive = await _EXPORTS.run(use_cases.checkpoints.export, job_id, number, options)
    # One array may need a read from the file of each rank, so a chunk can take long.
    name = f"{job_id}-export-{number}.tar"
    return download_response(name, archive.size, archive.chunks, TAR, STALL_S)


@router.delete("", status_code=204, summary="Delete a job's checkpoints")
@threads.in_own_lane
def delete_checkpoints(use_cases: InjectedUseCases, ref: JobRefParam) -> None:
    """Deletes those of an ended job that are not pinned. Its outputs, logs and history stay.

    You cannot undo this, so it needs the job's id, not its name. Returns 409 if the job is still
    active, or another job still needs one of them.
    """
    use_cases.deletion.delete_checkpoints(ref)
