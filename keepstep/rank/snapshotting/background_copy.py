"""Decides whether a snapshot is copied during the next step, and makes changes wait for that copy.

The first copies are on probation: all values are summed in ``run.step``, and again before the next
update. That finds a script that regularly changes them in between, however fast the copy was. Once
we have seen a change, all copies block.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from keepstep.common.stopwatch import CHECKPOINT, STOPWATCH
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.rank_config import background_bytes
from keepstep.reasons import COPIES_BLOCK
from keepstep.snapshot.async_copy.copy_thread import AsyncCopy, CopyThread
from keepstep.snapshot.async_copy.mutation_guard import MutationGuard, OptimizerTensors, SteadySplit
from keepstep.snapshot.writing.draft import SnapshotDraft

PROBATION = 2  # updates
PATIENCE_S = 1.0  # for a device, after the script has failed
CHANGED = (
    "Your script changed {path} after run.step of step {step}, "
    f"outside of an optimizer's step. No wrong snapshot was kept. {COPIES_BLOCK}. "
    "To avoid that, make such changes between optimizer.step and run.step"
)
FAILED = (
    "The snapshot of step {step} could not be copied in the background ({error}). " + COPIES_BLOCK
)


class BackgroundCopier:
    """Copies a stage's snapshots in a thread, and is their ``CopyGate``. A flight is one such copy.

    ``is_large``: its state is worth a copy in the background. ``problem`` says why copies block
    anyway.
    """

    def __init__(self, framework: FrameworkAdapter) -> None:
        self._framework = framework
        self._threshold = background_bytes()
        self.is_large = False
        self.problem: str | None = None
        self.flight: AsyncCopy | None = None
        self.is_typical = False  # the newest flight costs what later ones will
        self._thread: CopyThread | None = None
        self._probation = PROBATION
        self._on_probation: tuple[int, MutationGuard] | None = None  # with its step
        self._split: SteadySplit | None = None  # of the newest flight
        self._blocks_once = False
        # The writer's ``shape_changes`` when the state was too small.
        self._sized_for: int | None = None
        self._devices: set[Any] = set()
        self._streams: set[Any] = set()  # that have changed the tensors since the last flight
        self._holds: deque[tuple[Any, Any]] = deque(maxlen=64)  # events around the waits of streams
        self._hooks: ExitStack | None = None
        self._process = os.getpid()
        self._lock = threading.RLock()  # reentrant, because a signal handler may use ``.data``
        self.before_change = STOPWATCH.timed(CHECKPOINT, self._before_change)

    def steady(self, parts: dict[str, Any], shape_changes: int) -> OptimizerTensors | None:
        """Return the tensors that a thread may copy; None if this snapshot must block.

        Call it after ``wait_for_copy``.
        """
        if os.getpid() != self._process:  # a fork has neither the thread nor the gate
            return None
        self._examine(counts=False)
        if self._threshold is None or self.problem or self._sized_for == shape_changes:
            return None
        owned = self._framework.steady(parts)
        if not self.is_large and owned is not None:
            self.is_large = sum(tensor.nbytes for tensor in owned.tensors) >= self._threshold
        self._sized_for = None if self.is_large else shape_changes
        blocks = self._blocks_once
        self._blocks_once = False
        return owned if self.is_large and not blocks else None

    def start(
        self, draft: SnapshotDraft, owned: OptimizerTensors, commit: Callable[[], None]
    ) -> bool:
        """Start a flight. Return False if the snapshot must block after all."""
        if not (self._split and self._split.fits(draft.arrays, draft.specs, owned)):
            self._split = SteadySplit(draft.arrays, draft.specs, owned)
        if not self._split.is_most:
            return False
        self._hooks = self._hooks or self._framework.announce(self)
        if self._hooks is None:
            return False
        self._follow_updates(draft.devices)
        whole = self._probation > 0 or draft.header.pinned  # a checkpoint outlives the job
        try:
            self._thread = self._thread or CopyThread()
            with sys.modules["torch"].no_grad():
                steady = MutationGuard(self._split, draft.arrays, owned, whole)
                self.flight = AsyncCopy(draft, steady, commit, self._thread)
        except RuntimeError:
            # Out of memory or threads. A broken device fails in the blocking copy too.
            return False
        self.is_typical = not whole
        self._on_probation = (draft.header.step, steady) if self._probation else None
        return True

    def _follow_updates(self, devices: set[Any]) -> None:
        """Make the current streams wait for all updates so far."""
        accelerator = sys.modules["torch"].accelerator
        for device in devices - self._devices:
            accelerator.synchronize(device)  # we don't know yet on which streams the script updates
        self._devices = self._devices | devices
        streams = self._streams
        self._streams = set()
        for stream in streams:
            current = accelerator.current_stream(stream.device)
            if stream != current:
                current.wait_stream(stream)

    def wait_for_copy(self) -> AsyncCopy | None:
        """Wait for the flight to end, and return it if there is one."""
        flight = self.flight
        if flight is None or os.getpid() != self._process:
            return None
        flight.join()
        self.flight = None
        step = flight.draft.header.step
        if flight.changed:
            self._changed(flight.changed, step)
        elif isinstance(flight.error, OSError):  # a blocking copy knows what to do without memory
            self._blocks_once = True
        elif flight.error:
            self.problem = self.problem or FAILED.format(step=step, error=repr(flight.error))
        if flight.download:
            self._holds.extend(flight.download.holds.values())
        while self._holds and self._holds[0][1].query():
            begun, ended = self._holds.popleft()
            flight.stall_s += begun.elapsed_time(ended) / 1000
        return flight

    def close(self) -> None:
        """Remove the hooks, and end the thread. A copy that still runs gets little time."""
        if self._thread and os.getpid() == self._process:
            self._thread.stop()
            if self.flight:
                self.flight.abandon(PATIENCE_S)
            if self.flight is None or self.flight.has_ended:
                self._thread.join()
        if self._hooks:
            self._hooks.close()
        self.flight = None
        self._thread = None
        self._hooks = None
        self._on_probation = None

    # -- the gate. Any thread may call it, and a fork has no copy to wait for

    def _before_change(self) -> None:
        if self._hooks is None or os.getpid() != self._process:
            return
        if not self.problem:
            self._streams.update(self._current_streams())
        flight = self.flight
        if flight:
            flight.wait()
        self._examine(counts=True)

    def before_use(self, start: int, end: int) -> None:
        flight = self.flight
        if flight and os.getpid() == self._process and flight.reads(start, end):
            flight.join()

    def before_capture(self) -> None:
        if os.getpid() == self._process:
            flight = self.flight
            if flight:
                flight.join()
            self._examine(counts=False)

    def _examine(self, counts: bool) -> None:
        """Compare the tensors on probation with what they were in ``run.step``.

        ``counts``: an update follows.
        """
        with self._lock:
            examined = self._on_probation
            self._on_probation = None
            if examined is None:
                return
            if self.flight:
                self.flight.join()
            step, guard = examined
            with suppress(RuntimeError):  # then the probation goes on
                path = guard.change(self._current_streams())
                if path:
                    self._changed(path, step)
                if counts:
                    self._probation -= 1

    def _current_streams(self) -> list[Any]:
        return list(map(sys.modules["torch"].accelerator.current_stream, self._devices))

    def _changed(self, path: str, step: int) -> None:
        name = path.removeprefix("shared/").removeprefix("own/parts/").partition("/pieces/")[0]
        self.problem = self.problem or CHANGED.format(path=name, step=step)
