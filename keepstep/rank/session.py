"""The machinery behind a ``Run``.

Scripts never see it. The callbacks for Keras, Lightning and Transformers reach it as
``run._session``.

- A "trainer" is the training loop of one of these libraries. A "plain loop" is the script's own.
- A run is "unasked" if a trainer's callback has started it, and the script makes no KeepStep calls.
- The "parts" are the objects that were passed to ``run.restore``. ``stage.restored`` says that this
  call has happened, even if there was nothing to load.
- ``job_steps`` counts the steps of all stages.
- A restart runs the script from the top. A stage is "replayed" if it had finished before the
  restart, so that the script only passes through it.
- The "status page" is the file in shared memory where the agent reads this rank's step and phase.
  There is none outside a job.
- The "step counter" hooks PyTorch's optimizers, to count the steps of a script that reports none.
"""

from __future__ import annotations

import atexit
import multiprocessing
import sys
import threading
import time
from functools import partial
from typing import Any

from keepstep.common.network.agreement import RankAgreement
from keepstep.common.protection_reports import (
    FOLLOWS_STEP_DOWN,
    STEP_COUNTER_MODULE,
    publish_protection,
    require_protection,
    withdraw_protection,
)
from keepstep.common.tracker_flush import FLUSHERS, flush_trackers
from keepstep.compat import call_after_fork
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.protection import LATER_LOOP, NEVER_RESTORES
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.report import RankPhase, Source
from keepstep.rank.concurrent_trainings import has_secondary_trainings
from keepstep.rank.reporting.reporter import RankReporter
from keepstep.rank.snapshotting.snapshots import StageSnapshotter
from keepstep.rank.stages.handover import release_checkpoints
from keepstep.rank.stages.restore import FIXED_SHARDS, KEEPS_SIZE, find_indivisible_part
from keepstep.rank.stages.sequence import StageSequence
from keepstep.rank.stages.stage import TrainingStage
from keepstep.rank.stop import StopHandler
from keepstep.reasons import EventReason
from keepstep.snapshot.writing.admission import NoRoomForSnapshots
from keepstep.state.stage_hyperparameters import HyperparameterHashes
from keepstep.state.tree import CAPTURE_ERRORS, StateError, StateUnavailable

END_NOT_SAVED = (
    "KeepStep cannot save the trainer's last step {step} ({error}). "
    "A restart repeats the steps since its newest snapshot"
)


class RankSession:
    """Begins and ends a rank's stages, pauses it, and saves the last step when the script ends.

    A stage is one training, from one ``run.restore`` to the next. Each gets a new ``stage`` and new
    ``snapshots``, so don't keep them. To "step down" is to train on without snapshots.
    """

    def __init__(self, config: RankConfig, framework: FrameworkAdapter) -> None:
        position = config.position
        self.config = config
        self.framework = framework
        reporter = RankReporter(config)
        self.reporter = reporter
        self.warn = reporter.warn
        # An earlier process of this rank may have run stages. The start time on the status page
        # shows whether the record that such a process has left belongs to this start of the rank.
        started_at = reporter.earlier_status.started_at if reporter.earlier_status else 0.0
        self.stages = StageSequence.take_over_or_exit(
            config, started_at, framework.store, self.warn
        )
        self.agreement = RankAgreement(
            framework.store,
            position.rank,
            position.world_size,
            f"{config.store_secret}/{position.generation}",
        )
        self.stop = StopHandler(
            self.agreement, is_alone=position.world_size == 1 or framework.store is None
        )
        # True if a trainer's callback started the run, and the script never called keepstep.start.
        self.is_unasked = False
        self._failed = False
        self._has_ended_stage = False
        self._has_left_trainer = False
        self._expects_plain_loop = False
        self._new_stage(self.stages.job_steps)
        reporter.begin(framework, self.stages.job_steps, lambda: self.stage.parts)

    # -- stages

    def _new_stage(self, job_steps: int) -> None:
        self.stage = TrainingStage(self.framework, self.stages, self.reporter, job_steps)
        self.snapshots = StageSnapshotter(
            self.config, self.framework, self.stages, self.stage, self.agreement, self.reporter
        )

    def begin_stage(self, parts: dict[str, Any], elastic: bool) -> str:
        """End the current stage, and restore the next one into ``parts``.

        Return the ``Source`` of its state. Raises StateError.
        """
        self.end_stage()
        self.reattach_script()
        stage = self.stage
        config = self.config
        stage.begin(parts, config.position.world_size)
        with self.reporter.phase(RankPhase.RESTORE):
            saved = stage.load(parts, elastic, config.position.rank)
            # Outside a job, there is no shared memory, and so no snapshot to prepare.
            if config.shm:
                self.snapshots.open_writer()
                # If the script has not asked for snapshots, it may train on when none fits into
                # memory. That does not hold for a resume, a study's trial, or a job with several
                # stages.
                needs_snapshots = config.restore or config.trial or self.stages.has_other_stages
                self.snapshots.is_optional = self.is_unasked and not needs_snapshots
                stage.watch_script()
                self.snapshots.verifier.begin(saved.rank_local if saved else None)
                if saved:
                    self.snapshots.resume(saved.rank_local)
        # The script allows another number of ranks, but one of its parts may rule that out.
        if self.reporter.status_page and stage.elastic:
            refusal = self._find_resize_refusal()
            if refusal:
                self.warn(EventReason.RESIZE_REFUSED, "", refusal)
                stage.elastic = False
        # This report lets the agent free the restored state. After a replayed stage, a later stage
        # still needs that state.
        if not self.stages.is_replayed:
            self.reporter.restored(stage.elastic)
        # Another training of this rank may have gone without snapshots, and told the agent so. If
        # it ran before this stage, withdraw that report. If it runs concurrently ("secondary"), the
        # report stays. In both cases, mark this stage's snapshots, so that a restart knows that
        # they do not belong to the other training.
        if config.shm and (has_secondary_trainings() or withdraw_protection(config)):
            stage.attach(FOLLOWS_STEP_DOWN, lambda: True)
        stage.last_step_ended_at = time.perf_counter()
        return config.restore.source if saved and config.restore else Source.NONE

    def _find_resize_refusal(self) -> str | None:
        """Return why the stage cannot resume with another number of ranks. None if it can."""
        problem = find_indivisible_part(self.stage.parts)
        if problem:
            return KEEPS_SIZE.format(problem=problem)
        problem = self.framework.fixed_size()
        if problem:
            return FIXED_SHARDS.format(problem=problem)
        return None

    def first_step(self) -> None:
        """Do the checks and reports that are due at the stage's first step in this process.

        Raises StateError if the script has skipped ``run.restore``.
        """
        stage = self.stage
        self.reattach_script()
        if self.stages.has_other_stages:
            # The restored state is freed after the first step. It holds the other stages too, so
            # make a snapshot due now, which saves them again.
            self.snapshots.overdue = True
        stage.first_step()
        self.reporter.first_step(self.framework)
        # Three cases: the script has called ``run.restore`` for this stage, it has left out that
        # call after an earlier stage, or it never makes that call.
        if stage.restored:
            self.reporter.restored(stage.elastic)
        elif self._has_ended_stage:
            raise StateError(
                "run.step: keepstep.start() has ended the stage, so call run.restore next. "
                "Within a stage, keep using `run`"
            )
        else:
            # Training starts from scratch and saves nothing. This raises if the job demands more.
            require_protection(NEVER_RESTORES)
            stage.steps_of_other_stages = stage.job_steps
        stage.check_loops(self.config.position.generation)

    def release_staged(self) -> None:
        """Free the checkpoint that was copied into shared memory ("staged") for the restore.

        Call it after the first step. A trainer goes on without snapshots if its state cannot be
        saved, so for a trainer, first check that this step can be saved. If not, raise and keep the
        checkpoint, because the next stage needs it.
        """
        shm = self.config.shm
        restore = self.config.restore
        if not (shm and restore and restore.staged):
            return
        # ``steps_down_on_error`` is set for a trainer. ``delays_snapshot`` means that a restart
        # from this step would not be exact, so no snapshot of it is taken.
        if self.snapshots.steps_down_on_error and not self.stage.delays_snapshot:
            self.snapshots.check_saveable()
            self.snapshots.overdue = True  # a snapshot of this step replaces the checkpoint
        release_checkpoints(shm)

    def end_stage(self) -> None:
        """End the current stage, if there is one: save its last step, and prepare an empty stage.

        ``keepstep.start`` and ``run.restore`` call it.
        """
        # Publish the metrics whose values are still on the device.
        self.reporter.settle_metrics()
        if self._expects_plain_loop:
            # Stop watching the optimizers for a plain loop. The next stage may run an optimizer
            # once to create that optimizer's state, which would look like such a loop.
            self._expects_plain_loop = False
            sys.modules[STEP_COUNTER_MODULE].stop_counting()
        if not self.stage.restored:
            # No stage is open. After a trainer has returned, the status page may still show the
            # phase "eval", but now the next training starts.
            if self._has_left_trainer:
                self.reporter.set_phase(RankPhase.START)
            return
        self.snapshots.wait_for_copy()
        # If the script has changed the weights after its last step, they are no longer the state of
        # that step, so take no snapshot.
        if not self.stage.weights.changed_since_step():
            self.save_last_step(is_regular=False)
            # The checkpoints of later stages hold this state, so let the coordinator check that
            # it is equal on all ranks.
            self.snapshots.digest_last_step()
        self._record_stage_end()
        self._new_stage(self.stage.job_steps)
        self._has_ended_stage = True
        self.reporter.set_phase(RankPhase.START)

    def release_script(self) -> None:
        """Let the script train as if it had never called ``keepstep.start``.

        That lasts until it restores or reports a step.
        """
        self.end_stage()
        # The job is being stopped, so begin no further training.
        if self.stop.requested:
            raise SystemExit(0)
        # Forget the hyperparameters that a trainer has announced for the next stage.
        self.stages.upcoming = HyperparameterHashes()
        # No loop will ask ``run.should_stop``, so SIGTERM must end the process as usual.
        self.stop.is_watched = False
        step_counter = sys.modules.get(STEP_COUNTER_MODULE)
        if step_counter:
            step_counter.count_steps()

    def release_parts(self) -> None:
        """End a finished trainer's stage, so that the script can free its model and optimizer."""
        # Keep the newest snapshot for a checkpoint, because this training takes no more steps.
        if self.stage.stepped and self.snapshots.writer is not None:
            self.snapshots.wait_for_copy()
            self.snapshots.pin_newest()
        if self.stage.restored:
            self.end_stage()
            self.reporter.set_phase(RankPhase.EVAL)  # the script cannot announce its evaluation
        self.framework.release_parts()

    def leave_trainer(self) -> None:
        """Note that a trainer has returned to the script.

        Raises SystemExit if SIGTERM came too late for the trainer's loop.
        """
        if self.is_unasked and self.reporter.status_page:
            self._has_left_trainer = True
            self.reporter.status_page.leave_trainer()
            if self.stop.requested and self.stop.is_watched:
                raise SystemExit(0)
        # If the trainer has run the whole stage, a plain loop may follow. That is so in an unasked
        # run, and if our callback has added its part "data_position". Otherwise, the trainer is
        # only a piece of the script's own stage, which goes on.
        if self.is_unasked or "data_position" in self.stage.parts:
            self.expect_plain_loop()

    def expect_plain_loop(self) -> None:
        """Watch for an optimizer that trains between the finished stage and the next one.

        That would be a plain loop, without ``run.restore``, so it gets no snapshots.
        """
        step_counter = sys.modules.get(STEP_COUNTER_MODULE)
        follows_stage = self.stage.restored or self._has_ended_stage
        if step_counter and self.reporter.status_page and self.stop.is_watched and follows_stage:
            self._expects_plain_loop = True
            step_counter.count_steps(
                partial(self._on_optimizer_update, self.stage.job_steps, set())
            )

    def _on_optimizer_update(
        self, last_step: int, updated_optimizer_ids: set[int], optimizer: object
    ) -> None:
        """Report that the rank has no snapshots, if this update belongs to a plain loop.

        ``updated_optimizer_ids`` has the optimizers that have made an update since ``last_step``,
        the end of the stage. Raises ProtectionTooLow.
        """
        if self.reporter.status_page is None:  # this is a fork
            return
        if self.stage.job_steps != last_step:  # the script continues the stage
            return
        # A script that calls KeepStep gets one update for free, because ``run.step`` or
        # ``run.restore`` may follow it.
        if not self.is_unasked and id(optimizer) not in updated_optimizer_ids:
            updated_optimizer_ids.add(id(optimizer))
            return
        # It is a plain loop. Leave the counting to the step counter, and tell the agent that this
        # rank now trains without snapshots and reports no steps itself.
        self._expects_plain_loop = False
        self.release_script()
        publish_protection(self.config, LATER_LOOP)
        self.reporter.status_page.detach()

    def reattach_script(self) -> None:
        """Report steps and handle SIGTERM again, after ``release_script`` or ``leave_trainer``."""
        # Neither of these two calls is in effect, so there is nothing to undo.
        if self.stop.is_watched and not self._has_left_trainer:
            return
        self._has_left_trainer = False
        self.stop.is_watched = True
        if self.reporter.status_page:
            self.reporter.status_page.attach()
        step_counter = sys.modules.get(STEP_COUNTER_MODULE)
        if step_counter:
            step_counter.stop_counting()

    def may_abandon_stage(self, error: Exception) -> bool:
        """Return whether training may go on without snapshots after ``error``.

        It may not if it has failed to load its saved state, because it would then start over.
        """
        if isinstance(error, StateUnavailable):
            return False
        # A script that has asked for snapshots must fail if none fits into memory.
        if isinstance(error, NoRoomForSnapshots) and not self.is_unasked:
            return False
        # A study's trial that has restored or saved a state must fail, so that the study shows the
        # error.
        if self.config.trial and (self.config.restore or self.snapshots.newest_step):
            return False
        has_saved_state = bool(self.stages.restored_steps)
        return self.stage.restored or not has_saved_state

    def abandon_stage(self) -> int:
        """End a stage whose state cannot be saved.

        Its newest snapshot stays. Return how many of the stage's steps that one holds, or 0.
        """
        stage = self.stage
        stages = self.stages
        self.snapshots.wait_for_copy()
        step = max(stage.job_steps, stages.job_steps)
        snapshot_step = self.snapshots.newest_step
        if self.snapshots.writer is not None:
            # All ranks must end the stage alike. If another rank has abandoned it first, take over
            # that rank's steps. Then post the steps for the ranks that come later.
            abandonment = self.agreement.abandonment(stages.begun_count)
            if abandonment:
                step, snapshot_step = abandonment
            self.agreement.post_abandonment(stages.begun_count, step, snapshot_step)
        # ``snapshot_step`` counts the steps of all stages. Without a snapshot in this process, the
        # stage keeps the steps that it had saved before the restart.
        if snapshot_step:
            saved_steps = snapshot_step - (stage.steps_of_other_stages or 0)
        else:
            saved_steps = stages.restored_steps
        stages.abandon(step, snapshot_step, self._close_writer())
        self._new_stage(step)
        return saved_steps

    def _record_stage_end(self) -> None:
        """Close the stage's snapshots, and record for later stages at which snapshot it ends."""
        # Tell the agent that exit code 0 will not mean that training has finished.
        if self.stop.requested and self.reporter.status_page:
            self.reporter.status_page.mark_terminated()
        agreed_step = self._close_writer()
        # With a trainer, another rank may have given up its snapshots after the last snapshot of
        # this rank. Then the stage ends here in the same way as on that rank.
        if self.snapshots.steps_down_on_error:
            abandonment = self.agreement.abandonment(self.stages.begun_count)
            if abandonment:
                self.stages.abandon(*abandonment, agreed_step)
                return
        regular_step = self.snapshots.regular_step
        # If the script has changed the weights after its last step, only a "regular" snapshot
        # counts: one that ``run.step`` took, before other code could run.
        last_step = (
            regular_step if self.stage.weights.changed_since_step() else self.snapshots.newest_step
        )
        self.stages.end(
            self.stage.job_steps, regular_step, last_step, self.stop.requested, agreed_step
        )

    def _close_writer(self) -> int | None:
        """Close the snapshot writer, if there is one, and return its ``agreed_step``.

        That is the newest step that all ranks are known to have. It is None unless the agents
        protect the snapshots in rounds, as they do for large states and on several nodes.
        """
        self.snapshots.background.close()
        writer = self.snapshots.writer
        self.snapshots.writer = None
        if writer is None:
            return None
        writer.close()
        return writer.agreed_step()

    # -- the last step

    def pause(self) -> None:
        """Take a snapshot, and wait until KeepStep ends this process to move the job.

        Return at once if this step is not suitable for a snapshot, so that a later one pauses.
        After the wait, training continues only if the job is being stopped.
        """
        stage = self.stage
        writer = self.snapshots.writer
        # A job that is being stopped needs no pause. And a snapshot is delayed where a restart
        # would not be exact, such as at the end of an epoch.
        if self.stop.requested or stage.delays_snapshot:
            return
        if writer is not None:
            self.snapshots.wait_for_copy()
            # Pin a snapshot of this step, which keeps it from being overwritten.
            if writer.newest_step < stage.job_steps:
                self.snapshots.take(pin=True)
            else:
                self.snapshots.pin_newest()
        # A paused rank is killed, which skips the exit handlers of trackers such as W&B. So let
        # them send their values now.
        if FLUSHERS:
            with self.reporter.phase(RankPhase.SAVE):
                flush_trackers()
        with self.reporter.phase(RankPhase.PAUSED):
            self.stop.wait_for_request()

    def save_last_step(self, is_regular: bool = True) -> None:
        """Take a snapshot of the last step now, unless the next step has begun.

        ``is_regular``: no other code has run since that step.
        """
        stage = self.stage
        writer = self.snapshots.writer
        self.snapshots.wait_for_copy()
        # ``delays_snapshot`` means that a restart from this step would not be exact. At the end of
        # an epoch, for example, it would skip the script's work between epochs. So save such a step
        # only after the script's code that follows it has run, and never if the job is stopping.
        if stage.delays_snapshot and (is_regular or self.stop.requested):
            return
        is_unsaved = writer is not None and writer.newest_step < stage.job_steps
        if is_unsaved and not self.stages.is_replayed and self._is_between_steps():
            with self.reporter.phase(RankPhase.SAVE):
                self._take_last_snapshot(is_regular)

    def _take_last_snapshot(self, is_regular: bool) -> None:
        """Take and pin the stage's last snapshot. For a trainer, a failure is only a warning."""
        try:
            self.snapshots.take(pin=True, is_regular=is_regular, is_final=not self.stop.requested)
        except (*CAPTURE_ERRORS, PatchMismatch) as error:
            if not self.snapshots.steps_down_on_error:
                raise
            self.warn(
                EventReason.SNAPSHOTS_DEGRADED,
                f"end {self.stages.number}",
                END_NOT_SAVED.format(step=self.stage.steps, error=error),
            )

    def _is_between_steps(self) -> bool:
        """Whether the state is still that of the last finished step, as far as we can tell.

        After SIGTERM we trust only a script that saw ``should_stop``: any other may have ended in
        the middle of a step.
        """
        may_have_stopped_mid_step = self.stop.requested and not self.stop.is_seen_by_script
        return not may_have_stopped_mid_step and not self.stage.next_step_has_begun()

    # -- the end of the script

    def finish(self) -> None:
        """Save the last step for the final checkpoint, unless the script has failed.

        Runs at exit, and does nothing the second time.
        """
        if self.reporter.tracer:
            self.reporter.tracer.stop()
        if self._failed:
            if self.reporter.status_page and self.reporter.metrics:
                # NaN in the last steps decides where a restart resumes.
                self.reporter.metrics.salvage()
            self.snapshots.background.close()
            # ``is_automatic``: neither the script nor the job has asked for snapshots. So our
            # snapshots must not keep the job's shell script from starting another training.
            is_only_rank = self.config.position.world_size == 1
            if self.stages.is_automatic and self.stage.restored and is_only_rank:
                self._leave_failed_trial()
            return
        self.reporter.settle_metrics()
        is_last_step_saved = True
        snapshots = self.snapshots
        self.save_last_step(is_regular=False)
        if snapshots.writer is not None:
            # A pinned snapshot stays until the agent has stored it as a checkpoint.
            snapshots.pin_newest()
            is_last_step_saved = (
                snapshots.writer.newest_step >= self.stage.job_steps or self.stages.is_replayed
            )
        self._record_stage_end()
        # After a stop request, the phase "done" would wrongly say that the last step is saved.
        if is_last_step_saved or not self.stop.requested:
            self.reporter.set_phase(RankPhase.DONE)
        self.framework.close()

    def _leave_failed_trial(self) -> None:
        """Abandon the failed stage, so that the job's shell script can start another training.

        The shell script could do that without KeepStep too. If the stage stayed open, the next
        process of this rank would refuse to start.
        """
        if self.snapshots.writer is None:
            return
        newest_step = self.snapshots.writer.newest_step
        self.stages.note_failure()
        # ``stages.job_steps`` is the step at which this stage began, or was resumed.
        is_from_this_stage = newest_step > self.stages.job_steps
        snapshot_step = newest_step if is_from_this_stage else 0
        self.stages.abandon(self.stage.job_steps, snapshot_step, self._close_writer())
        # Tell the agent that no training runs now, so that silence is not a hang.
        if self.reporter.status_page:
            self.reporter.status_page.leave_trainer()

    def fail(self) -> None:
        """Make ``finish`` save nothing, because the script failed."""
        self._failed = True

    def install_handlers(self) -> None:
        """Install handlers for SIGTERM, uncaught exceptions and exit.

        They act in this process only, not in its forks.
        """
        atexit.register(self.finish)
        hook = sys.excepthook

        def mark_failed(*error: Any) -> None:
            self.fail()
            hook(*error)

        sys.excepthook = mark_failed
        # ``launched``: a launcher has started this process. Python lets only the main thread
        # install a signal handler.
        is_main_thread = threading.current_thread() is threading.main_thread()
        # A pool ends its daemonic workers with SIGTERM, and would wait forever for this one.
        is_daemon = multiprocessing.current_process().daemon
        if self.config.launched and is_main_thread and not is_daemon:
            self.stop.handle_sigterm(self._prepare_termination)
        call_after_fork(self._forget_in_child)

    def _prepare_termination(self) -> bool:
        """Return whether SIGTERM must end the process, because no loop would see a stop request.

        The signal may interrupt anything, so this takes no new snapshot.
        """
        # ``release_script`` has handed the training back to the script.
        if not self.stop.is_watched:
            return True
        # A trainer's loop or the script's own code will see the stop request.
        if not (self.is_unasked and self._has_left_trainer):
            return False
        # The trainer has returned, and the script itself never asks ``run.should_stop``. The signal
        # skips the exit handlers, so record the end of the stage here.
        self.snapshots.wait_for_copy()
        self._record_stage_end()  # the parent process may go on with another training
        self.reporter.set_phase(RankPhase.DONE)
        return True

    def _forget_in_child(self) -> None:
        """Keep a forked child, such as a data loader worker, from acting as the rank."""
        atexit.unregister(self.finish)
        self.reporter.status_page = None
        self.reporter.tracer = None
        self.snapshots.writer = None
