"""List and download a job's outputs and the files that its script has saved."""

from __future__ import annotations

import re
from typing import Annotated
from urllib.parse import quote

import xxhash
from fastapi import APIRouter, Header, Query, Request, Response

from api.http import threads
from api.http.errors import error_responses, problem_response, validation_error
from api.http.pagination import Page
from api.http.request_limits import reserve_memory
from api.http.streaming import GuardedStreamResponse
from api.rest.dependencies import JobRefParam, ServerContext
from keepstep import schemas
from orchestrator.services.jobs.results.files import JobFileEntry, JobFileReader
from orchestrator.use_cases import UseCases

router = APIRouter(
    prefix="/jobs/{ref}/files",
    tags=["files"],
    responses=error_responses(404, 409, 422),
    route_class=threads.PooledRoute,
)
FilePath = Annotated[
    str,
    Query(
        min_length=1, max_length=4096, description="As in the list of files, 1 to 4096 characters."
    ),
]
DownloadPath = Annotated[
    str,
    Query(
        min_length=1,
        max_length=4096,
        description="A file or folder, such as `outputs/model`; 1 to 4096 characters.",
    ),
]
PathPrefixParam = Annotated[
    str,
    Query(
        max_length=4096,
        description="Only this file or folder, such as `outputs/model`; at most 4096 characters.",
    ),
]
FileLimitParam = Annotated[
    int, Query(ge=1, le=5000, description="Maximum number of items per page, 1 to 5000.")
]
FileCursorParam = Annotated[
    str | None,
    Query(
        max_length=40_000,
        description="`next_cursor` from the previous page, at most 40000 characters.",
    ),
]
BINARY = "application/octet-stream"
TAR = "application/x-tar"
RANGE = re.compile(r"bytes=(\d{1,18})?-(\d{1,18})?")
STORAGE = threads.RequestPool("files")


@router.get("", summary="List a job's files")
async def files(
    here: ServerContext,
    ref: JobRefParam,
    path: PathPrefixParam = "",
    limit: FileLimitParam = 50,
    cursor: FileCursorParam = None,
) -> Page[schemas.File]:
    """The stored outputs, the working directory and `KEEPSTEP_CHECKPOINT_DIR`, sorted by path.

    Leaves out links, pipes, mounts, folders
    that the job cannot read or that are over 100 deep, and names with a backslash or invalid UTF-8.
    If `path` contains such a folder, the answer is 409 `files_damaged`.
    """
    after = _decode_cursor(cursor)
    found = await STORAGE.ask(
        lambda: [
            file for file in here.files_of(here.service.job(ref)).below(path) if file.path > after
        ]
    )
    items = [
        schemas.File(path=file.path, bytes=file.bytes, xxh3=file.xxh3) for file in found[:limit]
    ]
    return Page[schemas.File](
        items=items, next_cursor=items[-1]["path"].encode().hex() if len(found) > limit else None
    )


def _decode_cursor(cursor: str | None) -> str:
    """The cursor is a path, so that files of a running job are not skipped when others
    come and go.
    """
    try:
        return bytes.fromhex(cursor or "").decode()
    except ValueError:
        raise validation_error(
            [
                schemas.FieldProblem(
                    field="cursor", message="must be `next_cursor` from a page of this list"
                )
            ]
        ) from None


@router.get("/checksum", summary="Get the checksum of a file")
async def checksum(here: ServerContext, ref: JobRefParam, path: FilePath) -> schemas.File:
    """Reads the whole file if the list has no `xxh3` for it, which may take minutes."""
    source, file = await STORAGE.ask(_find, here, ref, path)
    digest = xxhash.xxh3_64()
    if file.xxh3 is None:
        async for chunk in threads.DOWNLOADS.each(source.read(file, 0, file.bytes)):
            digest.update(chunk)
    return schemas.File(path=file.path, bytes=file.bytes, xxh3=file.xxh3 or digest.hexdigest())


@router.get(
    "/download",
    summary="Download a file or a folder",
    response_class=GuardedStreamResponse,
    responses={
        200: {"description": "The file, or the folder as a tar", "content": {BINARY: {}, TAR: {}}},
        206: {"description": "The range", "content": {BINARY: {}}},
        **error_responses(416),
    },
)
async def download_file(
    here: ServerContext,
    request: Request,
    ref: JobRefParam,
    path: DownloadPath,
    wanted: Annotated[
        str,
        Header(
            alias="Range", description="One range, such as `bytes=1000-`, to continue a download."
        ),
    ] = "",
    if_range: Annotated[
        str,
        Header(
            alias="If-Range", description="An `ETag`. If the file has another, all of it is sent."
        ),
    ] = "",
) -> Response:
    """A folder comes as NAME.tar, with the files that the list shows, and ignores `Range`.

    `curl -OJ` saves both under their names.
    Without a range, the download ends early, before `Content-Length` bytes, if a file does not
    match its `xxh3`.
    """
    path = path.removesuffix("/")
    name = path.rpartition("/")[2]
    source = await STORAGE.ask(lambda: here.files_of(here.service.job(ref)))
    found = await STORAGE.ask(source.find, path)
    file = found[0]
    if file.path != path:
        archive = await STORAGE.ask(source.pack_folder, path, found, here.clock.now())
        reserve_memory(request, archive.memory)
        headers = {
            "Content-Length": str(archive.size),
            "Content-Disposition": _content_disposition(f"{name}.tar"),
        }
        return GuardedStreamResponse(threads.DOWNLOADS.each(archive.chunks), 200, headers, TAR)
    await STORAGE.ask(source.check, file)
    headers = {"Accept-Ranges": "bytes", "Content-Disposition": _content_disposition(name)}
    headers |= {"ETag": f'"{file.xxh3}"'} if file.xxh3 else {}
    span = _parse_range(wanted, file.bytes) if if_range in ("", headers.get("ETag")) else None
    start, end = span or (0, file.bytes)
    if span and start >= end:
        detail = f"Range: the file has {file.bytes} bytes; start before that"
        return problem_response(
            416, "range_not_satisfiable", detail, headers={"Content-Range": f"bytes */{file.bytes}"}
        )
    headers |= {"Content-Length": str(end - start)} | (
        {"Content-Range": f"bytes {start}-{end - 1}/{file.bytes}"} if span else {}
    )
    return GuardedStreamResponse(
        threads.DOWNLOADS.each(source.read(file, start, end, verify=not span)),
        206 if span else 200,
        headers,
        BINARY,
    )


def _content_disposition(name: str) -> str:
    """Return a Content-Disposition (RFC 6266).

    Browsers read the exact name. curl reads only the one in plain ASCII.
    """
    plain = re.sub(r"[^\w .,=+@()-]", "_", name, flags=re.ASCII)
    return f"attachment; filename=\"{plain}\"; filename*=UTF-8''{quote(name, safe='')}"


def _find(here: UseCases, ref: str, path: str) -> tuple[JobFileReader, JobFileEntry]:
    source = here.files_of(here.service.job(ref))
    source.check(file := source.get(path))
    return source, file


def _parse_range(header: str, size: int) -> tuple[int, int] | None:
    """Return the start and the end of a range.

    None: send everything, as HTTP allows for ranges that a server does not support.
    """
    match = RANGE.fullmatch(header)
    first, last = match.groups() if match else (None, None)
    if first is None:
        return None if last is None else (max(0, size - int(last)), size)
    return int(first), size if last is None else min(size, int(last) + 1)
