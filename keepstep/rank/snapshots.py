"""Decides when a stage takes a snapshot, and takes it. Little memory costs snapshots. Too little for one ends the rank."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Any

from keepstep.frameworks.registry import Adapter
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.report import RankPhase
from keepstep.rank.agreement import LAG_STEPS, Agreement
from keepstep.rank.reporter import Reporter
from keepstep.rank.stopwatch import CHECKPOINT, STOPWATCH
from keepstep.reasons import EventReason
from keepstep.snapshot.admission import NoRoomForSnapshots, no_room, shortage_warning
from keepstep.snapshot.interval import SnapshotInterval, decides_at
from keepstep.snapshot.slot_rule import is_behind
from keepstep.snapshot.slots import SLOTS
from keepstep.snapshot.writer import SnapshotWriter, Written
from keepstep.stages.sequence import Stages
from keepstep.stages.stage import Stage


class Snapshots:
    """The snapshots of one stage. ``writer`` is None outside a job, and before ``run.restore``."""

    def __init__(
        self, environment: RankConfig, framework: Adapter, stages: Stages, stage: Stage, agreement: Agreement, reporter: Reporter
    ) -> None:
        self._environment, self._framework, self._stages, self._stage = environment, framework, stages, stage
        self._agreement, self._reporter = agreement, reporter
        self.writer: SnapshotWriter | None = None
        self.interval = SnapshotInterval(environment.snapshot_every, agreed=agreement.common)
        self.newest_step = self.regular_step = 0  # the job's steps of this stage's newest snapshot, and of its loop's newest
        self.overdue = False  # a snapshot was due while ranks were out of step
        self._pin_overdue = False
        self._undecided_step: int | None = None  # step whose interval decision has not arrived yet
        self._shape_changes = 0  # writer.shape_changes when the structure was last compared
        self._slots = SLOTS  # number that fit into memory, as last reported

    def agree_on_interval(self) -> None:
        """Call it after each step."""
        if self.interval.auto and self.writer is not None:
            step = self._stage.job_steps
            if decides_at(step):
                self._agreement.post_interval(step, self.interval.decide())
            if step > LAG_STEPS and decides_at(step - LAG_STEPS):
                self._undecided_step = step - LAG_STEPS
            if self._undecided_step is not None and (every := self._agreement.interval(self._undecided_step)):
                self.interval.every, self._undecided_step = every, None

    def take_if_due(self) -> None:
        """Call it after each step. Raises NoRoomForSnapshots."""
        if self.writer is None:
            return
        stage, board, every = self._stage, self._reporter.board, self._environment.every_steps
        assert board is not None
        step = stage.job_steps
        pin = (every is not None and step % every == 0) or board.checkpoint_request == step
        self.overdue = self.overdue or self.interval.due(step)
        pin, self._pin_overdue = pin or self._pin_overdue, pin and stage.epoch_ends.is_now
        if stage.epoch_ends.is_now:
            self.overdue |= self._agreement.stop_at == step
            return
        verdict, stops = self.writer.verdict(), self._agreement.stop_at == step
        due = self.overdue or (verdict is not None and is_behind(verdict, step, self.interval.every))
        # Ranks that do not wait for each other may be steps apart, and no step would be complete on all. Then only pinned snapshots help.
        due = due and not self._framework.ranks_may_drift(stage.parts) and not stage.feeds.may_clear_up()
        if pin or stops or due:
            self.overdue = False
            is_staged = self._is_staged()
            try:
                self._take(pin or (stops and verdict is not None), is_regular=True, is_last=stops)
            except NoRoomForSnapshots as error:
                if self._environment.unprotected:
                    self._give_up(error)
                    return
                self.overdue = True
                if not is_staged:
                    raise

    def _is_staged(self) -> bool:
        """Whether the restored checkpoint still takes memory. The agent frees that soon after the first step."""
        restore, shm = self._environment.restore, self._environment.shm
        return bool(shm and restore and restore.staged and (shm / restore.staged).exists())

    def take(self, pin: bool, is_regular: bool = True) -> None:
        """Take a snapshot after the last step before a pause or the end. Without room, only warn: an error would save nothing.

        ``pin``: keep it for a checkpoint. ``is_regular``: no other code has run since the step."""
        try:
            self._take(pin, is_regular, is_last=True)
        except NoRoomForSnapshots as error:
            self._give_up(error)

    def _give_up(self, error: NoRoomForSnapshots) -> None:
        assert self.writer is not None
        self.writer.limit = 0
        text = f"{str(error).splitlines()[0]} Until the next restart, the job continues without snapshots and checkpoints"
        self._reporter.warn(EventReason.SNAPSHOTS_DEGRADED, "0", text)

    def _take(self, pin: bool, is_regular: bool, is_last: bool) -> None:
        assert self.writer is not None
        if not self.writer.takes(self._stage.job_steps, pin, is_last):
            return
        if queue := self._reporter.queue:  # the device still trains, so this wait counts as training time
            begun = time.perf_counter()
            queue.drain()
            self.interval.observe_backlog(time.perf_counter() - begun)
            self._reporter.settle_metrics()  # a restart from this snapshot never reports these steps again
        self._save(pin, is_regular)

    @partial(STOPWATCH.timed, CHECKPOINT)
    def _save(self, pin: bool, is_regular: bool) -> None:
        stage, writer, shm, metrics = self._stage, self.writer, self._environment.shm, self._reporter.metrics
        assert writer is not None
        assert shm is not None
        begun = time.perf_counter()
        shared, own = stage.capture()
        own.nonfinite_since = metrics.nonfinite_since if metrics else 0
        written = self._write(writer, shm, self._stages.pack(shared, own, stage.steps), pin)
        if writer.shape_changes != self._shape_changes:
            self._shape_changes = writer.shape_changes
            stage.warn_if_structure_changed()
        if writer.limit < self._slots:
            slots = self._slots = writer.limit
            self._reporter.warn(EventReason.SNAPSHOTS_DEGRADED, str(slots), shortage_warning(slots, writer.size, shm))
        if written is not None:
            self.newest_step = stage.job_steps
            self.regular_step = stage.job_steps if is_regular else self.regular_step
            if not written.cold:
                self.interval.observe_stall(time.perf_counter() - begun)
        if stage.watch and self._reporter.current_phase is RankPhase.STEP:  # otherwise the script has left its loop
            stage.watch.look_if_due(stage.steps, stage.parts, (shared, own))

    def _write(self, writer: SnapshotWriter, shm: Path, state: tuple[Any, Any], pin: bool) -> Written | None:
        """Raises NoRoomForSnapshots."""
        failure = None
        try:
            written = writer.write(self._stage.job_steps, *state, pin)
            if writer.limit > 0:
                return written
        except OSError as error:
            failure = error
        refusal = no_room(shm, writer.size, self._environment.place.local_world_size, failure)
        writer.readmit()
        raise refusal
