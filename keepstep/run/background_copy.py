"""Copies a snapshot in a thread while the next step runs, and makes changes wait for that copy.

    training:  read all values, | forward, backward | ``wait``, update
               clone the rest   |                   |
    thread:                     | copy, release     | hash, compare, COMPLETE

The thread copies the steady tensors: see ``mutation_guard``. To "release" the update is to let the
optimizer change them again. On a device, that happens once the download is queued, and only the
update's stream waits for it. The slot becomes COMPLETE only if it has the values of ``run.step``.
Once a copy has had others, all copies "block": they run inside ``run.step``.

A fork, such as a data loader worker, has no copy thread, so methods check ``_owner_pid``.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from keepstep.common.stopwatch import CHECKPOINT, STOPWATCH
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.rank_config import BACKGROUND_VARIABLE, background_bytes
from keepstep.protocol.reasons import COPIES_BLOCK
from keepstep.snapshot.writing.device_to_host import SideStreamCopy
from keepstep.snapshot.writing.mutation_guard import MutationGuard, find_steady_arrays
from keepstep.snapshot.writing.slot_file import SnapshotDraft

if TYPE_CHECKING:
    import torch


# The time for ``run.step`` to return, before the thread competes for its core and the GIL.
HEAD_START_S = 0.001


class CopyThread(threading.Thread):
    """Runs one background copy after another.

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
        """End after the current copy. It does not wait."""
        self._tasks.put(None)

    def run(self) -> None:
        while task := self._tasks.get():
            work, ended = task
            work()
            del task, work  # they hold the tensors
            ended.set()


class AsyncCopy:
    """The background copy of one snapshot.

    The thread calls ``commit`` for a good copy. Otherwise it sets ``changed_path`` to the path of a
    tensor, or ``error``.
    """

    def __init__(
        self,
        draft: SnapshotDraft,
        guard: MutationGuard,
        commit: Callable[[], None],
        thread: CopyThread,
    ) -> None:
        self.draft = draft
        self._commit = commit
        self._thread = thread
        self._guard: MutationGuard | None = guard
        draft.arrays = []  # they are live, and the script may want to free them
        self.download = SideStreamCopy(draft.devices) if draft.devices else None
        self.changed_path: str | None = None
        self.error: BaseException | None = None
        self.stall_s = 0.0  # the time that training has lost on the host
        self._update_released = threading.Event()  # the tensors are copied, or the copy is queued
        self._abandoned = threading.Event()
        self._has_arrived = False  # all values are in the slot
        self._ended = threading.Event()
        thread.submit(partial(self._run, guard, threading.get_native_id()), self._ended)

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
            and guard.overlaps(start, end)
            and threading.current_thread() is not self._thread
        )

    def wait(self) -> None:
        """Return once the caller may change the tensors, on its current stream."""
        begun = time.perf_counter()
        self._await_release()
        # The download may still be reading the tensors, so make the caller's stream wait for it.
        if self.download and not self._has_arrived:
            self.download.hold_current_stream()
        self.stall_s += time.perf_counter() - begun

    def join(self) -> None:
        """Wait until the copy has ended."""
        begun = time.perf_counter()
        self._await_release()
        if self.download and not self.has_ended:
            self.download.wait()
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
        self._ended.wait(None if self._has_arrived else patience_s)

    # -- the thread

    def _run(self, guard: MutationGuard, training_thread_id: int) -> None:
        """Copy the snapshot, and commit it if nothing has changed. It never raises."""
        try:
            # Let ``run.step`` return before this thread competes for its core and the GIL.
            time.sleep(HEAD_START_S)
            delay_before_s = _run_queue_seconds(training_thread_id)
            cpu_before_s = time.thread_time()
            with sys.modules["torch"].no_grad():
                is_filled = self._fill_slot(guard)
                self.changed_path = guard.find_change() if is_filled else None
            # Count the time that training has waited for a core as a cost of the snapshot, but at
            # most the CPU time that this thread has used. Other processes have caused the rest.
            training_delay_s = _run_queue_seconds(training_thread_id) - delay_before_s
            self.stall_s += min(training_delay_s, time.thread_time() - cpu_before_s)
            if is_filled and self.changed_path is None:
                self._commit()
        except BaseException as error:
            # The training thread reports it, and would otherwise wait for ever.
            self.error = error.with_traceback(None)
        finally:
            # Let go of the tensors, and let the update go on even if the copy has failed.
            self._guard = None
            self._update_released.set()

    def _fill_slot(self, guard: MutationGuard) -> bool:
        """Copy the arrays, and release the update. Return False if the copy was abandoned.

        With a device, the update may go on once the download is queued. On the host, it must wait
        for the copy itself.
        """
        draft = self.draft
        arrays = guard.arrays
        draft.open()
        if self.download:
            arrays = self.download.queue(draft.pair_with_copiers(arrays), draft.slot.is_locked)
            self._update_released.set()
            if not self.download.poll(self._abandoned):
                return False
            self._has_arrived = True
            guard.arrays = []  # free the device's memory before the long work on the host
        draft.fill(arrays)
        self._update_released.set()
        return True


def _run_queue_seconds(thread_id: int) -> float:
    """Return how long a thread has waited for a core in all, or 0 if the kernel does not say."""
    with contextlib.suppress(OSError, IndexError, ValueError):
        fields = Path(f"/proc/self/task/{thread_id}/schedstat").read_text().split()
        waited_ns = int(fields[1])
        return waited_ns / 1e9
    return 0.0


PATIENCE_S = 1.0  # how long we wait for a device after the script has failed
CHANGED = (
    "Your script changed {path} after run.step of step {step}, "
    f"outside of an optimizer's step. No wrong snapshot was kept. {COPIES_BLOCK}. "
    "To avoid that, make such changes between optimizer.step and run.step"
)
FAILED = (
    "The snapshot of step {step} could not be copied in the background ({error}). " + COPIES_BLOCK
)


class BackgroundCopier:
    """Copies a stage's snapshots in a thread during the next step.

    It is also their ``CopyGate``: the framework calls it before it changes or uses the tensors.

    ``is_large``: the state is worth a copy in the background. ``problem`` says why copies block
    anyway.
    """

    def __init__(self, framework: FrameworkAdapter) -> None:
        self._framework = framework
        self._threshold_bytes = background_bytes()
        # Ranks on CPUs leave no core idle, and the check would double a copy's CPU time.
        self._is_worthwhile = framework.queue is not None or BACKGROUND_VARIABLE in os.environ
        self.is_large = False
        self.problem: str | None = None
        self.async_copy: AsyncCopy | None = None
        self._thread: CopyThread | None = None
        self._next_copy_blocks = False
        # The writer's ``shape_changes`` when the state was too small.
        self._too_small_at_shape_changes: int | None = None
        # Each pair of events marks the start and the end of a stream's wait for a copy.
        self._stream_wait_events: deque[tuple[torch.Event, torch.Event]] = deque(maxlen=64)
        self._hooks: ExitStack | None = None
        self._owner_pid = os.getpid()
        self.before_change = STOPWATCH.timed(CHECKPOINT, self._before_change)

    def find_steady_tensors(
        self, parts: dict[str, Any], shape_changes: int
    ) -> list[torch.Tensor] | None:
        """Return the tensors that a thread may copy, or None if this snapshot must block.

        Only an optimizer's update changes them. ``shape_changes`` counts how often the state's
        layout has changed. Call it after ``wait_for_copy``.
        """
        # Block if the user has turned background copies off, if one has had a problem, or if the
        # state was too small and still has the same layout.
        if (
            self._threshold_bytes is None
            or self.problem
            or self._too_small_at_shape_changes == shape_changes
        ):
            return None
        steady = self._framework.steady(parts)
        if not self.is_large and steady:
            self.is_large = sum(tensor.nbytes for tensor in steady) >= self._threshold_bytes
        self._too_small_at_shape_changes = None if self.is_large else shape_changes
        # After a background copy has run out of memory, one copy blocks.
        must_block = self._next_copy_blocks
        self._next_copy_blocks = False
        return steady if self.is_large and self._is_worthwhile and not must_block else None

    def start(
        self, draft: SnapshotDraft, steady: list[torch.Tensor], commit: Callable[[], None]
    ) -> bool:
        """Start copying ``draft`` in the background, and call ``commit`` when that is done.

        Return False if the snapshot must block after all.
        """
        steady_indices = find_steady_arrays(draft, steady)
        if not steady_indices:
            return False
        # The framework's hooks call this object before each change of the steady tensors. Without
        # them, nothing would make the update wait for the copy.
        self._hooks = self._hooks or self._framework.announce(self)
        if self._hooks is None:
            return False
        try:
            self._thread = self._thread or CopyThread()
            with sys.modules["torch"].no_grad():
                guard = MutationGuard(draft, steady_indices)
        except (RuntimeError, ValueError):
            # Out of memory or threads. A broken device or tensor fails in the blocking copy too.
            return False
        self.async_copy = AsyncCopy(draft, guard, commit, self._thread)
        return True

    def wait_for_copy(self) -> AsyncCopy | None:
        """Wait for the running copy, note its problems, and return it. None if none runs."""
        async_copy = self.async_copy
        if async_copy is None or os.getpid() != self._owner_pid:
            return None
        async_copy.join()
        self.async_copy = None
        step = async_copy.draft.header.step
        if async_copy.changed_path:
            self.problem = CHANGED.format(path=_shorten_path(async_copy.changed_path), step=step)
        elif isinstance(async_copy.error, OSError):
            # Shared memory is full. Only the code for a blocking copy handles that.
            self._next_copy_blocks = True
        elif async_copy.error:
            self.problem = FAILED.format(step=step, error=repr(async_copy.error))
        # A copy from a device makes the update's stream wait, not the host. ``holds`` has the
        # events around each such wait.
        if async_copy.download:
            self._stream_wait_events.extend(async_copy.download.holds.values())
        # Add up how long streams have waited for copies. A later call counts unfinished waits.
        while self._stream_wait_events:
            start_event, end_event = self._stream_wait_events[0]
            if not end_event.query():
                break
            self._stream_wait_events.popleft()
            async_copy.stall_s += start_event.elapsed_time(end_event) / 1000  # from milliseconds
        return async_copy

    def close(self) -> None:
        """Remove the hooks, and end the thread. A copy that still runs gets little time."""
        if self._thread and os.getpid() == self._owner_pid:
            self._thread.stop()
            if self.async_copy:
                self.async_copy.abandon(PATIENCE_S)
            # Do not wait for a thread whose device may be stuck in a collective.
            if self.async_copy is None or self.async_copy.has_ended:
                self._thread.join()
        if self._hooks:
            self._hooks.close()
        self.async_copy = None
        self._thread = None
        self._hooks = None

    # -- the gate. Any thread may call it, and a fork has no copy to wait for

    def _before_change(self) -> None:
        """Make a change of the tensors on the current stream wait for the running copy."""
        async_copy = self.async_copy
        if async_copy and os.getpid() == self._owner_pid:
            async_copy.wait()

    def before_use(self, start: int, end: int) -> None:
        """Wait for the running copy if it reads any of the addresses from ``start`` to ``end``."""
        async_copy = self.async_copy
        if async_copy and os.getpid() == self._owner_pid and async_copy.may_read_memory(start, end):
            async_copy.join()

    def before_capture(self) -> None:
        """Wait for the running copy: while a CUDA graph is captured, no thread may use the GPU."""
        async_copy = self.async_copy
        if async_copy and os.getpid() == self._owner_pid:
            async_copy.join()


def _shorten_path(path: str) -> str:
    """Return an array's path in a snapshot as the script knows it, such as "model/0.weight"."""
    return path.removeprefix("shared/").removeprefix("own/parts/").partition("/pieces/")[0]
