"""Uploads a stream of unknown size to an object store, with bounded memory.

s3fs sends parts in parallel only from a local file or from one buffer. So we make the calls of a
multipart upload ourselves, through its client. Other stores use fsspec's buffered file.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any

from workers.system.background import map_in_threads

FIRST_PART_BYTES = 8 << 20
# S3 takes 10,000 parts. Their size doubles after this many, which reaches its limit of 5 TB.
PARTS_PER_SIZE = 1000
PARALLEL_PARTS = 4  # of each file; with the next one, they take 40 MiB or about 1 % of the file


def upload_file(filesystem: Any, path: str, chunks: Iterable[bytes | memoryview]) -> None:
    """Write a file atomically. Raises the file system's errors, and those of ``chunks``."""
    parts = _join_into_parts(chunks)
    first = next(parts, bytearray())
    # Users set ``fixed_upload_size`` for stores that refuse parts of different sizes, such as R2.
    takes_growing_parts = "s3" in filesystem.protocol and not filesystem.fixed_upload_size
    if takes_growing_parts and len(first) >= FIRST_PART_BYTES:
        _upload_to_s3(filesystem, path, chain([first], parts))
        return
    with filesystem.open(path, "wb", block_size=FIRST_PART_BYTES) as file:
        try:
            for part in chain([first], parts):
                file.write(part)
        except BaseException:
            with suppress(Exception):
                file.closed = True  # closing would publish the part that was written
                file.discard()
            raise


def _join_into_parts(chunks: Iterable[bytes | memoryview]) -> Iterator[bytearray]:
    part = bytearray()
    count = 0
    for chunk in chunks:
        part += chunk
        if len(part) >= FIRST_PART_BYTES << (count // PARTS_PER_SIZE):
            yield part
            part = bytearray()
            count += 1
    if part:
        yield part


def _upload_to_s3(s3: Any, path: str, parts: Iterable[bytearray]) -> None:
    bucket, key, _ = s3.split_path(path)
    upload = {"Bucket": bucket, "Key": key, **s3.req_kw}
    upload["UploadId"] = s3.call_s3("create_multipart_upload", **upload)["UploadId"]

    def send(numbered_part: tuple[int, bytearray]) -> dict[str, Any]:
        number, part = numbered_part
        answer = s3.call_s3("upload_part", PartNumber=number, Body=part, **upload)
        return {"PartNumber": number, "ETag": answer["ETag"]}

    try:
        sent = map_in_threads(send, enumerate(parts, start=1), PARALLEL_PARTS)
        s3.call_s3("complete_multipart_upload", MultipartUpload={"Parts": sent}, **upload)
    except BaseException:
        with suppress(Exception):  # the bucket would keep the parts, and bill for them
            s3.call_s3("abort_multipart_upload", **upload)
        raise
