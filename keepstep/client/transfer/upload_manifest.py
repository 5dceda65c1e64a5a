"""The format of an upload, shared by client, server and nodes. PURE.

All files of a folder, end to end, are cut into parts of equal size. So small files travel together,
and a large one travels in pieces. A part is named after its checksum, and an upload after its
manifest, so neither can change.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from keepstep.common.validation.file_paths import find_file_above

SCHEME = "upload://"
UPLOAD_ID = r"[A-Za-z0-9][A-Za-z0-9_-]{0,39}-[0-9a-f]{16}"
CHECKSUM = r"[0-9a-f]{32}"
# In the folder of an upload.
MANIFEST = "manifest.json"
PARTS = "parts"
PART_BYTES = 8 << 20
MAX_MANIFEST = 128 << 20  # bytes; enough for a million files or 20 TiB
MAX_PATH = 4096  # characters; Linux allows as many bytes
_STRING = r'"(?:[^"\\]++|\\.)*+"'
_SIZE = r"[0-9]{1,19}"
_BATCH = 1000  # entries that are parsed at a time
_WRONG_SHAPE_MESSAGE = (
    "must be an object with files of whole sizes, parts with checksums of 32 hex digits, "
    f"and part_bytes from 1 to {PART_BYTES}"
)

FileSpan = tuple[str, int, int]  # path, offset, length


@dataclass(frozen=True)
class UploadManifest:
    """The list of an upload's files and parts.

    ``files``: sizes in bytes by relative path. ``parts``: their checksums, in order.
    """

    files: dict[str, int]
    part_bytes: int
    parts: list[str]

    @classmethod
    def parse(cls, data: bytes) -> UploadManifest:
        """Parse and validate a manifest. Raises ValueError.

        The reader's possessive regexes need Python 3.11. A client may have an older version, but
        only the server and the nodes parse manifests.
        """
        manifest = cls(**_ManifestReader(data).read_fields())
        if not (manifest.files and 0 < manifest.part_bytes <= PART_BYTES):
            raise ValueError(_WRONG_SHAPE_MESSAGE)
        count = (manifest.size + manifest.part_bytes - 1) // manifest.part_bytes  # rounded up
        if len(manifest.parts) != count:
            raise ValueError(f"has {len(manifest.parts)} parts, but its files fill {count}")
        check_paths(manifest.files)
        return manifest

    @property
    def size(self) -> int:
        return sum(self.files.values())

    def encode(self) -> bytes:
        return json.dumps(vars(self), separators=(",", ":")).encode()


class _ManifestReader:
    """Parses only JSON in the shape of a manifest, piece by piece. Methods raise ValueError.

    ``json.loads`` would build any objects, at up to 50 times the size of their text, and block all
    other threads meanwhile.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def read_fields(self) -> dict[str, Any]:
        """Parse the whole text: one object with each of the three fields once, in any order."""
        readers = {
            "files": self._read_files,
            "part_bytes": lambda: int(self._expect(_SIZE)),
            "parts": self._read_parts,
        }
        fields: dict[str, Any] = {}
        while readers:
            self._expect("," if fields else r"\{")
            name = json.loads(self._expect(_STRING))
            self._expect(":")
            if name not in readers:
                raise ValueError(_WRONG_SHAPE_MESSAGE)
            fields[name] = readers.pop(name)()
        self._expect(r"\}\s*+\Z")
        return fields

    def _read_files(self) -> dict[str, int]:
        files: dict[str, int] = {}
        for batch in self._read_batches("{", rf"{_STRING}\s*+:\s*+{_SIZE}", "}"):
            files.update(batch)
        return files

    def _read_parts(self) -> list[str]:
        return [part for batch in self._read_batches("[", f'"{CHECKSUM}"', "]") for part in batch]

    def _read_batches(self, opening: str, entry: str, closing: str) -> Iterator[Any]:
        """Parse a JSON list or object, and yield it in pieces of about _BATCH entries.

        ``opening`` and ``closing`` are its brackets. ``entry`` is a regex for one entry.
        """
        self._expect(re.escape(opening))
        if self._accept(re.escape(closing)):
            return
        while True:
            entries = self._expect(rf"{entry}(?:\s*+,\s*+{entry}){{0,{_BATCH}}}")
            yield json.loads(opening.encode() + entries + closing.encode())
            if not self._accept(","):
                break
        self._expect(re.escape(closing))

    def _accept(self, pattern: str) -> bytes | None:
        """Consume and return the text that matches ``pattern`` next. Return None if none does."""
        match = re.compile(rf"\s*+({pattern})".encode()).match(self._data, self._offset)
        if match is None:
            return None
        self._offset = match.end()
        return match[1]

    def _expect(self, pattern: str) -> bytes:
        text = self._accept(pattern)
        if text is None:
            raise ValueError(_WRONG_SHAPE_MESSAGE)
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


def split_into_parts(files: dict[str, int], part_bytes: int) -> Iterator[list[FileSpan]]:
    """Yield the pieces of files that make up each part."""
    spans: list[FileSpan] = []
    bytes_left = part_bytes
    for path, size in files.items():
        offset = 0
        while offset < size:
            length = min(bytes_left, size - offset)
            spans.append((path, offset, length))
            offset += length
            bytes_left -= length
            if not bytes_left:
                yield spans
                spans = []
                bytes_left = part_bytes
    if spans:
        yield spans


def part_checksum(part: bytes) -> str:
    # Users share equal parts, so the hash must be one that no user can forge.
    return hashlib.sha256(part).hexdigest()[:32]


def make_upload_id(name: str, manifest: bytes) -> str:
    """Return an upload's id: a readable form of its folder's name, then its manifest's hash."""
    readable = re.sub(r"[^A-Za-z0-9_-]+", "-", name).lstrip("-_")[:40] or "data"
    return f"{readable}-{hashlib.sha256(manifest).hexdigest()[:16]}"


def matches_upload_id(upload: str, manifest: bytes) -> bool:
    return upload == make_upload_id(upload.rpartition("-")[0], manifest)
