"""Copies a snapshot in a thread while the next step runs, and makes changes wait for that copy.

    training:  take a reading, | forward, backward   | ``wait``, update
               clone the rest  |                     |
    thread:                    | reserve, copy,      | hash, compare, COMPLETE
                               | read again, release |

The thread copies the steady tensors: see ``mutation_guard``. To "release" the update is to let the
optimizer change them again. On a device, that happens once the download is queued, and only the
update's stream waits for it. The slot becomes COMPLETE only if the versions have not moved, and the
copy and both readings agree.

The first copies are on probation: all values are summed in ``run.step``, and again before the next
update. That finds a script that regularly changes them in between, however fast the copy was. Once
we have seen a change, all copies "block": they run inside ``run.step``.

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
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from keepstep.common.stopwatch import CHECKPOINT, STOPWATCH
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.rank_config import background_bytes
from keepstep.protocol.reasons import COPIES_BLOCK
from keepstep.snapshot.writing.device_to_host import SideStreamCopy
from keepstep.snapshot.writing.mutation_guard import MutationGuard, OptimizerTensors, SteadySplit
from keepstep.snapshot.writing.slot_file import SnapshotDraft

if TYPE_CHECKING:
    import torch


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


PROBATION_UPDATES = 2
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
    """Copies a stage's snapshots in a thread during the next step. A "flight" is one such copy.

    It is also their ``CopyGate``: the framework calls it before it changes or uses the tensors. The
    first flights are "on probation": we check that the script changes nothing before the update.

    ``is_large``: the state is worth a copy in the background. ``problem`` says why copies block
    anyway.
    """

    def __init__(self, framework: FrameworkAdapter) -> None:
        self._framework = framework
        self._threshold_bytes = background_bytes()
        self.is_large = False
        self.problem: str | None = None
        self.async_copy: AsyncCopy | None = None
        self._thread: CopyThread | None = None
        self._probation_updates_left = PROBATION_UPDATES
        self._copy_on_probation: tuple[int, MutationGuard] | None = None  # (step, guard)
        self._split: SteadySplit | None = None  # which arrays the newest flight left to the thread
        self._next_copy_blocks = False
        # The writer's ``shape_changes`` when the state was too small.
        self._too_small_at_shape_changes: int | None = None
        self._devices: set[torch.device] = set()
        # These streams have changed the tensors since the last flight.
        self._updating_streams: set[torch.Stream] = set()
        # Each pair of events marks the start and the end of a stream's wait for a copy.
        self._stream_wait_events: deque[tuple[torch.Event, torch.Event]] = deque(maxlen=64)
        self._hooks: ExitStack | None = None
        self._owner_pid = os.getpid()
        self._lock = threading.RLock()  # reentrant, because a signal handler may use ``.data``
        self.before_change = STOPWATCH.timed(CHECKPOINT, self._before_change)

    def find_steady_tensors(
        self, parts: dict[str, Any], shape_changes: int
    ) -> OptimizerTensors | None:
        """Return the tensors that a thread may copy, or None if this snapshot must block.

        Only an optimizer's update changes them. ``shape_changes`` counts how often the state's
        layout has changed. Call it after ``wait_for_copy``.
        """
        # If no update has followed the previous copy, its check is still open.
        self._check_probation(before_update=False)
        # Block if the user has turned background copies off, if one has had a problem, or if the
        # state was too small and still has the same layout.
        if (
            self._threshold_bytes is None
            or self.problem
            or self._too_small_at_shape_changes == shape_changes
        ):
            return None
        optimizer_tensors = self._framework.steady(parts)
        if not self.is_large and optimizer_tensors is not None:
            self.is_large = (
                sum(tensor.nbytes for tensor in optimizer_tensors.tensors) >= self._threshold_bytes
            )
        self._too_small_at_shape_changes = None if self.is_large else shape_changes
        # After a background copy has run out of memory, one copy blocks.
        must_block = self._next_copy_blocks
        self._next_copy_blocks = False
        return optimizer_tensors if self.is_large and not must_block else None

    def start(
        self, draft: SnapshotDraft, optimizer_tensors: OptimizerTensors, commit: Callable[[], None]
    ) -> bool:
        """Start copying ``draft`` in the background, and call ``commit`` when that is done.

        Return False if the snapshot must block after all.
        """
        # Sort the arrays into steady ones and the rest. Reuse the last result if it still fits.
        if not (self._split and self._split.fits(draft.arrays, draft.specs, optimizer_tensors)):
            self._split = SteadySplit(draft.arrays, draft.specs, optimizer_tensors)
        # Too much of the state would have to be copied at once anyway.
        if not self._split.is_mostly_steady:
            return False
        # The framework's hooks call this object before each change of the steady tensors. Without
        # them, nothing would make the update wait for the copy.
        self._hooks = self._hooks or self._framework.announce(self)
        if self._hooks is None:
            return False
        self._sync_streams_with_updates(draft.devices)
        # A pinned snapshot gets the full check too, because it becomes a checkpoint, which outlives
        # the job.
        checks_all_values = self._probation_updates_left > 0 or draft.header.pinned
        try:
            self._thread = self._thread or CopyThread()
            with sys.modules["torch"].no_grad():
                # The guard reads the tensors now, to notice if they change during the copy.
                guard = MutationGuard(
                    self._split, draft.arrays, optimizer_tensors, checks_all_values
                )
                self.async_copy = AsyncCopy(draft, guard, commit, self._thread)
        except RuntimeError:
            # Out of memory or threads. A broken device fails in the blocking copy too.
            return False
        self._copy_on_probation = (
            (draft.header.step, guard) if self._probation_updates_left else None
        )
        return True

    def _sync_streams_with_updates(self, devices: set[torch.device]) -> None:
        """Make the current streams wait for all updates so far."""
        accelerator = sys.modules["torch"].accelerator
        for device in devices - self._devices:
            accelerator.synchronize(device)  # we don't know yet on which streams the script updates
        self._devices = self._devices | devices
        streams = self._updating_streams
        self._updating_streams = set()
        for stream in streams:
            current = accelerator.current_stream(stream.device)
            if stream != current:
                current.wait_stream(stream)

    def wait_for_copy(self) -> AsyncCopy | None:
        """Wait for the running copy, note its problems, and return it. None if none runs."""
        async_copy = self.async_copy
        if async_copy is None or os.getpid() != self._owner_pid:
            return None
        async_copy.join()
        self.async_copy = None
        step = async_copy.draft.header.step
        if async_copy.changed_path:
            self._note_unexpected_change(async_copy.changed_path, step)
        elif isinstance(async_copy.error, OSError):
            # Shared memory is full. Only the code for a blocking copy handles that.
            self._next_copy_blocks = True
        elif async_copy.error:
            self.problem = self.problem or FAILED.format(step=step, error=repr(async_copy.error))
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
        self._copy_on_probation = None

    # -- the gate. Any thread may call it, and a fork has no copy to wait for

    def _before_change(self) -> None:
        """Make a change of the tensors wait for the running copy, and note its streams."""
        if self._hooks is None or os.getpid() != self._owner_pid:
            return
        # The next background copy must wait for the streams that change the tensors now. After a
        # problem, we no longer copy in the background.
        if not self.problem:
            self._updating_streams.update(self._current_streams())
        async_copy = self.async_copy
        if async_copy:
            async_copy.wait()
        self._check_probation(before_update=True)

    def before_use(self, start: int, end: int) -> None:
        """Wait for the running copy if it reads any of the addresses from ``start`` to ``end``."""
        async_copy = self.async_copy
        if async_copy and os.getpid() == self._owner_pid and async_copy.may_read_memory(start, end):
            async_copy.join()

    def before_capture(self) -> None:
        """Prepare for the capture of a CUDA graph, during which no other thread may use the device.

        Wait for the copy thread, and finish any probation check, which reads the tensors too.
        """
        if os.getpid() == self._owner_pid:
            async_copy = self.async_copy
            if async_copy:
                async_copy.join()
            self._check_probation(before_update=False)

    def _check_probation(self, before_update: bool) -> None:
        """Compare the tensors on probation with what they were in ``run.step``.

        Only a check ``before_update`` counts toward the end of the probation.
        """
        with self._lock:
            on_probation = self._copy_on_probation
            self._copy_on_probation = None
            if on_probation is None:
                return
            if self.async_copy:
                self.async_copy.join()
            step, guard = on_probation
            # If the check fails for lack of memory or threads, it does not count.
            with suppress(RuntimeError):
                changed_path = guard.find_any_change(self._current_streams())
                if changed_path:
                    self._note_unexpected_change(changed_path, step)
                if before_update:
                    self._probation_updates_left -= 1

    def _current_streams(self) -> list[torch.Stream]:
        return list(map(sys.modules["torch"].accelerator.current_stream, self._devices))

    def _note_unexpected_change(self, path: str, step: int) -> None:
        """Make all later copies block, because the script has changed the array at ``path``."""
        name = path.removeprefix("shared/").removeprefix("own/parts/").partition("/pieces/")[0]
        self.problem = self.problem or CHANGED.format(path=name, step=step)
