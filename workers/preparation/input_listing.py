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
    others = len(paths) - 1
    if path not in before or path not in now:
        what = "is new" if path in now else "is gone"
    elif before[path][0] != now[path][0]:
        what = f"has {now[path][0]} bytes instead of {before[path][0]}"
    else:
        what = f"has the version {now[path][1]} instead of {before[path][1]}"
    return f"{path!r} {what}" + (
        f", and {others} more file{'s differ' if others > 1 else ' differs'}" if others else ""
    )
