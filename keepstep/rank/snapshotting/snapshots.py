"""Decides when a stage takes a snapshot, and takes it.

With little shared memory, a rank takes fewer snapshots. With too little for one, it ends.

Each snapshot walks the state again. A cached list of tensors would miss hooks of ``state_dict``,
and keep memory alive that the script has freed.

- A "slot" is the place for one snapshot in shared memory. A rank has up to three.
  ``writer.slot_limit`` says how many fit, and is 0 once snapshots are off. ``writer.newest`` is the
  step of the newest complete snapshot.
- A "flight" is a copy that runs in the background during the next step.
- The agents protect the state in "rounds". Their "verdict", ``writer.read_round_verdict()``,
  names the newest step that is safe on all ranks. It is None without rounds.
- A restart may go back on purpose and repeat steps, to verify the resume against a "sketch":
  samples of the state before and after a step.
- A "replica" is this rank's copy of the state that should be equal on all ranks.
"""

from __future__ import annotations

import contextlib
import gc
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from keepstep.common.network.agreement import LAG_STEPS, RankAgreement
from keepstep.common.protection_reports import publish_protection
from keepstep.common.stopwatch import CHECKPOINT, STOPWATCH
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.protocol.rank_config import RankConfig
from keepstep.rank.reporting.metrics import MetricPublisher
from keepstep.rank.reporting.reporter import RankReporter
from keepstep.rank.snapshotting.background_copy import BackgroundCopier
from keepstep.rank.snapshotting.replica_digests import ReplicaDigester
from keepstep.rank.snapshotting.verifier import ResumeVerifier
from keepstep.rank.stages.sequence import StageSequence
from keepstep.rank.stages.stage import TrainingStage
from keepstep.reasons import EventReason
from keepstep.snapshot.async_copy.mutation_guard import OptimizerTensors
from keepstep.snapshot.formats.slots import SLOTS
from keepstep.snapshot.transfer.device_to_host import has_pinned_tensor
from keepstep.snapshot.writing.admission import (
    NoRoomForSnapshots,
    no_capacity_error,
    shortage_warning,
)
from keepstep.snapshot.writing.draft import SnapshotDraft
from keepstep.snapshot.writing.interval import SnapshotInterval, is_decision_step
from keepstep.snapshot.writing.slot_rule import is_behind
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.rank_local import RankLocalState
from keepstep.state.tree import StateError, flatten_tree

PIN_LEAD = 2  # steps before a checkpoint at which we begin to create its slot
INTERVAL = "interval"  # name of the attached state
NO_SLOT = (
    "Step {step} is not saved, because all snapshot slots are in use. "
    "The newest snapshot has step {newest}. Enlarge shared memory"
)


@contextlib.contextmanager
def _without_gc() -> Iterator[None]:
    """Pause the garbage collector.

    A large state's tree has thousands of short-lived containers.
    They would soon trigger a full collection, which takes far longer.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


NO_ROOM = ProtectionReport(
    ProtectionLevel.NONE, "No snapshot fits into the node's shared memory", "Enlarge shared memory"
)


class StageSnapshotter:
    """Decides when one stage (a training) takes a snapshot into shared memory, and takes it.

    A pinned snapshot is kept until it is stored as a checkpoint. A regular one is taken in
    ``run.step``, before other code can change the state. ``writer`` is None outside a job, and
    before ``run.restore``.
    """

    def __init__(
        self,
        config: RankConfig,
        framework: FrameworkAdapter,
        stages: StageSequence,
        stage: TrainingStage,
        agreement: RankAgreement,
        reporter: RankReporter,
    ) -> None:
        self._config = config
        self._framework = framework
        self._stages = stages
        self._stage = stage
        self._agreement = agreement
        self._reporter = reporter
        self.writer: SnapshotWriter | None = None
        self.interval = SnapshotInterval(
            config.snapshot_every, agreed=agreement.is_shared_by_all_ranks
        )
        # The job's step of this stage's newest snapshot, and of its newest regular one.
        self.newest_step = 0
        self.regular_step = 0
        self.overdue = False  # a snapshot is due, but could not be taken yet
        self.is_optional = False  # training goes on if not even the first one fits
        self.steps_down_on_error = False  # a trainer steps down if its state cannot be saved
        self._pin_overdue = False
        self._undecided_step: int | None = None  # step whose interval decision has not arrived yet
        self._shape_changes = 0  # writer.shape_changes when the structure was last compared
        self._reported_slot_limit = SLOTS  # how many fit into memory
        self.background = BackgroundCopier(framework)
        self.verifier = ResumeVerifier(config, framework, stage, reporter.status_page)
        self._replica_digester = ReplicaDigester(config, framework, stage)
        self._background_start_s = 0.0  # how long it took to start the newest copy
        # This is set only if the restart has kept the interval.
        self._first_step_after_resume: int | None = None

    def open_writer(self) -> None:
        """Create ``writer``, which discards the snapshots after the stage's current step."""
        config = self._config
        step = self._stage.job_steps
        assert config.shm is not None
        self.writer = SnapshotWriter(config.shm, config.position, step)

    def resume(self, restored: RankLocalState) -> None:
        """Go on with the snapshot interval and the replica settings from before the restart.

        Rank 0 confirms the interval after the first step, because ranks may have saved different
        ones.
        """
        self._replica_digester.resume(restored)
        saved_interval = restored.attached.get(INTERVAL)
        if self.interval.auto and saved_interval:
            self.interval.every = saved_interval
            self._first_step_after_resume = self._stage.job_steps + 1
            # Take the first snapshot at once. After a restore from storage or a resize, other
            # nodes protect none of this rank's state yet.
            self.overdue = True

    def agree_on_interval(self) -> None:
        """Keep an automatic interval the same on all ranks. Call it after each step.

        Rank 0 publishes a decision at certain steps. All ranks read it LAG_STEPS later, and ask
        again after each step until it has arrived.
        """
        if not self.interval.auto or self.writer is None:
            return
        step = self._stage.job_steps
        if is_decision_step(step) or step == self._first_step_after_resume:
            self._agreement.post_interval(step, self.interval.decide())
        lagged_step = step - LAG_STEPS
        if lagged_step > 0 and (
            is_decision_step(lagged_step) or lagged_step == self._first_step_after_resume
        ):
            self._undecided_step = lagged_step
        if self._undecided_step is not None:
            every = self._agreement.interval(self._undecided_step)
            if every:
                self.interval.every = every
                self._undecided_step = None

    def take_if_due(self) -> None:
        """Take a snapshot if one is due. Call it after each step. Raises NoRoomForSnapshots.

        A step gets a snapshot for a checkpoint (then it is pinned), because the ranks stop after
        it, or because the interval says so. A snapshot that has to wait stays due, in
        ``overdue`` or ``_pin_overdue``.
        """
        if self.writer is None:
            return
        stage = self._stage
        status_page = self._reporter.status_page
        checkpoint_every = self._config.every_steps
        assert status_page is not None
        self._replica_digester.step_finished()
        step = stage.job_steps
        async_copy = self.background.async_copy
        # Finish a pinned copy now: the coordinator gives up on a pin that is two steps late.
        if async_copy and (async_copy.has_ended or async_copy.draft.header.pinned):
            self.wait_for_copy()
        if not self.background.async_copy:
            # A large state gets its third slot only around a checkpoint, so announce one that is
            # near. ``-step % n`` is the number of steps until the next multiple of n.
            is_checkpoint_near = (
                checkpoint_every is not None and -step % checkpoint_every <= PIN_LEAD
            )
            self.writer.manage_third_slot(
                is_checkpoint_near or status_page.checkpoint_request >= step
            )
        is_periodic_checkpoint = checkpoint_every is not None and step % checkpoint_every == 0
        pin = is_periodic_checkpoint or status_page.checkpoint_request == step or self._pin_overdue
        self.overdue = self.overdue or self.interval.due(step)
        self._pin_overdue = pin and stage.delays_snapshot
        # A restart from this step would not be exact, as at the end of an epoch. So leave the
        # snapshot to a later step.
        if stage.delays_snapshot:
            if self._agreement.stop_at == step:
                self.overdue = True
            return
        # None unless the agents protect this state in rounds.
        verdict = self.writer.read_round_verdict()
        is_stop_step = self._agreement.stop_at == step
        due = self.overdue
        # In rounds, ranks may skip snapshots. So one stays due until the safe step has caught up.
        if not due and verdict is not None:
            due = is_behind(verdict, step, self.interval.every)
        # Ranks that do not wait for each other may be steps apart, so no step would be complete on
        # all. They take only pinned snapshots and the last one.
        if due and self._framework.ranks_may_drift(stage.parts):
            due = False
        if pin or is_stop_step or due:
            # With rounds, pin the last snapshot too. A pinned one may take the safe step's slot if
            # no other slot is free.
            self._take_in_loop(pin or (is_stop_step and verdict is not None), is_last=is_stop_step)

    def _take_in_loop(self, pin: bool, is_last: bool) -> None:
        """Take a regular snapshot. Raises NoRoomForSnapshots, unless training may go on."""
        self.overdue = False
        # Ask before the snapshot, because the agent may free the restored checkpoint at any time.
        has_staged_checkpoint = self._has_staged_checkpoint()
        try:
            self._take_snapshot(pin, is_regular=True, is_last=is_last)
        except NoRoomForSnapshots as error:
            # Training goes on without snapshots in two cases:
            # - The job asks for no checkpoints.
            # - The script has not asked for snapshots, and has none so far.
            is_dispensable = self.is_optional and not self.newest_step
            if self._config.unprotected or is_dispensable:
                self._disable_snapshots(error)
                publish_protection(self._config, NO_ROOM)
                return
            self.overdue = True
            # If the restored checkpoint still takes memory, try again at the next step instead.
            if not has_staged_checkpoint:
                raise

    def check_saveable(self) -> None:
        """Raise what a snapshot would raise for a state that cannot be saved."""
        shared, rank_local = self._stage.capture()
        flatten_tree({"shared": shared, "own": rank_local.tree()})

    def _has_staged_checkpoint(self) -> bool:
        """Whether the restored checkpoint still takes memory.

        The agent frees that soon after the first step.
        """
        restore = self._config.restore
        shm = self._config.shm
        return bool(shm and restore and restore.staged and (shm / restore.staged).exists())

    def take(self, pin: bool, is_regular: bool = True, is_final: bool = False) -> None:
        """Take a snapshot after the last step before a pause or the end.

        If it does not fit, only warn: an error would save nothing.

        ``pin``: keep it for a checkpoint. ``is_regular``: no other code has run since the step.
        ``is_final``: no resume will repeat the step, so it must get a slot.
        """
        writer = self.writer
        step = self._stage.job_steps
        assert writer is not None
        self.wait_for_copy()
        try:
            self._take_snapshot(pin, is_regular, is_last=True)
            # Snapshots are on, but this step has found no free slot. For the final state, give up
            # another snapshot, and try again.
            if is_final and writer.slot_limit and writer.newest_step < step:
                writer.force_free_slot()
                self._take_snapshot(pin, is_regular, is_last=True)
        except NoRoomForSnapshots as error:
            self._disable_snapshots(error)
        if writer.slot_limit and writer.newest_step < step:
            self._reporter.warn(
                EventReason.SNAPSHOTS_DEGRADED,
                f"last {step}",
                NO_SLOT.format(step=step, newest=writer.newest_step),
            )

    def pin_newest(self) -> None:
        """Keep the newest snapshot for a checkpoint. Call ``wait_for_copy`` first."""
        assert self.writer is not None
        self.digest_last_step()
        self.writer.pin_newest()

    def digest_last_step(self) -> None:
        """Publish a replica digest for the last step, if its newest snapshot may lack one.

        The ranks' replicas can then be compared. Call ``wait_for_copy`` first.
        """
        is_saved = self.writer is not None and self.writer.newest_step == self._stage.job_steps
        if is_saved and self._stage.stepped:
            self._replica_digester.check_last_step()

    def _disable_snapshots(self, error: NoRoomForSnapshots) -> None:
        """Go on without snapshots, because none fits into memory, and warn the user."""
        assert self.writer is not None
        self.writer.slot_limit = 0
        text = (
            f"{str(error).splitlines()[0]} Until the next restart, "
            "the job continues without snapshots and checkpoints"
        )
        # Each key warns only once. For a lack of memory, the key is the number of slots that fit.
        self._reporter.warn(EventReason.SNAPSHOTS_DEGRADED, "0", text)

    def wait_for_copy(self) -> None:
        """Wait for the copy in the background, if there is one, and recreate removed slots.

        Only then is ``writer`` up to date.
        """
        async_copy = self.background.wait_for_copy()
        if async_copy:
            assert self.writer is not None
            step = async_copy.draft.header.step
            if self.writer.newest_step == step:  # the copy was committed
                self.newest_step = step
                self.regular_step = step
            elif async_copy.draft.header.pinned:
                # The copy for a checkpoint was dropped, so pin a later step. Scripts like to swap
                # weights for an evaluation just when a checkpoint is due.
                self._pin_overdue = True
            # Tell the automatic interval what the copy has cost. The backlog is the wait for a
            # device's queued work. The stall is how long training stood still. A "cold" copy had to
            # reserve memory first, so its time is not typical.
            if async_copy.download:
                self.interval.observe_backlog(async_copy.backlog_s)
            if self.background.is_typical and not async_copy.draft.cold:
                self.interval.observe_stall(self._background_start_s + async_copy.stall_s)
        self._warn_if_copies_block()

    def _warn_if_copies_block(self) -> None:
        if self.background.problem:
            self._reporter.warn(EventReason.SNAPSHOTS_DEGRADED, "blocking", self.background.problem)

    def _take_snapshot(self, pin: bool, is_regular: bool, is_last: bool) -> None:
        """Take a snapshot of the current step, in the background if possible, or skip it.

        ``pin``: keep it for a checkpoint. ``is_regular``: no other code has run since the step.
        ``is_last``: no step follows, so the copy must block. Raises NoRoomForSnapshots, StateError.
        """
        writer = self.writer
        assert writer is not None
        is_required = pin or is_last
        if (
            self.background.async_copy
            and not is_required
            and writer.read_round_verdict() is not None
        ):
            return  # the previous copy still runs, so its round has not even begun
        self.wait_for_copy()
        if not writer.accepts_snapshot(self._stage.job_steps, pin, is_last):
            return
        # With a trainer, a rank that cannot save its state abandons the stage, and all must follow.
        if self.steps_down_on_error and self._agreement.abandonment(self._stages.begun_count):
            # Another rank cannot save its state. If this one cannot either, raise our own error.
            self.check_saveable()
            # More snapshots would overwrite the last one that all ranks have.
            raise StateError("the log of another rank says why")
        # Begin a sketch, with which a restart from this snapshot can verify itself. A last snapshot
        # has no next step to record, so its sample only checks the weights for NaN.
        if is_last:
            self.verifier.sample_weights()
        else:
            self.verifier.snapshot_begins(writer.list_steps(), pin)
            # A sketch takes two samples: one now, and one after the next step.
            self.interval.observe_sketch(
                2 * self.verifier.sample_seconds if self._config.verifies else 0.0
            )
        started_at = time.perf_counter()
        # A thread can copy the "steady" tensors, which only an optimizer's update changes. Without
        # any, the copy blocks.
        optimizer_tensors = (
            None
            if is_last
            else self.background.find_steady_tensors(self._stage.parts, writer.shape_changes)
        )
        self._warn_if_copies_block()
        if optimizer_tensors and self._start_background_copy(pin, optimizer_tensors, started_at):
            return
        if self._reporter.device_queue:
            self._wait_for_device()
            # Publish the metrics that were still on the device, because a restart from this
            # snapshot never reports these steps again.
            self._reporter.settle_metrics()
        self.verifier.store_sketches()
        self._save_blocking(pin, is_regular, is_last)

    def _wait_for_device(self) -> float:
        """Wait until the device has finished its queued work, and return the seconds.

        The device still trains meanwhile, so they count as training time.
        """
        assert self._reporter.device_queue is not None
        started_at = time.perf_counter()
        self._reporter.device_queue.drain()
        waited_s = time.perf_counter() - started_at
        self.interval.observe_backlog(waited_s)
        return waited_s

    @partial(STOPWATCH.timed, CHECKPOINT)
    @_without_gc()
    def _start_background_copy(
        self, pin: bool, optimizer_tensors: OptimizerTensors, started_at: float
    ) -> bool:
        """Start a copy in the background. Return False if the snapshot must block.

        ``started_at`` is when the snapshot began, by ``perf_counter``. We move it forward by the
        waits that must not count as the snapshot's cost.
        """
        writer = self.writer
        metrics = self._reporter.metrics
        step = self._stage.job_steps
        assert writer is not None
        assert metrics is not None
        shared, rank_local = self._capture()
        # A draft has the snapshot's layout and its slot, but no data yet. It is None if no slot is
        # free. ``pack`` adds the states of the job's other stages.
        with self._require_capacity():
            draft = writer.draft(
                step, *self._stages.pack(shared, rank_local, self._stage.steps), pin, large=True
            )
        # The device may still write to a tensor in pinned host memory.
        if draft and self._reporter.device_queue and has_pinned_tensor(draft.arrays):
            started_at += self._wait_for_device()
        if draft is None:
            return False
        # If this snapshot needs it, publish a digest with which the ranks' replicas are compared.
        started_at += self._replica_digester.check_snapshot(shared, draft.header.pinned)
        commit = partial(
            _commit_background_copy,
            writer,
            draft,
            metrics,
            self.verifier,
            rank_local.nonfinite_since,
        )
        if not self.background.start(draft, optimizer_tensors, commit):
            return False
        self._background_start_s = time.perf_counter() - started_at
        self._warn_about_findings(shared, rank_local)
        return True

    @partial(STOPWATCH.timed, CHECKPOINT)
    @_without_gc()
    def _save_blocking(self, pin: bool, is_regular: bool, is_last: bool) -> None:
        """Copy the state into a slot now, and tell the automatic interval what that has cost."""
        stage = self._stage
        writer = self.writer
        started_at = time.perf_counter()
        assert writer is not None
        shared, rank_local = self._capture()
        # A draft has the snapshot's layout and its slot, but no data yet. It is None if no slot is
        # free. ``pack`` adds the states of the job's other stages.
        with self._require_capacity():
            draft = writer.draft(
                stage.job_steps,
                *self._stages.pack(shared, rank_local, stage.steps),
                pin,
                self.background.is_large,
            )
            if draft:
                may_be_stored = draft.header.pinned or is_last
                # Before a snapshot may become a checkpoint, publish a digest with which the
                # replicas are compared. That time does not count as the snapshot's cost.
                started_at += self._replica_digester.check_snapshot(
                    shared, may_be_stored, is_regular
                )
            written = draft and writer.copy(draft)
        if written is not None:
            self.newest_step = stage.job_steps
            if is_regular:
                self.regular_step = stage.job_steps
            # A "cold" copy had to reserve memory first, so its time is not typical.
            if not written.cold:
                self.interval.observe_stall(time.perf_counter() - started_at)
        self._warn_about_findings(shared, rank_local)

    def _capture(self) -> tuple[dict[str, Any], RankLocalState]:
        """Return the replicated and the rank-local state, with our own records attached."""
        shared, rank_local = self._stage.capture()
        metrics = self._reporter.metrics
        rank_local.nonfinite_since = metrics.nonfinite_since if metrics else 0
        self.verifier.mark_snapshot(rank_local)
        self._replica_digester.mark_snapshot(shared, rank_local)
        if self.interval.auto:
            rank_local.attached[INTERVAL] = self.interval.every
        return shared, rank_local

    def _warn_about_findings(self, shared: dict[str, Any], rank_local: RankLocalState) -> None:
        """Warn about what a snapshot has revealed: a new structure, few slots, or unsaved state."""
        stage = self._stage
        writer = self.writer
        shm = self._config.shm
        assert writer is not None
        assert shm is not None
        # The writer counts how often the state's layout has changed. After a change, the verifier
        # must choose its samples again, and a trial must measure the state's size again.
        if writer.shape_changes != self._shape_changes:
            self._shape_changes = writer.shape_changes
            stage.warn_if_structure_changed()
            self.verifier.forget_selections()
            if self._reporter.tracer:
                self._reporter.tracer.state_changed(
                    *self._stages.pack(shared, rank_local, stage.steps)
                )
        if writer.slot_limit < self._reported_slot_limit:
            self._reported_slot_limit = writer.slot_limit
            text = shortage_warning(self._reported_slot_limit, writer.size, shm)
            self._reporter.warn(
                EventReason.SNAPSHOTS_DEGRADED, str(self._reported_slot_limit), text
            )

    @contextlib.contextmanager
    def _require_capacity(self) -> Iterator[None]:
        """Raise NoRoomForSnapshots if the writer finds no memory."""
        writer = self.writer
        shm = self._config.shm
        failure = None
        assert writer is not None
        assert shm is not None
        try:
            yield
            if writer.slot_limit > 0:  # at least one slot fits
                return
        except OSError as error:
            failure = error
        refusal = no_capacity_error(
            shm, writer.size, self._config.position.local_world_size, failure
        )
        # Reset the writer's limit, so that the next snapshot looks for free memory again.
        writer.readmit()
        raise refusal


def _commit_background_copy(
    writer: SnapshotWriter,
    draft: SnapshotDraft,
    metrics: MetricPublisher,
    verifier: ResumeVerifier,
    nonfinite_since: int,
) -> None:
    """Mark a background copy as complete, in its thread.

    ``nonfinite_since`` is the step since which the metrics were NaN or infinite, or 0, as the copy
    has recorded it. Metrics arrive late from a device. If those that have arrived meanwhile change
    that step, the copy's record is wrong, so we drop the copy.
    """
    # Publish the metrics first: a restart from this snapshot never reports these steps again.
    metrics.settle_until(draft.header.step)
    verifier.store_sketches()
    if metrics.nonfinite_since == nonfinite_since:
        writer.commit(draft)
