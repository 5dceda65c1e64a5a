"""Reads rank logs: ``<job folder>/logs/a<attempt>/g<generation>/rank-<rank>.log``, raw bytes.

``rank-<r>.log`` is the newest part. Rotation renames older parts to ``rank-<r>.log.1``, ``.2`` and so on.

- A position stays valid when rotation renames its part.
- File names contain only integers and links are not followed, so nothing outside the job's folder can be read.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from workers.checkpoint.storage import File, LocalFolder, RemoteFolder, open_folder
from workers.logs.progress_bars import without_overwritten

ATTEMPT = re.compile(r"a(\d{1,9})")
GENERATION = re.compile(r"g(\d{1,9})")
PART = re.compile(r"rank-(\d{1,6})\.log(?:\.(\d{1,6}))?")
TAIL_BLOCK = 64 * 1024
LONGEST_LINE = 64 * 1024  # bytes; longer lines are split
HEAD = 64  # first bytes of a part; they identify it together with its inode, because file systems reuse inodes


@dataclass(frozen=True)
class Part:
    """One file of a rank's log. ``ident``: its inode, which survives a rename, or its number in storage without inodes."""

    folder: LocalFolder | RemoteFolder
    file: File
    ident: str

    @property
    def size(self) -> int:
        return self.file.size


@dataclass(frozen=True)
class Position:
    """A reader's position, after ``offset`` bytes. ``ident``: the part's, and a checksum of its head up to ``offset``."""

    ident: str
    offset: int


def _position(part: Part, offset: int, head: bytes) -> Position:
    return Position(f"{part.ident}x{zlib.crc32(head[:HEAD]):x}", offset)


@dataclass(frozen=True)
class Span:
    """Bytes of one part, starting at ``offset``. ``head``: the first bytes of the part before ``offset``, at most HEAD."""

    part: Part
    offset: int
    head: bytes
    data: bytes


@dataclass(frozen=True)
class Chunk:
    """The bytes after a position, from one or more parts. ``skipped``: rotation removed some bytes before them."""

    spans: tuple[Span, ...]
    at_end: bool
    skipped: bool

    @property
    def data(self) -> bytes:
        return b"".join(span.data for span in self.spans)

    def position(self, consumed: int) -> Position:
        """Return the position after the first ``consumed`` bytes."""
        for span in self.spans:
            if consumed <= len(span.data):
                return _position(span.part, span.offset + consumed, span.head + span.data[: min(consumed, HEAD)])
            consumed -= len(span.data)
        raise ValueError("consumed more than was read")


class LogStore:
    """The logs of one job. Raises OSError if storage fails."""

    def __init__(self, storage_url: str) -> None:
        self._root = open_folder(storage_url).child("logs")

    def generations(self) -> list[tuple[int, int]]:
        """Return all (attempt, generation) with logs, in order."""
        found = []
        for attempt in _numbers(self._root, ATTEMPT):
            found += [(attempt, generation) for generation in _numbers(self._root.child(f"a{attempt}"), GENERATION)]
        return sorted(found)

    def ranks(self, attempt: int, generation: int) -> dict[int, list[Part]]:
        """Return the parts of each rank's log, oldest first."""
        numbered: dict[int, list[tuple[int, Part]]] = {}
        folder = self._root.child(f"a{attempt:d}").child(f"g{generation:d}")
        for file in folder.files():
            match = PART.fullmatch(file.name)
            if match:
                part = Part(folder, file, str(file.inode or f"n{match[2] or 0}"))
                numbered.setdefault(int(match[1]), []).append((int(match[2] or 0), part))
        return {rank: [part for _, part in sorted(parts, key=lambda p: -p[0])] for rank, parts in sorted(numbered.items())}

    def read(self, parts: Sequence[Part], after: Position | None, limit: int) -> Chunk:
        """Return up to ``limit`` bytes after the position ``after``; None: from the beginning."""
        found = (0, b"") if after is None else self._found(parts, after)
        index, head = found or (0, b"")
        offset = 0 if after is None or found is None else after.offset
        spans: list[Span] = []
        for part in parts[index:]:
            data = self._slice(part, offset, min(limit, part.size - offset))
            spans.append(Span(part, offset, head, data))
            limit -= len(data)
            if limit <= 0 and not (part is parts[-1] and offset + len(data) >= part.size):
                return Chunk(tuple(spans), at_end=False, skipped=found is None)
            offset, head = 0, b""
        return Chunk(tuple(spans), at_end=True, skipped=found is None)

    def _found(self, parts: Sequence[Part], after: Position) -> tuple[int, bytes] | None:
        """Return the index and the head of the part that contains ``after``; None if rotation removed it."""
        for index, part in enumerate(parts):
            if after.ident.startswith(f"{part.ident}x") and after.offset <= part.size:
                if part is parts[-1] and after.offset == part.size:
                    return index, b""  # at the end, the usual case when a log is followed
                wanted = min(HEAD, after.offset)
                head = self._slice(part, 0, wanted)
                if len(head) < wanted or _position(part, after.offset, head) == after:  # shorter: rotated after it was listed
                    return index, head
        return None

    def tail(self, parts: Sequence[Part], lines: int, limit: int) -> tuple[Position | None, int]:
        """Return where the last ``lines`` lines begin (None: the log is empty), and how many there are. They have at most ``limit`` bytes,
        not counting overwritten states of progress bars."""
        if lines == 0:
            return (self._behind(parts[-1], parts[-1].size) if parts else None), 0
        found, oldest = 0, None
        for part in reversed(parts):
            end = part.size
            while end > 0:
                start = max(0, end - min(TAIL_BLOCK, limit))
                block = self._slice(part, start, end - start)
                at = len(block)
                # A newline at the very end does not start another line.
                if oldest is None and block.endswith(b"\n"):
                    at -= 1
                oldest = part, start
                while (at := block.rfind(b"\n", 0, at)) >= 0:
                    found += 1
                    if found >= lines:
                        return self._behind(part, start + at + 1), found
                limit -= len(without_overwritten(block))
                if limit <= 0 or not block:
                    return self._behind(*oldest), found + 1
                end = start
        return (None, 0) if oldest is None else (self._behind(*oldest), found + 1)

    def backward(self, parts: Sequence[Part], block: int) -> Iterator[bytes]:
        """Yield a rank's log in blocks of up to ``block`` bytes, the last one first."""
        for part in reversed(parts):
            for end in range(part.size, 0, -block):
                yield self._slice(part, max(0, end - block), min(end, block))

    def _behind(self, part: Part, offset: int) -> Position:
        return _position(part, offset, self._slice(part, 0, min(HEAD, offset)))

    def _slice(self, part: Part, offset: int, length: int) -> bytes:
        """Return a slice of a part. Empty if rotation has moved the part since it was listed; the next listing has its new name."""
        if length <= 0:
            return b""
        with suppress(FileNotFoundError), part.folder.open(part.file.name) as file:
            if part.file.inode is None or part.file.inode == os.fstat(file.fileno()).st_ino:
                file.seek(offset)
                return file.read(length)
        return b""


def _numbers(folder: LocalFolder | RemoteFolder, pattern: re.Pattern[str]) -> list[int]:
    with suppress(NotADirectoryError):
        return sorted(int(match[1]) for match in map(pattern.fullmatch, folder.folders()) if match)
    return []


def cut(data: bytes, flush: bool) -> list[bytes]:
    """Split ``data`` into lines. The sum of their lengths is how much was consumed.

    Lines longer than LONGEST_LINE are split between UTF-8 characters, except progress bars that overwrite themselves. An unfinished last
    line is returned only with ``flush``.
    """
    plain = b"\r" not in data and b"\b" not in data
    if plain and len(lines := data.splitlines(keepends=True)) > 1 and max(map(len, lines)) < LONGEST_LINE:  # much faster for ordinary logs
        return lines if flush or lines[-1].endswith(b"\n") else lines[:-1]
    pieces: list[bytes] = []
    at = 0
    while at < len(data):
        newline = data.find(b"\n", at)
        end = newline + 1 or len(data)
        finished = newline >= 0 or flush
        folds = overwritten(data[at:end]) or (finished and b"\b" in data[at:end])
        if not folds and (end - at > LONGEST_LINE or (not finished and end - at == LONGEST_LINE)):
            end = _character_border(data, at + LONGEST_LINE)
        elif not finished:
            break
        pieces.append(data[at:end])
        at = end
    return pieces


def overwritten(line: bytes) -> int:
    """Return how many bytes precede the last carriage return, which overwrites them; 0: there is none. Ignores one in the first byte, where
    many progress bars have it, and one in the last, which may belong to a CRLF."""
    return max(0, line.rfind(b"\r", 1, len(line) - 1))


def _character_border(data: bytes, at: int) -> int:
    """Return ``at``, or the nearest index up to 3 bytes before it that does not split a UTF-8 character."""
    for back in range(4):
        if at - back >= len(data) or data[at - back] & 0xC0 != 0x80:
            return at - back
    return at
