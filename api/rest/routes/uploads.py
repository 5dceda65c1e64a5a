"""Uploads: folders of data that arrive in parts, for the ``inputs`` of jobs.

The client announces an upload with its manifest, which lists its files and the checksums of its
parts. Then it sends the missing parts. Users share equal parts, but knowing a checksum must not
give access to another user's data. So a user who may not yet use an upload is an unproven sender:
only the parts that they have sent themselves count for them.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Path, Request
from pydantic import BaseModel

from api.http import threads
from api.http.body import BodyLimit, set_limit
from api.http.errors import error_responses
from api.http.pagination import Page, paginate
from api.http.timestamps import format_utc
from api.rest.dependencies import CursorParam, InjectedUseCases, LimitParam
from keepstep import schemas
from keepstep.client.transfer.upload_manifest import (
    CHECKSUM,
    MAX_MANIFEST,
    PART_BYTES,
    SCHEME,
    UPLOAD_ID,
)
from orchestrator.adapters.storage.uploads import UploadRecord
from orchestrator.errors import NotFoundError
from orchestrator.use_cases import UseCases

router = APIRouter(prefix="/uploads", tags=["uploads"])
UploadId = Annotated[
    str,
    Path(
        pattern=f"^{UPLOAD_ID}$",
        description=(
            "A name of 1 to 40 letters, digits, _ and -, then a dash and the first 16 hex digits "
            "of the manifest's SHA-256."
        ),
    ),
]
ChecksumParam = Annotated[
    str,
    Path(
        pattern=f"^{CHECKSUM}$",
        description="The first 32 lowercase hex digits of the part's SHA-256.",
    ),
]
BYTES: dict[str, Any] = {
    "requestBody": {
        "required": True,
        "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
    }
}
STORE_S = 240.0  # the client gives up after 300 s
_PARTS = threads.Lane("upload-parts")
_STORAGE = threads.Lane("upload-lists")


class StoredPart(BaseModel):
    """The part that was stored."""

    checksum: str


@router.put(
    "/{upload_id}",
    summary="Begin, continue or finish an upload",
    responses=error_responses(409, 413, 422),
    openapi_extra=BYTES,
    description=(
        f'The body is the manifest, JSON of at most {MAX_MANIFEST >> 20} MiB: `{{"files": {{PATH: '
        f'BYTES}}, "part_bytes": N, "parts": [CHECKSUM]}}`. The parts are all files end to end, '
        f"cut every N bytes; N is at most {PART_BYTES}. Send the `missing` parts, then repeat this "
        "request. The upload is complete when none is missing. Parts that only other users have "
        "sent count as missing."
    ),
)
async def announce_upload(
    use_cases: InjectedUseCases, request: Request, upload_id: UploadId
) -> schemas.UploadProgress:
    sender = await _STORAGE.run_with_timeout(use_cases.ownership.unproven_sender, upload_id)
    manifest = await _read_body(request, MAX_MANIFEST)
    upload, missing = await _STORAGE.run_within(
        STORE_S, partial(_announce, use_cases, upload_id, manifest, sender)
    )
    # Having sent the manifest lets the user send parts. Having sent all parts lets their jobs use
    # the upload.
    if missing:
        await _STORAGE.run_with_timeout(use_cases.ownership.record_manifest_sent, upload_id)
    else:
        await _STORAGE.run_with_timeout(use_cases.ownership.record_content_sent, upload_id)
    # An upload that was deleted is closed to new jobs, until it has been sent again.
    if upload.complete:
        await _STORAGE.run_with_timeout(use_cases.references.reopen_upload, upload_id)
    return {"upload": _serialize_upload(upload), "missing": missing}


@router.put(
    "/{upload_id}/parts/{checksum}",
    summary="Send a part of an upload",
    responses=error_responses(404, 409, 413, 422),
    openapi_extra=BYTES,
)
async def put_part(
    use_cases: InjectedUseCases, request: Request, upload_id: UploadId, checksum: ChecksumParam
) -> StoredPart:
    """Stores the body if it has this checksum. Idempotent."""
    await _PARTS.run_with_timeout(_require_may_send, use_cases, upload_id)
    sender = await _PARTS.run_with_timeout(use_cases.ownership.unproven_sender, upload_id)
    data = await _read_body(request, PART_BYTES)
    await _PARTS.run_within(
        STORE_S, partial(_store_part, use_cases, upload_id, checksum, data, sender)
    )
    return StoredPart(checksum=checksum)


@router.get("", summary="List uploads")
async def uploads(
    use_cases: InjectedUseCases, limit: LimitParam = 50, cursor: CursorParam = None
) -> Page[schemas.Upload]:
    """Newest first: your own, and those that jobs of your projects have used."""
    stored = await _STORAGE.run_with_timeout(use_cases.uploads.all)
    visible_ids = await _STORAGE.run_with_timeout(use_cases.ownership.visible)
    on_page, next_cursor = paginate(
        [upload for upload in stored if visible_ids is None or upload.id in visible_ids],
        limit,
        cursor,
    )
    return Page[schemas.Upload](
        items=[_serialize_upload(upload) for upload in on_page], next_cursor=next_cursor
    )


@router.delete(
    "/{upload_id}",
    summary="Delete an upload",
    status_code=204,
    responses=error_responses(404, 409, 422),
)
async def delete_upload(use_cases: InjectedUseCases, upload_id: UploadId) -> None:
    """Returns 409 while an active job has it as an input."""
    await _STORAGE.run_with_timeout(_require_may_send, use_cases, upload_id)
    upload = await _STORAGE.run_with_timeout(use_cases.uploads.get, upload_id)
    await _STORAGE.run_with_timeout(
        use_cases.ownership.require_sole_owner, upload_id, upload.complete
    )
    # Close the upload to new jobs before its files go. This refuses if a job still needs it.
    await _STORAGE.run(use_cases.references.begin_upload_deletion, upload_id)
    await _STORAGE.run_within(STORE_S, partial(use_cases.uploads.remove, upload_id))
    await _STORAGE.run_with_timeout(use_cases.ownership.forget, upload_id)


def _announce(
    use_cases: UseCases, upload_id: str, manifest: bytes, sender: str | None
) -> tuple[UploadRecord, list[str]]:
    """Store an upload's manifest within the storage quota, and count it toward that quota.

    Return the upload, and the checksums of the parts that are still missing. ``sender``: the
    user's name if they are an unproven sender, else None.
    """
    progress = use_cases.uploads.announce(
        upload_id, manifest, sender, partial(use_cases.storage_quota.require_capacity, upload_id)
    )
    use_cases.storage_quota.record_manifest(
        upload_id, len(manifest), use_cases.uploads.count_stored_bytes(upload_id)
    )
    return progress


def _store_part(
    use_cases: UseCases, upload_id: str, checksum: str, data: bytes, sender: str | None
) -> None:
    with use_cases.storage_quota.adding(upload_id, len(data)):
        use_cases.uploads.put_part(upload_id, checksum, data, sender)


def _require_may_send(use_cases: UseCases, upload_id: str) -> None:
    """Raise NotFoundError unless the user may use the upload, or has sent its manifest.

    Another user's upload gets the same answer as one that does not exist.
    """
    if not use_cases.ownership.may_send(upload_id):
        raise NotFoundError(
            "upload_not_found",
            f"upload {upload_id} does not exist; `keepstep upload --list` shows yours",
        )


async def _read_body(request: Request, limit: int) -> bytes:
    """Return the request's body. Raises HttpError 413 as soon as it exceeds ``limit`` bytes."""
    set_limit(request, BodyLimit(limit, "body_too_large", f"this body may have {limit} bytes"))
    return await request.body()


def _serialize_upload(upload: UploadRecord) -> schemas.Upload:
    return schemas.Upload(
        id=upload.id,
        input=SCHEME + upload.id,
        complete=upload.complete,
        files=upload.files,
        bytes=upload.bytes,
        updated_at=format_utc(upload.updated_at),
    )
