"""Reads rank logs: ``<job folder>/logs/a<attempt>/g<generation>/rank-<rank>.log``, raw bytes.

``rank-<r>.log`` is the newest part. Rotation renames older parts to ``rank-<r>.log.1``, ``.2`` and
so on. A part may have a file of times beside it.

- A position stays valid when rotation renames its part.
- File names contain only integers and links are not followed, so nothing outside the job's folder
  can be read.
"""

import io
import os
import re
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import IO, NamedTuple

from keepstep.frameworks.registry import LOST_PEER_ABORTS
from workers.contract.names import PREPARATION_LOGS
from workers.logs.object_store import SMALL_PART_BYTES
from workers.logs.parsing import without_overwritten
from workers.logs.parts import SUFFIX, read_times
from workers.storage.folders import LocalFolder, RemoteFolder, StoredFile, open_folder

# Limits for the logs of a job's preparation.
MAX_PREPARATION_LOGS = 200  # the newest; each start of an agent writes one
MAX_PREPARATION_LOG_BYTES = 2 << 20  # a job can put anything there

ATTEMPT = re.compile(r"a(\d{1,9})")
GENERATION = re.compile(r"g(\d{1,9})")
PART = re.compile(r"rank-(?P<rank>\d{1,6})\.log(?:\.(?P<rotation>\d{1,6}))?")
TAIL_BLOCK = 64 * 1024
LONGEST_LINE = 64 * 1024  # bytes; longer lines are split
# First bytes of a part; they identify it together with its inode, because file systems reuse
# inodes.
HEAD_BYTES = 64
# In the first line of an error that may end a rank: of Python, of C++, and of NCCL's watchdog.
ERROR_STARTS = [
    re.compile(pattern.encode())
    for pattern in (
        r"Traceback \(most recent call last\):",
        "Fatal Python error: ",
        "terminate called ",
        r"\[E\d+ \S+ ProcessGroupNCCL",
        *map(re.escape, LOST_PEER_ABORTS),
    )
]
SURVIVED_NS = 5 * 10**9  # a rank that still prints this long after an error has survived it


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

        return self._read_unless_moved(self.file, read, b"") if length > 0 else b""

    def times_at(self, offsets: Sequence[int]) -> list[int]:
        """Return when the bytes at the ascending ``offsets`` were printed.

        Times are Unix nanoseconds, or 0 if unknown.
        """
        unknown = [0] * len(offsets)
        return (
            self._read_unless_moved(self.times, partial(read_times, offsets=offsets), unknown)
            if offsets and self.times
            else unknown
        )

    def _read_unless_moved[T](
        self, listed: StoredFile, read: Callable[[IO[bytes]], T], if_moved: T
    ) -> T:
        """Open a file and return ``read(file)``, or ``if_moved`` if rotation has replaced it."""
        with suppress(FileNotFoundError), self._open(listed) as file:
            if listed.inode is None or listed.inode == os.fstat(file.fileno()).st_ino:
                return read(file)
        return if_moved

    def _open(self, listed: StoredFile) -> IO[bytes]:
        # An agent may rewrite a small remote part at any time, so fetch that in one piece.
        if isinstance(self.folder, RemoteFolder) and listed.size <= 2 * SMALL_PART_BYTES:
            return io.BytesIO(_fetch_file(self.folder, listed))
        return self.folder.open(listed.name)


@lru_cache(maxsize=16)
def _fetch_file(folder: RemoteFolder, listed: StoredFile) -> bytes:
    """Download a small remote file whole.

    Each listing has its own ``folder`` object, so a later one never gets old bytes from the cache.
    """
    return folder.read_at_once(listed, 2 * SMALL_PART_BYTES)


@dataclass(frozen=True)
class LogPosition:
    """A reader's position, after ``offset`` bytes.

    ``ident``: the part's, and a checksum of its head up to ``offset``.
    """

    ident: str
    offset: int


def _build_position(log_file: LogFile, offset: int, head: bytes | None = None) -> LogPosition:
    """Return the position at ``offset`` in a part. ``head``: its first bytes, if already read.

    File systems reuse inodes, so the position names its part by inode and by a checksum of the
    head. That checksum covers only bytes before ``offset``, which cannot change as the file grows.
    """
    head_bytes = min(HEAD_BYTES, offset)
    head = log_file.slice(0, head_bytes) if head is None else head[:head_bytes]
    return LogPosition(f"{log_file.ident}x{zlib.crc32(head):x}", offset)


@dataclass(frozen=True)
class LogChunk:
    """The bytes of a log from ``start`` on, counted over all its ``log_files``.

    ``heads``: the first bytes of each part that it touches, by index. ``skipped``: rotation removed
    some bytes before them.
    """

    log_files: Sequence[LogFile]
    start: int
    data: bytes
    heads: dict[int, bytes | None]
    skipped: bool

    @property
    def at_end(self) -> bool:
        return self.start + len(self.data) >= log_size(self.log_files)

    def position(self, consumed: int) -> LogPosition:
        """Return the position after the first ``consumed`` bytes."""
        # Turn the offset in the whole log into an offset in one of the parts that were read.
        offset = self.start + consumed
        for index, log_file in enumerate(self.log_files):
            if offset <= log_file.size and index in self.heads:
                return _build_position(log_file, offset, self.heads[index])
            offset -= log_file.size
        raise ValueError("consumed more than was read")


class LogStore:
    """The logs of one job. Raises OSError if storage fails."""

    def __init__(self, storage_url: str) -> None:
        self._root = open_folder(storage_url).child("logs")

    def generations(self) -> list[tuple[int, int]]:
        """Return all (attempt, generation) with logs, in order."""
        pairs = []
        for attempt in _list_folder_numbers(self._root, ATTEMPT):
            pairs += [
                (attempt, generation)
                for generation in _list_folder_numbers(self._root.child(f"a{attempt}"), GENERATION)
            ]
        return sorted(pairs)

    def ranks(
        self, attempt: int, generation: int, only: int | None = None
    ) -> dict[int, list[LogFile]]:
        """Return the parts of each rank's log, oldest first.

        ``only``: the one rank that is wanted.
        """
        folder = self._root.child(f"a{attempt:d}").child(f"g{generation:d}")
        try:
            files = {file.name: file for file in folder.files()}
        except NotADirectoryError:
            return {}
        ranks: dict[int, list[LogFile]] = {}
        names = [match for match in map(PART.fullmatch, files) if match]
        # A higher rotation number means an older part.
        names.sort(key=lambda name: (int(name["rank"]), -int(name["rotation"] or 0)))
        for name in names:
            rank = int(name["rank"])
            if only not in (None, rank):
                continue
            file = files[name.string]
            # An inode survives a rotation. Object stores have none, so use the part's number there.
            ident = str(file.inode or f"n{name['rotation'] or 0}")
            log_file = LogFile(folder, file, ident, times=files.get(file.name + SUFFIX))
            ranks.setdefault(rank, []).append(log_file)
        return ranks


def log_size(log_files: Sequence[LogFile]) -> int:
    return sum(log_file.size for log_file in log_files)


def read_log(log_files: Sequence[LogFile], after: LogPosition | None, limit: int) -> LogChunk:
    """Return up to ``limit`` bytes after the position ``after``; None: from the beginning.

    If rotation has removed the part with that position, start at the oldest part, and mark the
    chunk as ``skipped``. Stop at a part that rotation has renamed since ``log_files`` were listed.
    """
    location = (0, 0) if after is None else _locate_position(log_files, after)
    first_index, offset = location or (0, 0)
    start = log_size(log_files[:first_index]) + offset
    data = b""
    heads = {}
    for index, log_file in enumerate(log_files[first_index:], first_index):
        # A part's first bytes identify it in the next position. Read them before the data: if
        # rotation renames the part in between, we get no data, instead of data without a head.
        heads[index] = log_file.slice(0, HEAD_BYTES) if offset < log_file.size else None
        piece = log_file.slice(offset, min(limit - len(data), log_file.size - offset))
        data += piece
        # We have reached the limit, or the part was renamed.
        if offset + len(piece) < log_file.size:
            break
        offset = 0
    return LogChunk(log_files, start, data, heads, skipped=location is None)


def _locate_position(log_files: Sequence[LogFile], after: LogPosition) -> tuple[int, int] | None:
    """Return the index of the part that contains ``after``, and the offset there.

    Return None if rotation has removed that part.
    """
    # A position's ident is "<inode>x<checksum of the part's first bytes>". File systems reuse
    # inodes, so a part with the same inode must also have the same first bytes.
    for index, log_file in enumerate(log_files):
        if after.ident.startswith(f"{log_file.ident}x") and after.offset <= log_file.size:
            if log_file is log_files[-1] and after.offset == log_file.size:
                return index, after.offset  # at the end, the usual case when a log is followed
            head_bytes = min(HEAD_BYTES, after.offset)
            head = log_file.slice(0, head_bytes)
            # If we got too few bytes, rotation has renamed the part since it was listed. We cannot
            # compare the checksum then, so the inode alone decides.
            if len(head) < head_bytes or _build_position(log_file, after.offset, head) == after:
                return index, after.offset
    return None


def read_line_times(log_files: Sequence[LogFile], ends: Sequence[int]) -> list[int]:
    """Return when lines were finished, in Unix nanoseconds; 0: unknown.

    ``ends``: where they end, ascending, counted over all parts.
    """
    times = []
    part_start = 0
    for log_file in log_files:
        times += log_file.times_at(
            [end - 1 - part_start for end in ends if part_start < end <= part_start + log_file.size]
        )
        part_start += log_file.size
    return times


def find_end(log_files: Sequence[LogFile]) -> LogPosition:
    return _build_position(log_files[-1], log_files[-1].size)


class LoggedError(NamedTuple):
    offset: int  # of its first line, counted over all parts
    at: int  # Unix nanoseconds; 0: unknown


def find_last_error(log_files: Sequence[LogFile]) -> LoggedError | None:
    """Return the error with which a rank's log ends, if any. It includes all that follows it."""
    size = log_size(log_files)
    _, _, block = next(read_backward(log_files, TAIL_BLOCK), (None, 0, b""))
    matches = sorted(match.start() for pattern in ERROR_STARTS for match in pattern.finditer(block))
    if not matches:
        return None
    block_start = size - len(block)
    ends = [block_start + index + 1 for index in matches]
    *times, last_at = read_line_times(log_files, [*ends, size])
    for index, at in zip(matches, times, strict=True):
        if last_at - at < SURVIVED_NS:
            return LoggedError(block_start + block.rfind(b"\n", 0, index) + 1, at)
    return None


def find_tail(
    log_files: Sequence[LogFile], lines: int, limit: int
) -> tuple[LogPosition | None, int]:
    """Return where the last ``lines`` lines begin (None: the log is empty), and how many there are.

    Reads backward and counts newlines. Stops early with fewer lines at the start of the log, or
    after about ``limit`` bytes. Overwritten states of progress bars do not count toward that.
    """
    if lines == 0:
        return find_end(log_files), 0
    line_count = 0
    oldest_read: tuple[LogFile, int] | None = None  # a part, and an offset in it
    for log_file, block_start, block in read_backward(log_files, TAIL_BLOCK):
        newline_at = len(block)
        if oldest_read is None and block.endswith(b"\n"):
            newline_at -= 1  # a newline at the very end does not start another line
        oldest_read = log_file, block_start
        while (newline_at := block.rfind(b"\n", 0, newline_at)) >= 0:
            line_count += 1
            if line_count >= lines:
                return _build_position(log_file, block_start + newline_at + 1), line_count
        limit -= len(without_overwritten(block))
        if limit <= 0 or not block:  # an empty block: rotation has moved the part
            break
    if oldest_read is None:
        return None, 0
    return _build_position(*oldest_read), line_count + 1  # no newline precedes the first line


def read_backward(log_files: Sequence[LogFile], block: int) -> Iterator[tuple[LogFile, int, bytes]]:
    """Yield a rank's log in blocks of up to ``block`` bytes, the last one first.

    Each item is the part, the block's offset in that part, and its bytes.
    """
    for log_file in reversed(log_files):
        for end in range(log_file.size, 0, -block):
            start = max(0, end - block)
            yield log_file, start, log_file.slice(start, end - start)


def _list_folder_numbers(folder: LocalFolder | RemoteFolder, pattern: re.Pattern[str]) -> list[int]:
    """Return the sorted numbers in the names of the subfolders that match ``pattern``."""
    with suppress(NotADirectoryError):
        return sorted(int(match[1]) for match in map(pattern.fullmatch, folder.folders()) if match)
    return []


def split_lines(data: bytes, flush: bool) -> list[bytes]:
    """Split ``data`` into lines. The sum of their lengths is how much was consumed.

    Lines longer than LONGEST_LINE are split between UTF-8 characters, except progress bars that
    overwrite themselves. An unfinished last line is returned only with ``flush``.
    """
    if b"\r" not in data and b"\b" not in data:  # a much faster way for ordinary logs
        lines = data.splitlines(keepends=True)
        if len(lines) > 1 and max(map(len, lines)) < LONGEST_LINE:
            return lines if flush or lines[-1].endswith(b"\n") else lines[:-1]
    pieces: list[bytes] = []
    start = 0
    while start < len(data):
        newline = data.find(b"\n", start)
        end = newline + 1 if newline >= 0 else len(data)
        is_finished = newline >= 0 or flush
        line = data[start:end]
        # A progress bar redraws its line with carriage returns or backspaces.
        overwrites_itself = count_overwritten_bytes(line) > 0 or (is_finished and b"\b" in line)
        # An unfinished line at the limit can only grow beyond it.
        is_too_long = len(line) > LONGEST_LINE or (not is_finished and len(line) == LONGEST_LINE)
        if is_too_long and not overwrites_itself:
            end = _find_character_border(data, start + LONGEST_LINE)
        elif not is_finished:
            break
        pieces.append(data[start:end])
        start = end
    return pieces


def count_overwritten_bytes(line: bytes) -> int:
    """Return how many bytes the last carriage return of a line overwrites; 0 if it has none.

    Ignores one in the first byte, where many progress bars have it, and one in the last, which may
    belong to a CRLF.
    """
    return max(0, line.rfind(b"\r", 1, len(line) - 1))


def _find_character_border(data: bytes, at: int) -> int:
    """Return ``at``, or the nearest index before it that does not split a UTF-8 character."""
    # A character has up to 4 bytes, and all but its first look like 10xxxxxx.
    for back in range(4):
        if at - back >= len(data) or data[at - back] & 0xC0 != 0x80:
            return at - back
    return at


def read_preparation_log(storage_url: str) -> Generator[bytes]:
    """Yield the logs of all nodes and attempts as UTF-8, oldest first. Raises OSError."""
    folder = open_folder(storage_url).child(PREPARATION_LOGS)
    names = sorted(file.name for file in folder.files() if file.name.endswith(".log"))
    omitted = len(names) - MAX_PREPARATION_LOGS
    notice = f"[keepstep: {omitted} older logs are only in {folder.url}]\n" if omitted > 0 else ""
    yield notice.encode()
    for name in names[-MAX_PREPARATION_LOGS:]:
        with folder.open(name) as file:
            yield file.read(MAX_PREPARATION_LOG_BYTES).decode(errors="replace").encode()
