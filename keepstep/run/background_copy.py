"""Decides whether a snapshot is copied during the next step, and makes changes wait for that copy.

The first copies are on probation: all values are summed in ``run.step``, and again before the next
update. That finds a script that regularly changes them in between, however fast the copy was. Once
we have seen a change, all copies block.

"Steady" tensors are those that only an optimizer's update should change, so a thread can copy them
until that update. All other arrays are cloned at once. A copy that "blocks" runs inside
``run.step``. A fork, such as a data loader worker, has no copy thread, so methods check
``_owner_pid``.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any

from keepstep.common.stopwatch import CHECKPOINT, STOPWATCH
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.rank_config import background_bytes
from keepstep.protocol.reasons import COPIES_BLOCK
from keepstep.snapshot.async_copy.copy_thread import AsyncCopy, CopyThread
from keepstep.snapshot.async_copy.mutation_guard import MutationGuard, OptimizerTensors, SteadySplit
from keepstep.snapshot.writing.draft import SnapshotDraft

if TYPE_CHECKING:
    import torch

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
