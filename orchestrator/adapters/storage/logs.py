"""Reads rank logs: ``<job folder>/logs/a<attempt>/g<generation>/rank-<rank>.log``, raw bytes.

``rank-<r>.log`` is the newest part. Rotation renames older parts to ``rank-<r>.log.1``, ``.2`` and
so on. A part may have a file of times beside it.

- A position stays valid when rotation renames its part.
- File names contain only integers and links are not followed, so nothing outside the job's folder
  can be read.
"""

from __future__ import annotations

import io
import os
import re
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import IO, TypeVar

from workers.contract.names import PREPARATION_LOGS
from workers.logs.object_store import SMALL_PART_BYTES
from workers.logs.progress_bars import without_overwritten
from workers.logs.timestamps import SUFFIX, read_times
from workers.storage.folders import LocalFolder, RemoteFolder, StoredFile, open_folder

MOST_FILES = 200  # the newest; each start of an agent writes one
LARGEST_FILE = 2 << 20  # a job can put anything there


ATTEMPT = re.compile(r"a(\d{1,9})")
GENERATION = re.compile(r"g(\d{1,9})")
PART = re.compile(r"rank-(\d{1,6})\.log(?:\.(\d{1,6}))?")
TAIL_BLOCK = 64 * 1024
LONGEST_LINE = 64 * 1024  # bytes; longer lines are split
# First bytes of a part; they identify it together with its inode, because file systems reuse
# inodes.
HEAD = 64
T = TypeVar("T")


@dataclass(frozen=True)
class LogFile:
    """One file of a rank's log.

    ``ident``: its inode, which survives a rename, or its number in storage without inodes.
    """

    folder: LocalFolder | RemoteFolder
    file: StoredFile
    ident: str
    times: StoredFile | None

    @property
    def size(self) -> int:
        return self.file.size

    def slice(self, offset: int, length: int) -> bytes:
        """Return some bytes.

        Empty if rotation has moved the part since it was listed; the next listing has its new name.
        """

        def read(file: IO[bytes]) -> bytes:
            file.seek(offset)
            return file.read(length)

        return self._read(self.file, read, b"") if length > 0 else b""

    def times_at(self, offsets: Sequence[int]) -> list[int]:
        """Return when the bytes at the ascending ``offsets`` were printed, in Unix nanoseconds; 0:
        unknown.
        """
        unknown = [0] * len(offsets)
        return (
            self._read(self.times, partial(read_times, offsets=offsets), unknown)
            if offsets and self.times
            else unknown
        )

    def _read(self, listed: StoredFile, read: Callable[[IO[bytes]], T], if_moved: T) -> T:
        with suppress(FileNotFoundError), self._open(listed) as file:
            if listed.inode is None or listed.inode == os.fstat(file.fileno()).st_ino:
                return read(file)
        return if_moved

    def _open(self, listed: StoredFile) -> IO[bytes]:
        # Its agent may rewrite it at any time.
        if isinstance(self.folder, RemoteFolder) and listed.size <= 2 * SMALL_PART_BYTES:
            return io.BytesIO(_fetch_file(self.folder, listed))
        return self.folder.open(listed.name)


@lru_cache(maxsize=16)
def _fetch_file(folder: RemoteFolder, listed: StoredFile) -> bytes:
    """Each listing has its own ``folder``, so a later one never gets old bytes."""
    return folder.read_at_once(listed, 2 * SMALL_PART_BYTES)


@dataclass(frozen=True)
class LogPosition:
    """A reader's position, after ``offset`` bytes.

    ``ident``: the part's, and a checksum of its head up to ``offset``.
    """

    ident: str
    offset: int


def _position(part: LogFile, offset: int, head: bytes | None = None) -> LogPosition:
    """``head``: the first bytes of the part, if we have them already."""
    head = part.slice(0, min(HEAD, offset)) if head is None else head[: min(HEAD, offset)]
    return LogPosition(f"{part.ident}x{zlib.crc32(head):x}", offset)


@dataclass(frozen=True)
class LogChunk:
    """The bytes of a log from ``start`` on, counted over all its ``parts``.

    ``heads``: the first bytes of each part that it touches, by
    index. ``skipped``: rotation removed some bytes before them.
    """

    parts: Sequence[LogFile]
    start: int
    data: bytes
    heads: dict[int, bytes | None]
    skipped: bool

    @property
    def at_end(self) -> bool:
        return self.start + len(self.data) >= log_size(self.parts)

    def position(self, consumed: int) -> LogPosition:
        """Return the position after the first ``consumed`` bytes."""
        offset = self.start + consumed
        for index, part in enumerate(self.parts):
            if offset <= part.size and index in self.heads:
                return _position(part, offset, self.heads[index])
            offset -= part.size
        raise ValueError("consumed more than was read")


class LogStore:
    """The logs of one job. Raises OSError if storage fails."""

    def __init__(self, storage_url: str) -> None:
        self._root = open_folder(storage_url).child("logs")

    def generations(self) -> list[tuple[int, int]]:
        """Return all (attempt, generation) with logs, in order."""
        found = []
        for attempt in _numbers(self._root, ATTEMPT):
            found += [
                (attempt, generation)
                for generation in _numbers(self._root.child(f"a{attempt}"), GENERATION)
            ]
        return sorted(found)

    def ranks(
        self, attempt: int, generation: int, only: int | None = None
    ) -> dict[int, list[LogFile]]:
        """Return the parts of each rank's log, oldest first.

        ``only``: the one rank that is wanted.
        """
        folder = self._root.child(f"a{attempt:d}").child(f"g{generation:d}")
        files = {file.name: file for file in folder.files()}
        ranks: dict[int, list[LogFile]] = {}
        for match in sorted(
            filter(None, map(PART.fullmatch, files)),
            key=lambda match: (int(match[1]), -int(match[2] or 0)),
        ):
            if only in (None, rank := int(match[1])):
                file = files[match[0]]
                ranks.setdefault(rank, []).append(
                    LogFile(
                        folder,
                        file,
                        str(file.inode or f"n{match[2] or 0}"),
                        files.get(file.name + SUFFIX),
                    )
                )
        return ranks


def log_size(parts: Sequence[LogFile]) -> int:
    return sum(part.size for part in parts)


def read_log(parts: Sequence[LogFile], after: LogPosition | None, limit: int) -> LogChunk:
    """Return up to ``limit`` bytes after the position ``after``; None: from the beginning.

    Stops at a part that rotation has moved.
    """
    found = (0, 0) if after is None else _locate_position(parts, after)
    first, offset = found or (0, 0)
    start = log_size(parts[:first]) + offset
    data = b""
    heads = {}
    for index, part in enumerate(parts[first:], first):
        # The head first: if the part moves after this, we read nothing from it.
        heads[index] = part.slice(0, HEAD) if offset < part.size else None
        piece = part.slice(offset, min(limit - len(data), part.size - offset))
        data += piece
        if offset + len(piece) < part.size:
            break
        offset = 0
    return LogChunk(parts, start, data, heads, skipped=found is None)


def _locate_position(parts: Sequence[LogFile], after: LogPosition) -> tuple[int, int] | None:
    """Return the index of the part that contains ``after``, and the offset there; None if rotation
    removed it.
    """
    for index, part in enumerate(parts):
        if after.ident.startswith(f"{part.ident}x") and after.offset <= part.size:
            if part is parts[-1] and after.offset == part.size:
                return index, after.offset  # at the end, the usual case when a log is followed
            wanted = min(HEAD, after.offset)
            head = part.slice(0, wanted)
            # Shorter: rotated after it was listed.
            if len(head) < wanted or _position(part, after.offset, head) == after:
                return index, after.offset
    return None


def read_line_times(parts: Sequence[LogFile], ends: Sequence[int]) -> list[int]:
    """Return when lines were finished, in Unix nanoseconds; 0: unknown.

    ``ends``: where they end, ascending, counted over all parts.
    """
    found = []
    start = 0
    for part in parts:
        found += part.times_at(
            [end - 1 - start for end in ends if start < end <= start + part.size]
        )
        start += part.size
    return found


def find_tail(parts: Sequence[LogFile], lines: int, limit: int) -> tuple[LogPosition | None, int]:
    """Return where the last ``lines`` lines begin (None: the log is empty), and how many there are.

    They have at most ``limit`` bytes,
    not counting overwritten states of progress bars.
    """
    if lines == 0:
        return _position(parts[-1], parts[-1].size), 0
    found = 0
    oldest = None
    for part, start, block in read_backward(parts, TAIL_BLOCK):
        # A newline at the very end does not start another line.
        at = len(block) - (oldest is None and block.endswith(b"\n"))
        oldest = part, start
        while (at := block.rfind(b"\n", 0, at)) >= 0:
            found += 1
            if found >= lines:
                return _position(part, start + at + 1), found
        limit -= len(without_overwritten(block))
        if limit <= 0 or not block:
            break
    return (None, 0) if oldest is None else (_position(*oldest), found + 1)


def read_backward(parts: Sequence[LogFile], block: int) -> Iterator[tuple[LogFile, int, bytes]]:
    """Yield a rank's log in blocks of up to ``block`` bytes, the last one first, each with its part
    and its offset there.
    """
    for part in reversed(parts):
        for end in range(part.size, 0, -block):
            start = max(0, end - block)
            yield part, start, part.slice(start, end - start)


def _numbers(folder: LocalFolder | RemoteFolder, pattern: re.Pattern[str]) -> list[int]:
    with suppress(NotADirectoryError):
        return sorted(int(match[1]) for match in map(pattern.fullmatch, folder.folders()) if match)
    return []


def split_lines(data: bytes, flush: bool) -> list[bytes]:
    """Split ``data`` into lines. The sum of their lengths is how much was consumed.

    Lines longer than LONGEST_LINE are split between UTF-8 characters, except progress bars that
    overwrite themselves. An unfinished last line is returned only with ``flush``.
    """
    plain = b"\r" not in data and b"\b" not in data
    # Much faster for ordinary logs.
    if (
        plain
        and len(lines := data.splitlines(keepends=True)) > 1
        and max(map(len, lines)) < LONGEST_LINE
    ):
        return lines if flush or lines[-1].endswith(b"\n") else lines[:-1]
    pieces: list[bytes] = []
    at = 0
    while at < len(data):
        newline = data.find(b"\n", at)
        end = newline + 1 or len(data)
        finished = newline >= 0 or flush
        folds = count_overwritten_bytes(data[at:end]) or (finished and b"\b" in data[at:end])
        if not folds and (end - at > LONGEST_LINE or (not finished and end - at == LONGEST_LINE)):
            end = _character_border(data, at + LONGEST_LINE)
        elif not finished:
            break
        pieces.append(data[at:end])
        at = end
    return pieces


def count_overwritten_bytes(line: bytes) -> int:
    """Return how many bytes precede the last carriage return, which overwrites them; 0: there is
    none.

    Ignores one in the first byte, where
    many progress bars have it, and one in the last, which may belong to a CRLF.
    """
    return max(0, line.rfind(b"\r", 1, len(line) - 1))


def _character_border(data: bytes, at: int) -> int:
    """Return ``at``, or the nearest index up to 3 bytes before it that does not split a UTF-8
    character.
    """
    for back in range(4):
        if at - back >= len(data) or data[at - back] & 0xC0 != 0x80:
            return at - back
    return at


def read_preparation_log(storage_url: str) -> Generator[bytes]:
    """Yield the logs of all nodes and attempts as UTF-8, oldest first. Raises OSError."""
    folder = open_folder(storage_url).child(PREPARATION_LOGS)
    names = sorted(file.name for file in folder.files() if file.name.endswith(".log"))
    yield (
        f"[keepstep: {len(names) - MOST_FILES} older logs are only in {folder.url}]\n".encode()
        if len(names) > MOST_FILES
        else b""
    )
    for name in names[-MOST_FILES:]:
        with folder.open(name) as file:
            yield file.read(LARGEST_FILE).decode(errors="replace").encode()
