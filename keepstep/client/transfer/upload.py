"""Sends a folder as an upload.

All files, end to end, are cut into parts of equal size, which are named after their checksums. A
span is the piece of one file in a part. The manifest lists the files and the parts. The server
answers it with the parts that it lacks, so the client keeps no state between calls.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from keepstep.client.errors import BadInput, ServerDown
from keepstep.client.transfer.folder_walk import walk_files
from keepstep.client.transfer.upload_manifest import (
    MAX_MANIFEST,
    PART_BYTES,
    FileSpan,
    UploadManifest,
    make_upload_id,
    part_checksum,
    split_into_parts,
)
from keepstep.client.transport import HttpTransport

if TYPE_CHECKING:
    from keepstep.schemas import Upload

SENDERS = 4
OUTAGE_S = 600.0  # without progress
ProgressCallback = Callable[[str, int, int], None]


def send_upload(
    server: Callable[[], HttpTransport], path: Path, progress: ProgressCallback
) -> Upload:
    """Upload a folder or a file.

    ``server`` is called again after an outage, because the server may have moved.

    Raises BadInput, ServerDown, ApiError, OSError.
    """
    path = path.absolute()
    folder = path.parent if path.is_file() else path
    manifest = _build_manifest(path, folder, progress)
    manifest_json = manifest.encode()
    if len(manifest_json) > MAX_MANIFEST:
        raise BadInput(
            f"{path}: the list of its {len(manifest.files)} files exceeds {MAX_MANIFEST >> 20} "
            "MiB; pack them into archives"
        )
    route = f"/uploads/{make_upload_id(path.resolve().name, manifest_json)}"
    total_bytes = manifest.size
    spans_by_part = dict(
        zip(manifest.parts, split_into_parts(manifest.files, manifest.part_bytes), strict=True)
    )
    done_bytes = 0
    # This stays None until the server has answered once. We wait out an outage only after that.
    last_progress_at = None
    # Send the manifest, and then the missing parts. Repeat that until none is missing.
    while True:
        try:
            connection = server()
            answer = connection.put(route, manifest_json)
            last_progress_at = last_progress_at or time.monotonic()
            missing_bytes = sum(
                length for part in answer["missing"] for *_, length in spans_by_part[part]
            )
            done_bytes = total_bytes - missing_bytes
            progress("sending", done_bytes, total_bytes)
            if not answer["missing"]:
                return cast("Upload", answer["upload"])
            # After an error, ``map`` cancels the parts that have not begun.
            with ThreadPoolExecutor(SENDERS) as pool:
                for size in pool.map(
                    partial(_send_part, connection, route, folder, spans_by_part), answer["missing"]
                ):
                    done_bytes += size
                    last_progress_at = time.monotonic()
                    progress("sending", done_bytes, total_bytes)
        except ServerDown as error:
            if last_progress_at is None:
                raise
            if time.monotonic() - last_progress_at > OUTAGE_S:
                raise ServerDown(
                    f"{error.what}; upload the same folder again to continue", nothing_listens=False
                ) from error
            progress("waiting", done_bytes, total_bytes)
            time.sleep(error.after_s)


def _build_manifest(path: Path, folder: Path, progress: ProgressCallback) -> UploadManifest:
    """List the files at ``path``, and read them once to compute the checksum of each part."""
    files = (
        {name: info.st_size for name, info in walk_files(path, _refuse_link)}
        if path.exists()
        else {}
    )
    if not files:
        raise BadInput(
            f"{path} {'has no files' if path.exists() else 'does not exist'}; "
            "name a folder or a file with your data"
        )
    parts = []
    total = sum(files.values())
    for spans in split_into_parts(files, PART_BYTES):
        parts.append(part_checksum(_read_spans(folder, spans)))
        progress("reading", min(total, len(parts) * PART_BYTES), total)
    return UploadManifest(files, PART_BYTES, parts)


def _refuse_link(link: str) -> None:
    raise BadInput(
        f"{link} is a link to nothing, so the upload would lack its data; "
        "restore its target, or remove the link"
    )


def _send_part(
    transport: HttpTransport,
    route: str,
    folder: Path,
    spans_by_part: dict[str, list[FileSpan]],
    checksum: str,
) -> int:
    """Send the part that has this checksum, and return its size in bytes."""
    data = _read_spans(folder, spans_by_part[checksum])
    if part_checksum(data) != checksum:
        paths = [path for path, _, _ in spans_by_part[checksum]]
        first = paths[0]
        last = paths[-1]
        raise _changed_file_error(first if first == last else f"a file between {first} and {last}")
    transport.put(f"{route}/parts/{checksum}", data)
    return len(data)


def _read_spans(folder: Path, spans: list[FileSpan]) -> bytes:
    pieces = []
    for path, offset, length in spans:
        with (folder / path).open("rb") as file:
            file.seek(offset)
            pieces.append(file.read(length))
        if len(pieces[-1]) != length:
            raise _changed_file_error(path)
    return b"".join(pieces)


def _changed_file_error(what: str) -> BadInput:
    return BadInput(
        f"{what} changed during the upload; upload the folder again when no program writes to it"
    )
