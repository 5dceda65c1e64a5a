"""Copies a training's state into shared memory, and keeps the interval between those snapshots.

With little shared memory, a rank takes fewer snapshots. With too little for one, it uses the disk.

Each snapshot walks the state again. A cached list of tensors would miss hooks of ``state_dict``,
and keep memory alive that the script has freed.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from keepstep.common.agreement import LAG_STEPS, RankAgreement
from keepstep.common.protection_reports import publish_protection
from keepstep.common.save_intervals import (
    FailureRisk,
    RunningSave,
    SaveCost,
    SnapshotInterval,
    is_decision_step,
)
from keepstep.common.stopwatch import CHECKPOINT, STOPWATCH
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.node_files import RoundFiles, RoundVerdict
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import MeasuredSaves, ProtectionLevel, ProtectionReport
from keepstep.run.agent_link import AgentLink
from keepstep.run.background_copy import BackgroundCopier
from keepstep.run.replica_digests import ReplicaDigester
from keepstep.run.stages.sequence import LastSnapshots
from keepstep.run.step_plan import Save, SnapshotStatus, StepPlan
from keepstep.run.training import EXTRA_BATCH, Training
from keepstep.run.verifier import ResumeVerifier
from keepstep.snapshot.writing.admission import (
    NoRoomForSnapshots,
    describe_shortage,
    no_capacity_error,
    shortage_warning,
)
from keepstep.snapshot.writing.slot_rule import is_behind
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import CAPTURE_ERRORS, StateError
from keepstep.system.gc_pause import without_gc

INTERVAL = "snapshot_interval"  # name of the attached state
SAVE_ERRORS = (*CAPTURE_ERRORS, PatchMismatch)  # what a state that cannot be saved may raise
NO_SLOT = (
    "Step {step} is not saved, because older snapshots are still in use. "
    "The newest snapshot has step {newest}. Enlarge shared memory"
)


class _MemoryInUse(Exception):
    """The restored checkpoint takes memory that snapshots need. The agent will soon free it."""


def describe_save_error(error: Exception) -> ProtectionReport:
    """Return why a training goes on without snapshots after one of the SAVE_ERRORS."""
    cause = str(error).partition("\n")[0]
    if isinstance(error, NoRoomForSnapshots):
        reason = "No snapshot fits into the node's shared memory"
        return ProtectionReport(ProtectionLevel.NONE, reason, "Enlarge shared memory")
    remedy = "Use another version of that library, or the newest KeepStep"
    if isinstance(error, StateError):
        remedy = getattr(error, "remedy", "Keep only tensors and plain values in it")
    elif not isinstance(error, PatchMismatch):
        cause = repr(error)
    reason = f"KeepStep cannot save the trainer's state ({cause})"
    return ProtectionReport(ProtectionLevel.NONE, reason, remedy)


class Snapshotter:
    """Takes the snapshots of one training in a job, and discards those after its current step.

    A pinned snapshot is kept until it is stored as a checkpoint. A regular one is taken in
    ``run.step``, before other code can change the state. ``restored`` is the state that the
    training has loaded. ``needs_room``: it must fail if no snapshot fits into memory.
    """

    def __init__(
        self,
        config: RankConfig,
        framework: FrameworkAdapter,
        training: Training,
        agreement: RankAgreement,
        agent: AgentLink,
        restored: RankLocalState | None,
        needs_room: bool,
    ) -> None:
        assert config.shm is not None
        self._config = config
        self._shm = config.shm
        self._framework = framework
        self._training = training
        self._agreement = agreement
        self._agent = agent
        self._needs_room = needs_room
        position = config.position
        nodes = max(1, position.world_size // max(1, position.local_world_size))
        risk = FailureRisk(nodes, quiet_s=0.0, recent_gap_s=config.failure_gap_s)
        self.interval = SnapshotInterval(config.snapshot_every, risk)
        self.writer = SnapshotWriter(config.shm, position, training.job_steps, self.interval.auto)
        self._save = RunningSave()  # the newest
        self._save_began_at = 0.0  # Unix time
        self._polled_at: float | None = None
        self._verdict: RoundVerdict | None = None  # as last read
        self._drained_at_step = training.job_steps
        self.backlog_s = 0.0  # by how much the device's steps take longer than the host's
        # The job's step of this training's newest snapshot, and of its newest regular one.
        self.newest_step = 0
        self._regular_step = 0
        # The restored state is freed after the first step. Only a new snapshot keeps other stages.
        self._owed = Save.SNAPSHOT if training.stage.others else Save.NOTHING
        self._random_after_step: dict[str, Any] = {}
        self._undecided_step: int | None = None  # whose interval decision has not arrived yet
        self._shape_changes = 0  # writer.shape_changes when the structure was last compared
        self._reported_slot_limit = self.writer.slot_limit
        self.background = BackgroundCopier(framework)
        self.verifier = ResumeVerifier(config, framework, training, agent.status_page, restored)
        self.digester = ReplicaDigester(config, framework, training)
        if restored:
            self._resume(restored)

    def _resume(self, restored: RankLocalState) -> None:
        """Go on with the snapshot interval and the replica settings from before the restart."""
        self.digester.resume(restored)
        if self.interval.auto and INTERVAL in restored.attached:
            self.interval.every, *cost = restored.attached[INTERVAL]
            self.interval.snapshots.assume(SaveCost(*cost))
            # After a restore from storage or a resize, other nodes protect none of this state yet.
            self._owed = Save.SNAPSHOT

    # -- after each step

    def poll(self) -> SnapshotStatus:
        """Catch up with the copy in the background and the other ranks, and return what is due."""
        step = self._training.job_steps
        async_copy = self.background.async_copy
        # Finish a pinned copy now: the coordinator gives up on a pin that is two steps late.
        if async_copy and (async_copy.has_ended or async_copy.draft.header.pinned):
            self.wait_for_copy()
        # The safe step only grows. So most steps need not read it again.
        if self.interval.snapshots.running or self._lacks_safe_step():
            self._verdict = self.writer.read_round_verdict()
        self._measure_step()
        self._agree_on_interval()
        is_due = step % self.interval.every == 0 or self._lacks_safe_step()
        may_drift = bool(is_due or self._owed) and self._framework.ranks_may_drift(
            self._training.parts
        )
        return SnapshotStatus(self._owed, is_due, self._config.every_steps, may_drift)

    def _lacks_safe_step(self) -> bool:
        """In rounds, ranks may skip snapshots. So one stays due until the safe step catches up."""
        return self._verdict is not None and is_behind(
            self._verdict, self._training.job_steps, self.interval.every
        )

    def _measure_step(self) -> None:
        """Give the interval the time since the last step, and say which saves still run."""
        now = time.perf_counter()
        is_copying = self.background.async_copy is not None
        is_in_round = self._verdict is not None and self._verdict.safe < self.newest_step
        has_work = is_copying or is_in_round
        has_pin = self.interval.checkpoints.running is not None and self.writer.has_pin()
        snapshot = self.interval.snapshots.running
        if snapshot and self._verdict and not has_work:
            # A round may take less than a step, so counting steps could miss all of it.
            snapshot.safe_after_s = RoundFiles(self._shm).published_at() - self._save_began_at
        if self._polled_at is not None:
            self.interval.observe_step(now - self._polled_at, has_work, has_pin)
        self._polled_at = now

    def _agree_on_interval(self) -> None:
        """Keep an automatic interval the same on all ranks, and report what saving costs.

        Rank 0 publishes a decision at certain steps. All ranks read it LAG_STEPS later, and ask
        again after each step until it has arrived.
        """
        interval = self.interval
        step = self._training.job_steps
        new_steps = step - self._training.stage.first_job_step
        if is_decision_step(new_steps):
            if self._agent.status_page:
                self._agent.status_page.save_costs(
                    MeasuredSaves(
                        interval.every, interval.checkpoints.cost.lost_s, interval.lost_share
                    )
                )
            if interval.auto:
                self._agreement.post_interval(step, interval.decide())
        if interval.auto and is_decision_step(new_steps - LAG_STEPS):
            self._undecided_step = step - LAG_STEPS
        if self._undecided_step is not None:
            every = self._agreement.interval(self._undecided_step)
            if every:
                interval.every = every
                self._undecided_step = None

    def record_random_state(self) -> None:
        """Note it for a later snapshot of this step. The script may draw for its next training."""
        self._random_after_step = self._framework.random_state()

    def carry_out(self, plan: StepPlan) -> None:
        """Take the planned snapshot. Raises StateError, unless training may go on without any."""
        self._owed = plan.owed
        self.record_random_state()
        if not plan.save:
            return
        is_last = plan.stops or plan.save is Save.LAST_SNAPSHOT
        try:
            self._take_snapshot(plan.save is Save.CHECKPOINT, is_regular=True, is_last=is_last)
        except _MemoryInUse:
            self._owed = plan.save
        except NoRoomForSnapshots as error:
            if self._needs_room:
                raise
            self.continue_without_snapshots(error)
        except SAVE_ERRORS as error:
            self._give_up_or_raise(error)

    # -- before a pause or the end

    def take_last(self, is_regular: bool, is_final: bool) -> None:
        """Take and pin a snapshot of the last step. If it does not fit, only warn.

        ``is_regular``: no other code has run since the step. ``is_final``: no resume will repeat
        the step, so it must get a slot.
        """
        writer = self.writer
        step = self._training.job_steps
        try:
            self._take_snapshot(pin=True, is_regular=is_regular, is_last=True)
            if is_final and writer.slot_limit and writer.newest_step < step:
                writer.force_free_slot()
                self._take_snapshot(pin=True, is_regular=is_regular, is_last=True)
        except NoRoomForSnapshots as error:
            self._disable(str(error).splitlines()[0])
        except SAVE_ERRORS as error:
            self._give_up_or_raise(error)
        if writer.slot_limit and writer.newest_step < step:
            text = NO_SLOT.format(step=step, newest=writer.newest_step)
            self._agent.warn(EventReason.SNAPSHOTS_DEGRADED, f"last {step}", text)

    def has_last_step(self) -> bool:
        """Wait for a copy in the background, and return whether the last step is saved."""
        self.wait_for_copy()
        return self.writer.newest_step >= self._training.job_steps

    def pin_newest(self) -> None:
        """Keep the newest snapshot for a checkpoint."""
        self.digest_last_step()
        self.writer.pin_newest()

    def digest_last_step(self) -> None:
        """Let the coordinator compare the ranks' replicas at the last step, if that is saved."""
        if self.has_last_step() and self._training.has_stepped:
            self.digester.check_last_step()

    def close(self) -> LastSnapshots:
        """End the snapshots, and return which ones the next stage can read."""
        self.wait_for_copy()
        self.background.close()
        return LastSnapshots(self.newest_step, self._regular_step, self.writer.agreed_step())

    # -- going on without snapshots

    def _give_up_or_raise(self, error: Exception) -> None:
        trainer = self._training.trainer
        # A study's trial that has had a state must fail, so that the study shows the error.
        must_fail = self._config.trial and (self._config.restore or self.newest_step)
        if must_fail or not (trainer and trainer.fall_back):
            raise error
        self.continue_without_snapshots(error)

    def continue_without_snapshots(self, error: Exception) -> None:
        """Let the training go on without snapshots, and report the protection that is left.

        Raises ProtectionTooLow.
        """
        training = self._training
        report = describe_save_error(error)
        has_saved_state = self.newest_step or training.stage.saved_steps
        # A restart prefers a saved state, so the trainer's checkpoints serve only without one.
        if training.trainer and training.trainer.fall_back and not has_saved_state:
            report = training.trainer.fall_back(report)
        is_lack_of_room = isinstance(error, NoRoomForSnapshots)
        self._disable(str(error).splitlines()[0] if is_lack_of_room else f"{report.text}.")
        publish_protection(self._config, report)

    def _disable(self, why: str) -> None:
        self.writer.slot_limit = 0
        text = f"{why} Until the next restart, this training goes on without snapshots"
        self._agent.warn(EventReason.SNAPSHOTS_DEGRADED, "0", text)

    # -- copying

    def wait_for_copy(self) -> None:
        """Wait for the copy in the background, if there is one.

        Only then is ``writer`` up to date.
        """
        async_copy = self.background.wait_for_copy()
        if async_copy:
            step = async_copy.draft.header.step
            if self.writer.newest_step == step:  # the copy was committed
                self.newest_step = step
                self._regular_step = step
            elif async_copy.draft.header.pinned:
                # The copy for a checkpoint was dropped, so pin a later step. Scripts like to swap
                # weights for an evaluation just when a checkpoint is due.
                self._owed = Save.CHECKPOINT
            self._save.stall_s += async_copy.stall_s
        if self.background.problem:
            self._agent.warn(EventReason.SNAPSHOTS_DEGRADED, "blocking", self.background.problem)

    def _take_snapshot(self, pin: bool, is_regular: bool, is_last: bool) -> None:
        """Take a snapshot of the current step, in the background if possible, or skip it.

        ``pin``: keep it for a checkpoint. ``is_regular``: no other code has run since the step.
        ``is_last``: no step follows, so the copy must block. Raises NoRoomForSnapshots, StateError.
        """
        writer = self.writer
        is_required = pin or is_last
        if (
            self.background.async_copy
            and not is_required
            and writer.read_round_verdict() is not None
        ):
            return  # the previous copy still runs, so its round has not even begun
        self.wait_for_copy()
        if not writer.accepts_snapshot(self._training.job_steps, pin, is_last):
            return
        self._save = self.interval.begin_save(is_checkpoint=pin)
        self._save_began_at = time.time()
        started_at = time.perf_counter()
        self._copy_state(pin, is_regular, is_last)
        self._save.stall_s += time.perf_counter() - started_at

    def _copy_state(self, pin: bool, is_regular: bool, is_last: bool) -> None:
        # Begin a sketch, with which a restart from this snapshot can verify itself. A last snapshot
        # usually has no next step to record, so its sample only checks the weights for NaN.
        if is_last and not self._training.stage.must_repeat_step:
            self.verifier.sample_weights()
        else:
            self.verifier.snapshot_begins(self.writer.list_steps(), pin)
        if self._agent.device_queue:
            self._wait_for_device()
            # Publish the metrics that were still on the device, because a restart from this
            # snapshot never reports these steps again.
            self._agent.settle_metrics()
        self.verifier.store_sketches()
        self._save_state(pin, is_regular, is_last)

    def _wait_for_device(self) -> None:
        """Wait until the device has finished its queued work, which counts as training time."""
        assert self._agent.device_queue is not None
        started_at = time.perf_counter()
        self._agent.device_queue.drain()
        waited_s = time.perf_counter() - started_at
        self._save.stall_s -= waited_s
        step = self._training.job_steps
        self.backlog_s = waited_s / max(1, step - self._drained_at_step)
        self._drained_at_step = step

    @partial(STOPWATCH.timed, CHECKPOINT)
    @without_gc()
    def _save_state(self, pin: bool, is_regular: bool, is_last: bool) -> None:
        """Start a copy into a slot in the background, or else copy the state now."""
        training = self._training
        writer = self.writer
        background = self.background
        # A thread can copy the "steady" tensors, which only an optimizer's update changes.
        steady = (
            None
            if is_last
            else background.find_steady_tensors(training.parts, writer.shape_changes)
        )
        shared, rank_local = self._capture(is_regular)
        # A draft has the snapshot's layout and its slot, but no data yet. None: no slot is free.
        with self._require_capacity(can_wait=not is_last):
            draft = writer.draft(
                training.job_steps,
                *training.stage.pack(shared, rank_local, training.steps),
                pin,
                background.is_large,
            )
        if draft:
            # Before a snapshot may become a checkpoint, publish a digest with which the replicas
            # are compared.
            self.digester.check_snapshot(shared, draft.header.pinned or is_last)
        if draft and not (
            steady and background.start(draft, steady, partial(writer.commit, draft))
        ):
            with self._require_capacity(can_wait=not is_last):
                writer.copy(draft)
            self.newest_step = training.job_steps
            if is_regular:
                self._regular_step = training.job_steps
        self._warn_about_findings(shared, rank_local)

    def _capture(self, is_regular: bool) -> tuple[dict[str, Any], RankLocalState]:
        """Return the replicated and the rank-local state, with our own records attached."""
        shared, rank_local = self._training.capture()
        if not is_regular:
            rank_local.random = self._random_after_step or rank_local.random
            if self._training.data.changed_since_step():
                rank_local.attached[EXTRA_BATCH] = True
        metrics = self._agent.metrics
        rank_local.nonfinite_since = metrics.nonfinite_since if metrics else 0
        self.verifier.mark_snapshot(rank_local)
        self.digester.mark_snapshot(shared, rank_local)
        if self.interval.auto:
            rank_local.attached[INTERVAL] = [self.interval.every, *self.interval.snapshots.cost]
        return shared, rank_local

    def _warn_about_findings(self, shared: dict[str, Any], rank_local: RankLocalState) -> None:
        """Warn about what a snapshot has revealed: a new structure, few slots, or unsaved state."""
        training = self._training
        writer = self.writer
        # The writer counts how often the state's layout has changed. After a change, the verifier
        # must choose its samples again, and a trial must measure the state's size again.
        if writer.shape_changes != self._shape_changes:
            self._shape_changes = writer.shape_changes
            training.warn_if_structure_changed()
            self.verifier.forget_selections()
            if self._agent.trial_facts:
                self._agent.trial_facts.state_changed(
                    *self._training.stage.pack(shared, rank_local, training.steps)
                )
        if writer.slot_limit < min(writer.wanted_slots, self._reported_slot_limit):
            self._reported_slot_limit = writer.slot_limit
            slots = 0 if writer.is_on_disk else writer.slot_limit
            text = shortage_warning(self._describe_shortage(), slots)
            self._agent.warn(EventReason.SNAPSHOTS_DEGRADED, f"{slots} slots", text)

    def _describe_shortage(self) -> tuple[str, str]:
        local_ranks = self._config.position.local_world_size
        return describe_shortage(self._shm, self.writer.size, local_ranks, self.writer.wanted_slots)

    @contextlib.contextmanager
    def _require_capacity(self, can_wait: bool) -> Iterator[None]:
        """Raise NoRoomForSnapshots if the writer finds no memory.

        ``can_wait``: raise _MemoryInUse instead if there will soon be more.
        """
        writer = self.writer
        # Ask before the writer counts, because the agent may free that checkpoint at any time.
        restore = self._config.restore
        staged = restore.staged if restore and can_wait else None
        will_get_more = staged and (self._shm / staged).exists()
        failure = None
        try:
            yield
            if writer.slot_limit >= (writer.wanted_slots if will_get_more else 1):
                return
        except OSError as error:
            failure = error
        refusal = no_capacity_error(self._describe_shortage(), failure)
        # Reset the writer's limit, so that the next snapshot looks for free memory again.
        writer.readmit()
        raise _MemoryInUse if will_get_more else refusal
