"""The format of an upload, shared by client, server and nodes. PURE.

All files of a folder, end to end, are cut into parts of equal size. So small files travel together, and a large one travels in pieces.
A part is named after its checksum, and an upload after its manifest, so neither can change.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath

SCHEME = "upload://"
UPLOAD_ID = r"[A-Za-z0-9][A-Za-z0-9_-]{0,39}-[0-9a-f]{16}"
CHECKSUM = r"[0-9a-f]{32}"
MANIFEST, PARTS = "manifest.json", "parts"  # in the folder of an upload
PART_BYTES = 8 << 20
MAX_MANIFEST = 128 << 20  # bytes; enough for a million files or 20 TiB

Span = tuple[str, int, int]  # path, offset, length


@dataclass(frozen=True)
class Manifest:
    """``files``: sizes in bytes by relative path. ``parts``: their checksums, in order."""

    files: dict[str, int]
    part_bytes: int
    parts: list[str]

    @classmethod
    def parse(cls, data: bytes) -> Manifest:
        """Raises ValueError."""
        try:
            found = cls(**json.loads(data))
            numbers = all(type(size) is int and size >= 0 for size in (found.part_bytes, *found.files.values()))
            names = isinstance(found.parts, list) and all(re.fullmatch(CHECKSUM, part) for part in found.parts)
        except (TypeError, AttributeError, RecursionError):
            raise ValueError("must be an object with files, part_bytes and parts") from None
        if not (numbers and names and found.files and 0 < found.part_bytes <= PART_BYTES):
            raise ValueError(f"needs files with whole sizes, checksums of 32 hex digits, and part_bytes from 1 to {PART_BYTES}")
        if len(found.parts) != (count := -(-found.size // found.part_bytes)):
            raise ValueError(f"has {len(found.parts)} parts, but its files fill {count}")
        check_paths(found.files)
        return found

    @property
    def size(self) -> int:
        return sum(self.files.values())

    def encode(self) -> bytes:
        return json.dumps(vars(self), separators=(",", ":")).encode()


def check_paths(paths: Iterable[str]) -> None:
    """Raise ValueError unless all paths can be files in one folder."""
    files = set(paths)
    for path in files:
        if any(name in ("", ".", "..") or "\0" in name for name in path.split("/")):
            raise ValueError(f"{path!r} cannot be the name of a file in a folder")
    for folder in {path.rpartition("/")[0] for path in files}:
        if both := files.intersection(map(str, (PurePosixPath(folder), *PurePosixPath(folder).parents))):
            raise ValueError(f"{min(both)!r} is both a file and a folder")


def cut(files: dict[str, int], part_bytes: int) -> Iterator[list[Span]]:
    """Yield the pieces of files that make up each part."""
    spans: list[Span] = []
    room = part_bytes
    for path, size in files.items():
        offset = 0
        while offset < size:
            length = min(room, size - offset)
            spans.append((path, offset, length))
            offset, room = offset + length, room - length
            if not room:
                yield spans
                spans, room = [], part_bytes
    if spans:
        yield spans


def checksum(part: bytes) -> str:
    return hashlib.sha256(part).hexdigest()[:32]  # users share equal parts, so none must be able to forge one


def upload_id(name: str, manifest: bytes) -> str:
    """Return the id of an upload: the name of its folder for people, then a hash of its manifest."""
    readable = re.sub(r"[^A-Za-z0-9_-]+", "-", name).lstrip("-_")[:40] or "data"
    return f"{readable}-{hashlib.sha256(manifest).hexdigest()[:16]}"


def belongs_to(upload: str, manifest: bytes) -> bool:
    return upload == upload_id(upload.rpartition("-")[0], manifest)
