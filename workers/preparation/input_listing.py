"""The files of an input with their sizes and versions, and the job's record of them. PURE."""

from __future__ import annotations

import gzip
import json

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
