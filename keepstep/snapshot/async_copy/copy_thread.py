"""One snapshot in flight: a thread copies its steady tensors while the next step runs.

    training:  take a reading, | forward, backward   | ``wait``, update
               clone the rest  |                     |
    thread:                    | reserve, copy,      | hash, compare, COMPLETE
                               | read again, release |

The slot becomes COMPLETE only if the versions have not moved, and the copy and both readings agree.
On the host, hashing is part of the copy. On a device, the thread releases the update once the copy
is queued, and only the update's stream waits for it.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from queue import SimpleQueue

from keepstep.snapshot.async_copy.mutation_guard import MutationGuard
from keepstep.snapshot.transfer.device_to_host import SideStreamCopy
from keepstep.snapshot.writing.draft import SnapshotDraft

SLOWEST_WRITE = 1e9  # bytes per second
# For ``run.step`` to return, before the thread competes for its core and the GIL.
HEAD_START_S = 0.001


class CopyThread(threading.Thread):
    """Runs one background copy (a flight) after another.

    Starting a thread for each would stall training until that thread has had a core and the GIL.
    Raises RuntimeError if the process has no memory for it.
    """

    def __init__(self) -> None:
        super().__init__(name="keepstep-snapshot", daemon=True)
        self._tasks: SimpleQueue[tuple[Callable[[], None], threading.Event] | None] = SimpleQueue()
        self.start()

    def submit(self, work: Callable[[], None], ended: threading.Event) -> None:
        """Run ``work``, which must not raise.

        Set ``ended`` once this thread holds none of its tensors.
        """
        self._tasks.put((work, ended))

    def stop(self) -> None:
        """End after the current flight. It does not wait."""
        self._tasks.put(None)

    def run(self) -> None:
        while task := self._tasks.get():
            work, ended = task
            work()
            del task, work
            ended.set()


class AsyncCopy:
    """The background copy of one snapshot.

    Create it on the training thread, under ``no_grad``.

    Raises RuntimeError if the device has no memory for it. The thread calls ``commit`` for a good
    copy. Otherwise it sets ``changed`` to the path of a tensor, or ``error``. ``stall_s`` is the
    time that training has lost on the host, and ``backlog_s`` the time that the host has waited for
    the device.
    """

    def __init__(
        self,
        draft: SnapshotDraft,
        steady: MutationGuard,
        commit: Callable[[], None],
        thread: CopyThread,
    ) -> None:
        self.draft = draft
        self._commit = commit
        self._thread = thread
        self._steady: MutationGuard | None = steady
        self._arrays = steady.with_clones(draft.arrays)
        draft.arrays = []
        self.download = SideStreamCopy(draft.devices) if draft.devices else None
        self.changed: str | None = None
        self.error: BaseException | None = None
        self.stall_s = self.backlog_s = 0.0
        self._released = threading.Event()
        self._closed = threading.Event()
        self._abandoned = threading.Event()
        self._arrived_at = 0.0
        self._ended = threading.Event()
        thread.submit(partial(self._run, steady, threading.get_native_id()), self._ended)

    # -- for the threads that train

    @property
    def has_ended(self) -> bool:
        return self._ended.is_set()

    def reads(self, start: int, end: int) -> bool:
        """Whether it may still read memory between these addresses."""
        steady = self._steady
        return (
            steady is not None
            and steady.split.overlaps(start, end)
            and threading.current_thread() is not self._thread
        )

    def wait(self) -> None:
        """Return once the caller may change the tensors, on its current stream."""
        begun = time.perf_counter()
        self._released.wait()
        self._close()
        if self.download and not self._arrived_at:
            self.download.hold_current_stream()
        self.stall_s += time.perf_counter() - begun

    def join(self) -> None:
        """Wait until the flight has ended."""
        if self.has_ended:
            return
        begun = time.perf_counter()
        self._released.wait()
        self._close()
        if self.download and not self._arrived_at and not self.has_ended:
            self.download.wait()
            self.backlog_s = time.perf_counter() - begun
            begun = time.perf_counter()
        self._ended.wait()
        self.stall_s += time.perf_counter() - begun

    def abandon(self, patience_s: float) -> None:
        """Let the thread finish, but give up on a device after ``patience_s``: it may be stuck in a
        collective.
        """
        self._ended.wait(patience_s if self.download else None)
        self._abandoned.set()
        self._ended.wait(None if self._arrived_at else patience_s)

    def _close(self) -> None:
        """Compare the versions for the last time.

        Whatever changes from now on comes after the copy. It takes no lock, because a signal
        handler may interrupt it and wait for the thread.
        """
        steady = self._steady
        found = steady and not self._closed.is_set() and steady.counted_change()
        # Otherwise the other thread has finished first, and the update may have begun.
        if found and not self._closed.is_set():
            self.changed = self.changed or found
        self._closed.set()

    # -- the thread

    def _run(self, steady: MutationGuard, trainer: int) -> None:
        try:
            time.sleep(HEAD_START_S)
            delayed_s, used_s = _run_queue_seconds(trainer), time.thread_time()
            with sys.modules["torch"].no_grad():
                is_whole = self._copy(steady)
            self.stall_s += min(
                _run_queue_seconds(trainer) - delayed_s, time.thread_time() - used_s
            )
            if is_whole and self.changed is None:
                self._commit()
        except BaseException as error:
            # The training thread reports it, and would otherwise wait for ever.
            self.error = error.with_traceback(None)
        finally:
            self._arrays = []
            self._steady = None
            self._released.set()

    def _copy(self, steady: MutationGuard) -> bool:
        """Fill the slot, and look for changes. Return False if it gave up."""
        draft = self.draft
        arrays = self._arrays
        download = self.download
        split = steady.split
        if download:
            download.enter()
        # They keep the memory, also after ``tensor.data = other``.
        aliases = [tensor.detach() for tensor in steady.tensors]
        for i, alias in zip(split.indices, aliases, strict=True):
            arrays[i] = alias
        changed = steady.counted_change(aliases)
        if changed:
            self.changed = changed
            return False
        draft.open()
        if download:
            arrays = download.queue(draft.parts(arrays), draft.slot.is_locked)
            steady.reading, after = download.fetch(steady.reading, steady.probe.read(aliases))
            self._released.set()
            if not download.poll(self._abandoned):
                return False
            self._arrived_at = time.perf_counter()
            draft.fill(arrays)
        else:
            draft.fill(arrays)
            after = steady.probe.read(aliases, unmoved=split.is_unmoved(aliases))
            self._released.set()
        # torch counts a change only when it is done.
        self._closed.wait(split.largest / SLOWEST_WRITE)
        self._close()
        targets = draft.targets()
        copied = steady.probe.read_copies([targets[i] for i in split.indices])
        self.changed = self.changed or steady.difference(after) or steady.difference(copied)
        return True


def _run_queue_seconds(thread: int) -> float:
    """Return the seconds that a thread could have run but had no core, or 0 if the kernel does not
    say.
    """
    with contextlib.suppress(OSError, IndexError, ValueError):
        return int(Path(f"/proc/self/task/{thread}/schedstat").read_text().split()[1]) / 1e9
    return 0.0
