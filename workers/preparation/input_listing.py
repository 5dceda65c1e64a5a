"""The files of an input with their sizes and versions, and the job's record of them. PURE."""

from __future__ import annotations

import gzip
import json
from collections.abc import Mapping

from keepstep.common.validation.file_paths import find_file_above

MAX_PATH = 4096  # characters; Linux allows as many bytes
InputListing = dict[str, tuple[int, str]]  # bytes and version, by relative path


def encode_listing(listing: InputListing) -> bytes:
    """Return the listing as gzipped JSON. Equal listings give equal bytes."""
    return gzip.compress(json.dumps(listing, sort_keys=True).encode(), compresslevel=1, mtime=0)


def decode_listing(data: bytes) -> InputListing:
    return {
        path: (size, version) for path, (size, version) in json.loads(gzip.decompress(data)).items()
    }


def describe_difference(before: InputListing, now: InputListing) -> str | None:
    """Name the first file that differs, and count the others. None if the listings are equal."""
    paths = [path for path in before.keys() | now.keys() if before.get(path) != now.get(path)]
    if not paths:
        return None
    path = min(paths)
    if path not in before:
        change = "is new"
    elif path not in now:
        change = "is gone"
    else:
        old_size, old_version = before[path]
        new_size, new_version = now[path]
        if new_size != old_size:
            change = f"has {new_size} bytes instead of {old_size}"
        else:
            change = f"has the version {new_version} instead of {old_version}"
    text = f"{path!r} {change}"
    other_count = len(paths) - 1
    if other_count == 1:
        text += ", and 1 more file differs"
    elif other_count > 1:
        text += f", and {other_count} more files differ"
    return text


def check_paths(files: Mapping[str, object]) -> None:
    """Raise ValueError unless all keys can be the paths of files in one folder."""
    for path in files:
        if len(path) > MAX_PATH:
            raise ValueError(
                f"the path of the file {path[:60]!r}... has more than {MAX_PATH} characters; "
                "shorten it"
            )
        if any(name in ("", ".", "..") or "\0" in name for name in path.split("/")):
            raise ValueError(f"{path!r} cannot be the name of a file in a folder")
        folder = find_file_above(path, files)
        if folder is not None:
            raise ValueError(f"{folder!r} is both a file and a folder")
