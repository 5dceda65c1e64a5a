"""Capture the output of ranks: one thread reads their pipes, another writes one raw log file per
rank and generation.

- Secrets are masked first. Apart from that, bytes are stored unchanged and in order, with the time
  at which we read them.
- Only the second thread touches storage, so neither a flood of output nor hanging storage delays a
  heartbeat.
- If QUEUE_BYTES of a rank's output wait for slow storage, the rank waits too. If storage accepts
  nothing for STALL_S seconds, we skip output instead and mark the gap.
- The last lines are available without storage.
- Under `keepstep launch`, a third thread shows the raw output on the caller's streams. If
  QUEUE_BYTES wait for those, the rank waits too.
"""

import contextlib
import errno
import fcntl
import os
import select
import termios
import threading
import time
import tty
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from queue import Queue

from keepstep.common.secrets import SecretMask, StreamMasker
from workers.logs.object_store import RemoteLogParts, RemoteLogs
from workers.logs.parsing import FatalLineBuffer, render_lines, without_overwritten
from workers.logs.parts import LogParts

CHUNK = 1 << 18
PIPE_BYTES = 1 << 20
QUEUE_BYTES = 8 << 20  # per rank, read but not yet stored
STALL_S = 5.0
FULL_QUEUE_PAUSE_S = 0.005  # before we read again from pipes whose queue is full
TAIL_BYTES = 8192
TAIL_LINES = 50


def log_name(attempt: int, generation: int, rank: int) -> str:
    """Return the log's path relative to the job's folder."""
    return f"logs/a{attempt}/g{generation}/rank-{rank}.log"


@dataclass(eq=False)
class _RankStream:
    """One rank's output on its way from pipe to log.

    ``lock`` guards the pipes and the queue. ``parts`` belongs to the writing thread.
    """

    rank: int
    path: Path
    parts: LogParts | RemoteLogParts
    masker: StreamMasker
    last_words: FatalLineBuffer | None
    # The read ends of its pipes, each with the stream that shows it.
    pipes: dict[int, int | None] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)
    tail: bytearray = field(default_factory=bytearray)  # the last output, for reports
    # Each entry has some output, the bytes skipped before it, and its time in Unix nanoseconds.
    queue: deque[tuple[bytes, int, int]] = field(default_factory=deque)
    queued_bytes: int = 0  # bytes queued or being written
    skipped_bytes: int = 0  # bytes skipped since the newest entry of the queue
    unshown_bytes: int = 0
    read_bytes: int = 0  # bytes in total
    is_open: bool = True
    problem_reported: bool = False


class LogPump:
    """Moves output from the ranks' pipes to files.

    Calls ``problem`` with the rank and a message, once for each log that cannot be written.
    ``mask`` hides secrets. With ``remote``, the logs go to an object store.
    """

    def __init__(
        self,
        problem: Callable[[int, str], None],
        mask: SecretMask,
        remote: RemoteLogs | None = None,
    ) -> None:
        self._open_parts = remote.parts if remote else LogParts
        self._report_problem = problem
        self._mask = mask
        self.lacked_space = False  # for some write; whoever looks into that resets it
        self.closed_bytes = 0  # of all logs that have ended
        self._streams: dict[int, _RankStream] = {}  # by rank
        self._by_fd: dict[int, _RankStream] = {}
        # The streams that the writing thread has to look at.
        self._unstored_streams: set[_RankStream] = set()
        # The monotonic time at which the current write began; None between writes.
        self._writing_since: float | None = None
        self._work_available = threading.Event()
        self._unshown = Queue[tuple[_RankStream, int, bytes]]()
        self._epoll = select.epoll()
        for run in (self._read_pipes, self._write_logs, self._show_output):
            threading.Thread(target=run, name=f"log{run.__name__}", daemon=True).start()

    def open(
        self,
        rank: int,
        path: Path,
        last_words: FatalLineBuffer | None = None,
        shown_on: int | None = None,
    ) -> int:
        """Start a rank's log at ``path``, and end its previous one.

        ``last_words`` also gets the output, and keeps the lines that show fatal errors. Returns its
        first pipe, as ``add_pipe`` does.
        """
        self.close(rank)
        stream = _RankStream(
            rank, path, self._open_parts(path), StreamMasker(self._mask), last_words
        )
        self._enqueue(stream, b"")  # creates the file even if the rank prints nothing
        self._streams[rank] = stream
        self._notify_writer(stream)
        return self.add_pipe(rank, shown_on)

    def add_pipe(self, rank: int, shown_on: int | None) -> int:
        """Return the write end of a new pipe into a rank's log. Close it after the fork.

        The descriptor ``shown_on`` gets a copy of the output. If it is a terminal, so is the pipe.
        """
        if shown_on is not None and os.isatty(shown_on):
            read_end, write_end = os.openpty()
            tty.setraw(write_end)
            termios.tcsetwinsize(write_end, termios.tcgetwinsize(shown_on))
        else:
            read_end, write_end = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(read_end, False)
        with contextlib.suppress(OSError):  # a larger pipe needs fewer wake-ups
            fcntl.fcntl(read_end, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        stream = self._streams[rank]
        with stream.lock:
            stream.pipes[read_end] = shown_on
        self._by_fd[read_end] = stream
        self._epoll.register(read_end, select.EPOLLIN)
        return write_end

    def drain(self, rank: int) -> str:
        """Read what is in the pipe now. Returns the last lines as text."""
        stream = self._streams.get(rank)
        if stream is None:
            return ""
        # Allow a longer queue than usual, so that slow storage does not hide the last lines.
        self._read_pipe(stream, limit=4 * PIPE_BYTES, queue_capacity=QUEUE_BYTES + PIPE_BYTES)
        # The masker holds back the last bytes while they may be the start of a secret. ``rest``
        # has them in a form that is safe to show.
        text = (bytes(stream.tail) + stream.masker.rest).decode("utf-8", "replace")
        return "\n".join(render_lines(text.removesuffix("\n"))[-TAIL_LINES:])

    def progress(self, rank: int) -> object:
        """Return a value that changes whenever the rank prints."""
        stream = self._streams.get(rank)
        return None if stream is None else stream.read_bytes

    def close(self, rank: int) -> None:
        """Read the rest and end the log, even if a stray process still has the pipe open."""
        stream = self._streams.pop(rank, None)
        if stream is None:
            return
        # Allow a longer queue than usual, so that slow storage does not cost us the last lines. But
        # limit what we read, because a stray process could write forever.
        self._read_pipe(stream, limit=16 * PIPE_BYTES, queue_capacity=QUEUE_BYTES + 16 * PIPE_BYTES)
        with stream.lock:
            self._end_stream(stream)
        self.closed_bytes += stream.read_bytes
        self._notify_writer(stream)

    @property
    def is_showing(self) -> bool:
        """Whether some output has yet to reach the stream that shows it."""
        return self._unshown.unfinished_tasks > 0

    def settle(self, seconds: float) -> bool:
        """Wait until all output is shown, and stored or skipped.

        Returns False if that takes longer than ``seconds``.
        """
        deadline = time.monotonic() + seconds
        # Also wait for ended streams. They stay in ``_unstored_streams`` until the writing thread
        # gets to close their files.
        while self.is_showing or any(
            stream.queued_bytes or stream.queue or not stream.is_open
            for stream in list(self._unstored_streams)
        ):
            if time.monotonic() > deadline:
                return False
            time.sleep(0.002)
        return True

    # reading thread

    def _read_pipes(self) -> None:
        while True:
            streams = [self._by_fd.get(fd) for fd, _ in self._epoll.poll()]
            had_room = [
                self._read_pipe(stream, CHUNK, QUEUE_BYTES)
                for stream in streams
                if stream is not None
            ]
            # A pipe whose queue is full stays readable, so without a pause this loop would spin.
            if not all(had_room):
                time.sleep(FULL_QUEUE_PAUSE_S)

    def _read_pipe(self, stream: _RankStream, limit: int, queue_capacity: int) -> bool:
        """Move up to ``limit`` bytes from the pipe to the queue.

        Returns False if ``queue_capacity`` bytes are queued and storage still responds.
        """
        with stream.lock:
            moved_bytes = 0
            while stream.is_open and moved_bytes < limit:
                is_queue_full = stream.queued_bytes >= queue_capacity
                is_storage_slow = is_queue_full and not self._is_storage_stalled()
                if is_storage_slow or stream.unshown_bytes >= queue_capacity:
                    return False
                data = b"".join([self._read_chunk(stream, pipe) for pipe in list(stream.pipes)])
                moved_bytes += len(data)
                stream.read_bytes += len(data)
                if not data:
                    break
                self._record_output(stream, stream.masker.feed(data), is_queue_full)
            if not stream.pipes:
                self._end_stream(stream)
        self._notify_writer(stream)
        return True

    def _read_chunk(self, stream: _RankStream, pipe: int) -> bytes:
        """Return what a pipe has now, and queue it to be shown. Close the pipe at its end."""
        try:
            data = os.read(pipe, CHUNK)
        except BlockingIOError:
            return b""
        except OSError:  # that is how a terminal ends
            data = b""
        if not data:
            self._close_pipe(stream, pipe)
        elif (shown_on := stream.pipes[pipe]) is not None:
            stream.unshown_bytes += len(data)
            self._unshown.put((stream, shown_on, data))
        return data

    def _record_output(self, stream: _RankStream, data: bytes, is_queue_full: bool) -> None:
        """Remember the end of the masked output, and queue it. With a full queue, skip it."""
        # ``last_words`` keeps the lines about fatal errors, which may later explain a failure.
        if stream.last_words is not None:
            stream.last_words.feed(data, time.time())
        stream.tail += data
        if len(stream.tail) > 2 * TAIL_BYTES:
            # Drop the old states of progress bars first, or they would push out the real lines.
            stream.tail = bytearray(without_overwritten(stream.tail)[-TAIL_BYTES:])
        if is_queue_full:
            stream.skipped_bytes += len(data)
        elif data:
            self._enqueue(stream, data)

    def _is_storage_stalled(self) -> bool:
        since = self._writing_since
        return since is not None and time.monotonic() - since > STALL_S

    def _enqueue(self, stream: _RankStream, data: bytes) -> None:
        stream.queue.append((data, stream.skipped_bytes, time.time_ns()))
        stream.skipped_bytes = 0
        stream.queued_bytes += len(data)

    def _end_stream(self, stream: _RankStream) -> None:
        """Queue the bytes that the secret masker still holds back, and close the pipes.

        The caller must hold the stream's lock.
        """
        if stream.is_open:
            stream.is_open = False
            self._record_output(stream, stream.masker.end(), is_queue_full=False)
            # Each entry carries the number of bytes skipped before it. So an empty one marks a gap
            # at the very end of the log.
            self._enqueue(stream, b"")
            for pipe in list(stream.pipes):
                self._close_pipe(stream, pipe)

    def _close_pipe(self, stream: _RankStream, pipe: int) -> None:
        with contextlib.suppress(OSError):
            self._epoll.unregister(pipe)
        del self._by_fd[pipe], stream.pipes[pipe]
        os.close(pipe)

    def _notify_writer(self, stream: _RankStream) -> None:
        self._unstored_streams.add(stream)
        self._work_available.set()

    # showing thread

    def _show_output(self) -> None:
        while True:
            stream, shown_on, data = self._unshown.get()
            rest = memoryview(data)
            while rest:
                try:
                    rest = rest[os.write(shown_on, rest) :]
                except BlockingIOError:  # any program that shares the stream may set O_NONBLOCK
                    time.sleep(FULL_QUEUE_PAUSE_S)
                except OSError:  # its reader has gone
                    break
            with stream.lock:
                stream.unshown_bytes -= len(data)
            self._unshown.task_done()

    # writing thread

    def _write_logs(self) -> None:
        while True:
            self._work_available.wait()
            self._work_available.clear()
            for stream in list(self._unstored_streams):
                while stream.queue:
                    self._store_oldest_entry(stream)
                # Look again under the lock, because the reading thread may have queued more.
                with stream.lock:
                    if not stream.queue:
                        self._unstored_streams.discard(stream)
                        if not stream.is_open:
                            stream.parts.close()

    def _store_oldest_entry(self, stream: _RankStream) -> None:
        data, skipped_bytes, printed_at_ns = stream.queue.popleft()
        # From this time, the reading thread sees whether storage hangs.
        self._writing_since = time.monotonic()
        try:
            stream.parts.write(data, skipped_bytes, printed_at_ns)
        except OSError as error:
            self.lacked_space |= error.errno in (errno.ENOSPC, errno.EDQUOT)
            if not stream.problem_reported:
                stream.problem_reported = True
                cause = error.strerror or error
                why = (
                    f"cannot write the log of rank {stream.rank} to {stream.path}: {cause}; "
                    "training continues without it"
                )
                self._report_problem(stream.rank, why)
        finally:
            self._writing_since = None
            with stream.lock:
                stream.queued_bytes -= len(data)
