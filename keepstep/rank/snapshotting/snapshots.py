"""Decides when a stage takes a snapshot, and takes it.

Little memory costs snapshots. Too little for one ends the rank.

Each snapshot walks the state again. A cached list of tensors would miss hooks of ``state_dict``,
and keep memory alive that the script has freed.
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
from keepstep.protocol.report import RankPhase
from keepstep.protocol.verification import Verification, read_verdict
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
from keepstep.state.tree import StateError, StateUnavailable, flatten_tree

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


class RepeatUnfinished(StateUnavailable):
    """The script began another stage before it had repeated all steps.

    No trainer may go on after it.
    Like any error of the script in a repeated step, it costs no restart budget.
    """


class StageSnapshotter:
    """The snapshots of one stage. ``writer`` is None outside a job, and before ``run.restore``."""

    def __init__(
        self,
        environment: RankConfig,
        framework: FrameworkAdapter,
        stages: StageSequence,
        stage: TrainingStage,
        agreement: RankAgreement,
        reporter: RankReporter,
    ) -> None:
        self._environment = environment
        self._framework = framework
        self._stages = stages
        self._stage = stage
        self._agreement = agreement
        self._reporter = reporter
        self.writer: SnapshotWriter | None = None
        self.interval = SnapshotInterval(environment.snapshot_every, agreed=agreement.common)
        # The job's steps of this stage's newest snapshot, and of its loop's newest.
        self.newest_step = 0
        self.regular_step = 0
        self.overdue = False  # a snapshot was due while ranks were out of step
        self.is_optional = False  # training goes on if not even the first one fits
        self.is_guarded = False  # a trainer steps down if its state cannot be saved
        self._pin_overdue = False
        self._undecided_step: int | None = None  # step whose interval decision has not arrived yet
        self._shape_changes = 0  # writer.shape_changes when the structure was last compared
        self._slots = SLOTS  # number that fit into memory, as last reported
        self.background = BackgroundCopier(framework)
        self.verifier = ResumeVerifier(environment, framework, stage, reporter.status_page)
        self._replica = ReplicaDigester(environment, framework, stage)
        self._start_s = 0.0  # how long it took to start the copy in the background
        # The first step after a restart that has kept the interval.
        self._resumed_at: int | None = None
        # The step of the newest state before the restart. Steps up to it are repeated on purpose.
        self._reached_step = 0
        # The agent pins that state until all ranks have given their verdict.
        self._may_be_held = False

    @property
    def is_repeating(self) -> bool:
        """Whether some steps were repeated on purpose, but not all.

        A stop would leave the script's own files at an older step.
        """
        return self._stage.stepped and self._stage.job_steps < self._reached_step

    def open_writer(self, is_resumed: bool) -> None:
        environment = self._environment
        restore = self._environment.restore
        step = self._stage.job_steps
        assert environment.shm is not None
        if is_resumed and restore and restore.step == step:
            step = restore.newest_step or step
            self._reached_step = step
            self._may_be_held = True
        elif restore and step < (restore.newest_step or 0):
            # A new writer would discard that step, from which the ranks now restart.
            raise RepeatUnfinished(
                f"the script began another stage before it had repeated step {restore.newest_step}"
            )
        self.writer = SnapshotWriter(environment.shm, environment.place, step, environment.neighbor)

    def resume(self, own: RankLocalState) -> None:
        """Go on with the interval from before the restart.

        Rank 0 confirms it, because ranks may have saved different ones.
        """
        self._replica.resume(own)
        every = own.attached.get(INTERVAL)
        if self.interval.auto and every:
            self.interval.every = every
            self._resumed_at = self._stage.job_steps + 1
            self.overdue = True  # a new node's neighbor has nothing of it yet

    def agree_on_interval(self) -> None:
        """Keep an automatic interval the same on all ranks. Call it after each step."""
        if not self.interval.auto or self.writer is None:
            return
        step = self._stage.job_steps
        if is_decision_step(step) or step == self._resumed_at:
            self._agreement.post_interval(step, self.interval.decide())
        lagged_step = step - LAG_STEPS
        if lagged_step > 0 and (is_decision_step(lagged_step) or lagged_step == self._resumed_at):
            self._undecided_step = lagged_step
        if self._undecided_step is not None:
            every = self._agreement.interval(self._undecided_step)
            if every:
                self.interval.every = every
                self._undecided_step = None

    def take_if_due(self) -> None:
        """Take a snapshot if one is due. Call it after each step. Raises NoRoomForSnapshots."""
        if self.writer is None:
            return
        if self.writer.has_removed_slots:
            self.wait_for_copy()
        stage = self._stage
        status_page = self._reporter.status_page
        every = self._environment.every_steps
        assert status_page is not None
        self._replica.step_finished()
        step = stage.job_steps
        flight = self.background.flight
        # The snapshot from before the restart serves this stage.
        if step == self._reached_step == self.writer.newest:
            self.newest_step = step
            self.regular_step = step
            return
        if step < self._reached_step:
            return
        # The coordinator gives up on a pin that is two steps late.
        if flight and (flight.has_ended or flight.draft.header.pinned):
            self.wait_for_copy()
        if not self.background.flight:
            is_checkpoint_near = every is not None and -step % every <= PIN_LEAD
            self.writer.tend(is_checkpoint_near or status_page.checkpoint_request >= step)
        pin = (every is not None and step % every == 0) or status_page.checkpoint_request == step
        self.overdue = self.overdue or self.interval.due(step)
        pin = (pin or self._pin_overdue) and step != self._reached_step  # storage has that one
        self._pin_overdue = pin and stage.delays_snapshot
        if stage.delays_snapshot:
            if self._agreement.stop_at == step:
                self.overdue = True
            return
        verdict = self.writer.verdict()
        stops = self._agreement.stop_at == step
        due = self.overdue
        if not due and verdict is not None:
            due = is_behind(verdict, step, self.interval.every)
        due = due or self._is_before_last(step, status_page.pause_request)
        # Ranks that do not wait for each other may be steps apart, and no step would be complete on
        # all. Then only pinned snapshots help.
        if due and (self._framework.ranks_may_drift(stage.parts) or stage.feeds.may_clear_up()):
            due = False
        if pin or stops or due:
            self._take_in_loop(pin or (stops and verdict is not None), is_last=stops)

    def _take_in_loop(self, pin: bool, is_last: bool) -> None:
        """Take a regular snapshot. Raises NoRoomForSnapshots, unless training may go on."""
        self.overdue = False
        is_staged = self._is_staged()
        try:
            self._take(pin, is_regular=True, is_last=is_last)
        except NoRoomForSnapshots as error:
            # Saving each replica was our own choice, which must not end the job.
            has_grown = self._replica.separate_from is not None
            is_dispensable = self.is_optional and not self.newest_step
            if self._environment.unprotected or has_grown or is_dispensable:
                self._give_up(error)
                publish_protection(self._environment, NO_ROOM)
                return
            self.overdue = True
            if not is_staged:
                raise

    def _is_before_last(self, step: int, pause_step: int) -> bool:
        """Whether the ranks stop after the next step, which a resume may repeat to verify itself.

        This ignores earlier verdicts. They may differ between ranks, which would then overwrite
        their only common snapshot.
        """
        assert self.writer is not None
        has_capacity = self.writer.newest > 0
        stops_next = step + 1 in (self._agreement.stop_at, pause_step)
        return self._environment.verifies and has_capacity and stops_next

    def probe(self) -> None:
        """Raise what a snapshot would raise for a state that cannot be saved."""
        shared, own = self._stage.capture()
        flatten_tree({"shared": shared, "own": own.tree()})

    def _is_staged(self) -> bool:
        """Whether the restored checkpoint still takes memory.

        The agent frees that soon after the first step.
        """
        restore = self._environment.restore
        shm = self._environment.shm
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
        # In any other phase, a long wait would count as a hang.
        if self._reporter.current_phase is RankPhase.SAVE and not is_final:
            writer.await_slot(self._reached_step)
        try:
            self._take(pin, is_regular, is_last=True)
            if is_final and writer.limit and writer.newest < step:
                writer.force_free_slot()
                self._take(pin, is_regular, is_last=True)
        except NoRoomForSnapshots as error:
            self._give_up(error)
        if writer.limit and writer.newest < step:
            self._reporter.warn(
                EventReason.SNAPSHOTS_DEGRADED,
                f"last {step}",
                NO_SLOT.format(step=step, newest=writer.newest),
            )

    def pin_newest(self) -> None:
        """Keep the newest snapshot for a checkpoint. Call ``wait_for_copy`` first."""
        assert self.writer is not None
        self.digest_last_step()
        self.writer.pin_newest()

    def digest_last_step(self) -> None:
        """Have the replicas in an ordinary snapshot of the last step compared.

        Call ``wait_for_copy`` first.
        """
        is_saved = self.writer is not None and self.writer.newest == self._stage.job_steps
        if is_saved and self._stage.stepped:
            self._replica.check_last_step()

    def _give_up(self, error: NoRoomForSnapshots) -> None:
        assert self.writer is not None
        self.writer.limit = 0
        text = (
            f"{str(error).splitlines()[0]} Until the next restart, "
            "the job continues without snapshots and checkpoints"
        )
        self._reporter.warn(EventReason.SNAPSHOTS_DEGRADED, "0", text)

    def wait_for_copy(self) -> None:
        """Wait for the copy in the background, if there is one, and recreate removed slots.

        Only then is ``writer`` up to date.
        """
        flight = self.background.wait_for_copy()
        if flight:
            assert self.writer is not None
            step = flight.draft.header.step
            if self.writer.newest == step:
                self.newest_step = step
                self.regular_step = step
            elif flight.draft.header.pinned:
                # Scripts like to swap weights for an evaluation just when a checkpoint is due.
                self._pin_overdue = True
            if flight.download:
                self.interval.observe_backlog(flight.backlog_s)
            if self.background.is_typical and not flight.draft.cold:
                self.interval.observe_stall(self._start_s + flight.stall_s)
        if self.writer is not None:
            self.writer.recreate_slots()
        self._warn_if_copies_block()

    def _warn_if_copies_block(self) -> None:
        if self.background.problem:
            self._reporter.warn(EventReason.SNAPSHOTS_DEGRADED, "blocking", self.background.problem)

    def _take(self, pin: bool, is_regular: bool, is_last: bool) -> None:
        writer = self.writer
        assert writer is not None
        if self.background.flight and not (pin or is_last) and writer.verdict() is not None:
            return  # its round has not even begun
        self.wait_for_copy()
        if self._may_be_held and (pin or is_last):
            self._await_release(writer)
        if not writer.accepts_snapshot(self._stage.job_steps, pin, is_last):
            return
        if self.is_guarded and self._agreement.abandonment(self._stages.begun):
            self.probe()  # this rank may know the cause too
            # More snapshots would overwrite the last one that all ranks have.
            raise StateError("the log of another rank says why")
        if is_last:
            self.verifier.sample_weights()
        else:
            self.verifier.snapshot_begins(writer.list_steps(), pin)
            self.interval.observe_sketch(
                2 * self.verifier.sample_seconds if self._environment.verifies else 0.0
            )
        begun = time.perf_counter()
        owned = None if is_last else self.background.steady(self._stage.parts, writer.shape_changes)
        self._warn_if_copies_block()
        if owned and self._start(pin, owned, begun):
            return
        if self._reporter.queue:
            self._drain()
            # A restart from this snapshot never reports these steps again.
            self._reporter.settle_metrics()
        self.verifier.store_sketches()
        self._save(pin, is_regular, is_last)

    def _await_release(self, writer: SnapshotWriter) -> None:
        """Wait once for the held step, if the agent is about to release it.

        A rank pins one step at a time, so the held one would cost this checkpoint.
        """
        shm = self._environment.shm
        place = self._environment.place
        assert shm is not None
        verdict = read_verdict(shm, place.rank, place.generation)
        self._may_be_held = verdict is None
        if verdict and (verdict.verification is not Verification.DIFFERS or writer.limit < SLOTS):
            writer.await_unpin(self._reached_step)

    def _drain(self) -> float:
        """Wait for the device, and return the seconds.

        It still trains, so they count as training time.
        """
        assert self._reporter.queue is not None
        begun = time.perf_counter()
        self._reporter.queue.drain()
        waited = time.perf_counter() - begun
        self.interval.observe_backlog(waited)
        return waited

    @partial(STOPWATCH.timed, CHECKPOINT)
    @_without_gc()
    def _start(self, pin: bool, owned: OptimizerTensors, begun: float) -> bool:
        """Start a copy in the background. Return False if the snapshot must block."""
        writer = self.writer
        metrics = self._reporter.metrics
        step = self._stage.job_steps
        assert writer is not None
        assert metrics is not None
        shared, own = self._capture()
        with self._require_capacity():
            draft = writer.draft(
                step, *self._stages.pack(shared, own, self._stage.steps), pin, large=True
            )
        if draft and self._reporter.queue and has_pinned_tensor(draft.arrays):
            begun += self._drain()
        if draft is None:
            return False
        begun += self._replica.check_snapshot(shared, draft.header.pinned)
        commit = partial(_commit, writer, draft, metrics, self.verifier, own.nonfinite_since)
        if not self.background.start(draft, owned, commit):
            return False
        self._start_s = time.perf_counter() - begun
        self._check(shared, own)
        return True

    @partial(STOPWATCH.timed, CHECKPOINT)
    @_without_gc()
    def _save(self, pin: bool, is_regular: bool, is_last: bool) -> None:
        stage = self._stage
        writer = self.writer
        begun = time.perf_counter()
        assert writer is not None
        shared, own = self._capture()
        with self._require_capacity():
            draft = writer.draft(
                stage.job_steps,
                *self._stages.pack(shared, own, stage.steps),
                pin,
                self.background.is_large,
            )
            if draft:
                may_be_stored = draft.header.pinned or is_last
                begun += self._replica.check_snapshot(shared, may_be_stored, is_regular)
            written = draft and writer.copy(draft)
        if written is not None:
            self.newest_step = stage.job_steps
            if is_regular:
                self.regular_step = stage.job_steps
            if not written.cold:
                self.interval.observe_stall(time.perf_counter() - begun)
        self._check(shared, own)

    def _capture(self) -> tuple[dict[str, Any], RankLocalState]:
        shared, own = self._stage.capture()
        metrics = self._reporter.metrics
        own.nonfinite_since = metrics.nonfinite_since if metrics else 0
        self.verifier.mark_snapshot(own)
        self._replica.mark_snapshot(shared, own)
        if self.interval.auto:
            own.attached[INTERVAL] = self.interval.every
        return shared, own

    def _check(self, shared: dict[str, Any], own: RankLocalState) -> None:
        """Warn about what a snapshot has revealed."""
        stage = self._stage
        writer = self.writer
        shm = self._environment.shm
        assert writer is not None
        assert shm is not None
        if writer.shape_changes != self._shape_changes:
            self._shape_changes = writer.shape_changes
            stage.warn_if_structure_changed()
            self.verifier.forget_selections()
            if self._reporter.tracer:
                self._reporter.tracer.state_changed(*self._stages.pack(shared, own, stage.steps))
        if writer.limit < self._slots:
            self._slots = writer.limit
            text = shortage_warning(self._slots, writer.size, shm)
            self._reporter.warn(EventReason.SNAPSHOTS_DEGRADED, str(self._slots), text)
        # In any other phase, the script has left its loop.
        if stage.watch and self._reporter.current_phase is RankPhase.STEP:
            stage.watch.look_if_due(stage.steps, stage.parts, (shared, own))

    @contextlib.contextmanager
    def _require_capacity(self) -> Iterator[None]:
        """Raise NoRoomForSnapshots if the writer finds no memory."""
        writer = self.writer
        shm = self._environment.shm
        failure = None
        assert writer is not None
        assert shm is not None
        try:
            yield
            if writer.limit > 0:
                return
        except OSError as error:
            failure = error
        refusal = no_capacity_error(
            shm, writer.size, self._environment.place.local_world_size, failure
        )
        writer.readmit()
        raise refusal


def _commit(
    writer: SnapshotWriter,
    draft: SnapshotDraft,
    metrics: MetricPublisher,
    verifier: ResumeVerifier,
    nonfinite_since: int,
) -> None:
    """Commit a copy in its thread, unless metrics that arrived meanwhile contradict it."""
    # A restart from this snapshot never reports these steps again.
    metrics.settle_until(draft.header.step)
    verifier.store_sketches()
    if metrics.nonfinite_since == nonfinite_since:
        writer.commit(draft)
