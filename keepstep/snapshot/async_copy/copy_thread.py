"""One snapshot in flight: a thread copies its steady tensors while the next step runs.

    training:  take a reading, | forward, backward   | ``wait``, update
               clone the rest  |                     |
    thread:                    | reserve, copy,      | hash, compare, COMPLETE
                               | read again, release |

The slot becomes COMPLETE only if the versions have not moved, and the copy and both readings agree.
On the host, hashing is part of the copy. On a device, the thread releases the update once the copy
is queued, and only the update's stream waits for it.

*Steady* tensors are those that only an optimizer's update should change. A *reading* is a few
sampled values of each, and a *version* is torch's count of a tensor's changes in place. To
*release* the update is to let the optimizer change the tensors again. ``download`` is the copy from
a device, and None if all tensors are on the host.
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
# The time for ``run.step`` to return, before the thread competes for its core and the GIL.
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
            del task, work  # they hold the tensors
            ended.set()


class AsyncCopy:
    """The background copy of one snapshot. Create it on the training thread, under ``no_grad``.

    ``steady`` watches the tensors that the thread reads while training goes on. The thread calls
    ``commit`` for a good copy. Otherwise it sets ``changed_path`` to the path of a tensor, or
    ``error``. The constructor raises RuntimeError if the device has no memory for the copy.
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
        self._guard: MutationGuard | None = steady
        # Clone the arrays that are not steady now, before the next step changes them. The draft
        # drops its live arrays, so that it keeps none of them alive.
        self._arrays = steady.with_clones(draft.arrays)
        draft.arrays = []
        self.download = SideStreamCopy(draft.devices) if draft.devices else None
        self.changed_path: str | None = None
        self.error: BaseException | None = None
        self.stall_s = 0.0  # the time that training has lost on the host
        self.backlog_s = 0.0  # the time that the host has waited for the device
        self._update_released = threading.Event()  # the tensors are copied, or the copy is queued
        self._versions_checked = threading.Event()
        self._abandoned = threading.Event()
        self._download_arrived_at = 0.0  # 0 until then
        self._ended = threading.Event()
        thread.submit(partial(self._run, steady, threading.get_native_id()), self._ended)

    # -- for the threads that train

    @property
    def has_ended(self) -> bool:
        return self._ended.is_set()

    def may_read_memory(self, start: int, end: int) -> bool:
        """Whether the copy may still read memory between these addresses.

        It is False in the copying thread, which must not wait for itself.
        """
        guard = self._guard  # the thread drops it when it ends
        return (
            guard is not None
            and guard.split.overlaps(start, end)
            and threading.current_thread() is not self._thread
        )

    def wait(self) -> None:
        """Return once the caller may change the tensors, on its current stream."""
        begun = time.perf_counter()
        self._await_release()
        # Compare the versions now, because the caller's own changes will raise them.
        self._check_versions_once()
        # The download may still be reading the tensors, so make the caller's stream wait for it.
        if self.download and not self._download_arrived_at:
            self.download.hold_current_stream()
        self.stall_s += time.perf_counter() - begun

    def join(self) -> None:
        """Wait until the copy has ended.

        The wait for the device goes into ``backlog_s``, because it includes the training steps that
        were queued before the copy. Only the rest counts as the snapshot's ``stall_s``.
        """
        if self.has_ended:
            return
        begun = time.perf_counter()
        self._await_release()
        self._check_versions_once()
        if self.download and not self._download_arrived_at and not self.has_ended:
            self.download.wait()
            self.backlog_s = time.perf_counter() - begun
            begun = time.perf_counter()
        self._ended.wait()
        self.stall_s += time.perf_counter() - begun

    def _await_release(self) -> None:
        if self.download:
            self.download.hurry.set()
        self._update_released.wait()

    def abandon(self, patience_s: float) -> None:
        """Let the thread finish, but give up on a device after ``patience_s``.

        The device may be stuck in a collective. Work on the host always ends, so it has no limit.
        """
        if self.download:
            self.download.hurry.set()
        self._ended.wait(patience_s if self.download else None)
        self._abandoned.set()
        # Once the download has arrived, only work on the host is left.
        self._ended.wait(None if self._download_arrived_at else patience_s)

    def _check_versions_once(self) -> None:
        """Compare the tensors' versions for the last time. Later changes come after the copy.

        Both threads call this, and the first to finish decides. It takes no lock, because a signal
        handler may interrupt it and wait for the thread.
        """
        guard = self._guard
        if guard is not None and not self._versions_checked.is_set():
            changed_path = guard.counted_change()
            # If the other thread has finished meanwhile, the change may come from the update.
            if changed_path and not self._versions_checked.is_set():
                self.changed_path = self.changed_path or changed_path
        self._versions_checked.set()

    # -- the thread

    def _run(self, guard: MutationGuard, training_thread_id: int) -> None:
        """Copy the snapshot, and commit it if nothing has changed. It never raises."""
        try:
            # Let ``run.step`` return before this thread competes for its core and the GIL.
            time.sleep(HEAD_START_S)
            delay_before_s = _run_queue_seconds(training_thread_id)
            cpu_before_s = time.thread_time()
            with sys.modules["torch"].no_grad():
                is_complete = self._copy(guard)
            # Count the time that training has waited for a core as a cost of the snapshot, but at
            # most the CPU time that this thread has used. Other processes have caused the rest.
            training_delay_s = _run_queue_seconds(training_thread_id) - delay_before_s
            self.stall_s += min(training_delay_s, time.thread_time() - cpu_before_s)
            if is_complete and self.changed_path is None:
                self._commit()
        except BaseException as error:
            # The training thread reports it, and would otherwise wait for ever.
            self.error = error.with_traceback(None)
        finally:
            # Let go of the tensors, and let the update go on even if the copy has failed.
            self._arrays = []
            self._guard = None
            self._update_released.set()

    def _copy(self, guard: MutationGuard) -> bool:
        """Fill the slot, and set ``changed_path`` if a steady tensor has changed meanwhile.

        Return False if the slot is not filled: a tensor had already changed, or the copy was
        abandoned. With a device, the update may go on once the download is queued. On the host, it
        must wait for the copy itself.
        """
        draft = self.draft
        arrays = self._arrays
        download = self.download
        split = guard.split
        if download:
            download.enter_side_streams()
        # These aliases keep the memory alive, even after ``tensor.data = other``.
        aliases = [tensor.detach() for tensor in guard.tensors]
        for i, alias in zip(split.indices, aliases, strict=True):
            arrays[i] = alias
        changed_path = guard.counted_change(aliases)
        if changed_path:
            self.changed_path = changed_path
            return False
        draft.open()
        if download:
            arrays = download.queue(draft.pair_with_copiers(arrays), draft.slot.is_locked)
            # Take the second reading on the device, and bring both readings to the host at the end
            # of the download.
            guard.reading, reading_after = download.fetch(guard.reading, guard.probe.read(aliases))
            self._update_released.set()
            if not download.poll(self._abandoned):
                return False
            self._download_arrived_at = time.perf_counter()
            draft.fill(arrays)
        else:
            draft.fill(arrays)
            reading_after = guard.probe.read(aliases, unmoved=split.is_unmoved(aliases))
            self._update_released.set()
        # torch raises a version only when the change is done. So wait as long as a write to the
        # largest tensor could take, or until the training thread has compared the versions.
        self._versions_checked.wait(split.largest_bytes / SLOWEST_WRITE)
        self._check_versions_once()
        targets = draft.targets()
        reading_of_copies = guard.probe.read_copies([targets[i] for i in split.indices])
        # The values must be the same before the copy, after it, and in the slot.
        self.changed_path = (
            self.changed_path
            or guard.find_value_change(reading_after)
            or guard.find_value_change(reading_of_copies)
        )
        return True


def _run_queue_seconds(thread_id: int) -> float:
    """Return how long a thread has waited for a core in all, or 0 if the kernel does not say."""
    with contextlib.suppress(OSError, IndexError, ValueError):
        fields = Path(f"/proc/self/task/{thread_id}/schedstat").read_text().split()
        waited_ns = int(fields[1])
        return waited_ns / 1e9
    return 0.0
