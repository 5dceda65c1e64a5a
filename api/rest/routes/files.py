"""List and download a job's outputs and the files that its script has saved."""

import re
from typing import Annotated

import xxhash
from fastapi import APIRouter, Header, Query, Request, Response

from api.http import threads
from api.http.errors import error_responses, problem_response
from api.http.formats import BAD_CURSOR, Page
from api.http.threads import BINARY, TAR, GuardedStreamResponse, download_response
from api.rest.dependencies import InjectedUseCases, JobRefParam
from api.rest.openapi import BINARY_CONTENT
from keepstep import schemas
from orchestrator.errors import BadCursorError
from orchestrator.storage.files import JobFileEntry, JobFileReader

router = APIRouter(
    prefix="/jobs/{ref}/files",
    tags=["files"],
    responses=error_responses(404, 409, 422),
)
LARGEST = 2**53 - 1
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
    int, Query(ge=1, le=50_000, description="Maximum number of items per page, 1 to 50000.")
]
FileCursorParam = Annotated[
    str | None,
    Query(
        max_length=40_000,
        description="`next_cursor` from the previous page, at most 40000 characters.",
    ),
]
MaxBytesParam = Annotated[
    int,
    Query(
        ge=0, le=LARGEST, description="Leave out a folder's files above this size, 0 to 2^53 - 1."
    ),
]
StartParam = Annotated[
    str,
    Query(
        max_length=4096,
        description="Continue a folder's tar with the file at this path; at most 4096 characters.",
    ),
]
RANGE = re.compile(r"bytes=(\d{1,18})-(\d{1,18})?")
STORAGE = threads.Lane("files")


@router.get("", summary="List a job's files")
async def list_files(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    path: PathPrefixParam = "",
    limit: FileLimitParam = 50,
    cursor: FileCursorParam = None,
    max_bytes: MaxBytesParam = LARGEST,
    checksums: Annotated[
        bool,
        Query(
            description="true or false: read the files that have no stored `xxh3`, and compute it. "
            "That may take minutes."
        ),
    ] = False,
) -> Page[schemas.File]:
    """The stored outputs, the working directory and `KEEPSTEP_CHECKPOINT_DIR`, sorted by path.

    Leaves out env files such as `.env`, login files, links, pipes, mounts, folders
    that the job cannot read or that are over 100 deep, and names with a backslash or invalid UTF-8.
    If `path` contains such a folder, the answer is 409 `files_damaged`.
    """
    last_listed_path = _decode_cursor(cursor)
    source = await STORAGE.run_with_timeout(lambda: use_cases.files_of(use_cases.jobs.job(ref)))
    all_files = await STORAGE.run_with_timeout(source.list_files_below, path)
    remaining = [
        file for file in all_files if file.path > last_listed_path and file.bytes <= max_bytes
    ]
    items = []
    for file in remaining[:limit]:
        xxh3 = file.xxh3
        if checksums and xxh3 is None:
            xxh3 = await _compute_checksum(source, file)
        items.append(schemas.File(path=file.path, bytes=file.bytes, xxh3=xxh3))
    next_cursor = items[-1]["path"].encode().hex() if len(remaining) > limit else None
    return Page[schemas.File](items=items, next_cursor=next_cursor)


async def _compute_checksum(source: JobFileReader, file: JobFileEntry) -> str:
    await STORAGE.run_with_timeout(source.check, file)
    digest = xxhash.xxh3_64()
    async for chunk in threads.DOWNLOADS.iterate(source.read(file, 0, file.bytes)):
        digest.update(chunk)
    return digest.hexdigest()


def _decode_cursor(cursor: str | None) -> str:
    """Return the last path of the previous page, which the cursor holds in hex; "" at the start.

    With an index instead, a list would skip files of a running job when others come and go.
    """
    try:
        return bytes.fromhex(cursor or "").decode()
    except ValueError:
        raise BadCursorError(BAD_CURSOR) from None


@router.get(
    "/download",
    summary="Download a file or a folder",
    response_class=GuardedStreamResponse,
    responses={
        200: {
            "description": "The file, or the folder as a tar",
            "content": {BINARY: BINARY_CONTENT, TAR: BINARY_CONTENT},
        },
        206: {"description": "The range", "content": {BINARY: BINARY_CONTENT}},
        **error_responses(416),
    },
)
async def download_file(
    use_cases: InjectedUseCases,
    request: Request,
    ref: JobRefParam,
    path: DownloadPath,
    max_bytes: MaxBytesParam = LARGEST,
    start_at: StartParam = "",
    wanted: Annotated[
        str,
        Header(
            alias="Range",
            description="One range with a start, such as `bytes=1000-`, to continue a download.",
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
    source = await STORAGE.run_with_timeout(lambda: use_cases.files_of(use_cases.jobs.job(ref)))
    entries = await STORAGE.run_with_timeout(source.find, path)
    file = entries[0]
    # ``find`` returns the file at this path, or else the files below it.
    is_folder = file.path != path
    if is_folder:
        entries = [
            entry for entry in entries if entry.bytes <= max_bytes and entry.path >= start_at
        ]
        archive = await STORAGE.run_with_timeout(
            source.pack_folder, path, entries, use_cases.clock.now()
        )
        return download_response(f"{name}.tar", archive.size, archive.chunks, TAR)
    # Check the file first, because a streamed response can no longer change its status.
    await STORAGE.run_with_timeout(source.check, file)
    return _build_file_response(source, file, name, range_header=wanted, if_range=if_range)


def _build_file_response(
    source: JobFileReader, file: JobFileEntry, name: str, range_header: str, if_range: str
) -> Response:
    """Return the download of one file, or of the byte range that the headers ask for."""
    headers = {"Accept-Ranges": "bytes"}
    if file.xxh3:
        headers["ETag"] = f'"{file.xxh3}"'
    # If the client has the start of another version of the file, it gets all of this one.
    is_same_version = if_range in ("", headers.get("ETag"))
    byte_range = _parse_range(range_header, file.bytes) if is_same_version else None
    start, end = byte_range or (0, file.bytes)
    if byte_range and start >= end:
        detail = f"Range: the file has {file.bytes} bytes; start before that"
        return problem_response(
            416, "range_not_satisfiable", detail, headers={"Content-Range": f"bytes */{file.bytes}"}
        )
    # The checksum covers the whole file, so a range cannot be verified.
    chunks = source.read(file, start, end, verify=not byte_range)
    response = download_response(name, end - start, chunks, BINARY)
    response.headers.update(headers)
    if byte_range:
        response.status_code = 206
        response.headers["Content-Range"] = f"bytes {start}-{end - 1}/{file.bytes}"
    return response


def _parse_range(header: str, size: int) -> tuple[int, int] | None:
    """Return the start and the exclusive end of a Range header, for a file of ``size`` bytes.

    None: send everything, as HTTP allows for ranges that are invalid or not supported.
    """
    match = RANGE.fullmatch(header)
    if not match:
        return None
    first, last = match.groups()
    if last is None:
        return int(first), size
    if int(last) < int(first):
        return None
    return int(first), min(size, int(last) + 1)
