"""The training API: ``run.restore``, ``run.step`` and ``run.should_stop``.

- Steps count from 1, across restarts. A snapshot holds the state right after a finished step.
- Each ``restore`` begins a stage with its own state and steps. See ``keepstep.run.stages``.
- A snapshot that fails never ends training. State that cannot be saved raises an error at the first
  snapshot.
- Without KeepStep's launcher, the same script runs alone and leaves no files behind.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from enum import Enum, auto
from functools import partial
from types import SimpleNamespace
from typing import Any, Protocol

from keepstep.common.agreement import RankAgreement
from keepstep.common.protection_reports import (
    FOLLOWS_STEP_DOWN,
    STEP_COUNTER_MODULE,
    require_protection,
    withdraw_protection,
)
from keepstep.common.records import CONCURRENT, has_record
from keepstep.common.tracker_flush import FLUSHERS, flush_trackers
from keepstep.common.training_exit import failure_callbacks
from keepstep.common.user_code import adopt_calling_package
from keepstep.dataloading.position import find_position
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.frameworks.registry import find_untested_libraries
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import NEVER_RESTORES, RankPhase, Source
from keepstep.run.agent_link import AgentLink
from keepstep.run.script_warnings import UnsavedStateWatch, check_loops, find_loops
from keepstep.run.snapshots import SAVE_ERRORS, Snapshotter
from keepstep.run.stage_proof import StageProof
from keepstep.run.stages.caller import StageCaller, find_caller
from keepstep.run.stages.handover import StageOutcome, release_checkpoints
from keepstep.run.stages.sequence import LastSnapshots, Stage, StageSequence
from keepstep.run.step_plan import SnapshotStatus, StepPlan, plan_step
from keepstep.run.stop import StopHandler, StopState
from keepstep.run.training import TrainerOptions, Training
from keepstep.state.saved_stages import SavedStage
from keepstep.state.tree import StateError
from keepstep.system.compat import call_after_fork, leak
from keepstep.system.gc_pause import without_gc

_RESERVED_PART_NAMES = ("step", "source")
LAST_STEP_CHANGED = (
    "Step {step} is not saved, because the script changed the weights after it. "
    "The final checkpoint has an older step. "
    "To save the last one, call `run.save_last_step()` right after your loop"
)
NOTHING_SAVED = (
    "keepstep: This script runs outside of a job, so nothing is saved. "
    "To save and resume, start it with `keepstep launch`"
)
_printed_version_warnings: set[str] = set()


class Observer(Protocol):
    """Sees each finished step, and changes no state of the training."""

    def step_finished(self, metrics: Mapping[str, Any]) -> None: ...


class Activity(Enum):
    """What the script is doing, which decides what SIGTERM does."""

    PROTECTED = auto()  # a loop will ask ``run.should_stop``
    UNPROTECTED = auto()  # it trains without snapshots
    AFTER_TRAINER = auto()  # its trainer has returned, and the script itself never calls KeepStep


class Run:
    """This process's rank in the job. Create it with ``keepstep.start``.

    ``rank``, ``world_size`` and ``local_rank`` have the same meaning as in torchrun. ``device`` is
    a torch.device or None. ``strategy`` is a tf.distribute strategy or None.

    In a job, this loop resumes from its newest snapshot after a restart:

    >>> import numpy as np
    >>> import keepstep
    >>> run = keepstep.start()
    >>> weights = run.restore(weights=np.zeros(2)).weights
    >>> while run.steps < 3 and not run.should_stop:
    ...     error = weights - [8.0, 16.0]
    ...     weights = weights - 0.5 * error
    ...     run.step(weights=weights, loss=np.mean(error**2))
    >>> run.steps, weights.tolist()
    (3, [7.0, 14.0])
    """

    def __init__(self, config: RankConfig, adapter: FrameworkAdapter) -> None:
        position = config.position
        self.rank = position.rank
        self.world_size = position.world_size
        self.local_rank = position.local_rank
        self.device = adapter.device
        self.config = config
        self.adapter = adapter
        self.is_unasked = False  # a trainer's callback has started the run, and not the script
        self.training: Training | None = None  # from ``restore`` to ``finish``
        # Counts the steps of a script that never calls ``restore``.
        self._unsaved_training: Training | None = None
        self._snapshots: Snapshotter | None = None  # of ``training``, in a job
        self._proof: StageProof | None = None  # likewise
        self._observers: list[Observer] = []
        self._agent = AgentLink(config)
        started_at = self._agent.earlier_status.started_at if self._agent.earlier_status else 0.0
        self.stages = StageSequence(config, started_at, adapter.store, self._agent.warn)
        secret = f"{config.store_secret}/{position.generation}"
        self._agreement = RankAgreement(adapter.store, self.rank, self.world_size, secret)
        self._stop = StopHandler(self._agreement, self.world_size == 1 or adapter.store is None)
        self._activity = Activity.PROTECTED
        self._has_restored = False
        self._steps_were_read = False  # since the last training, so the next may be built on them
        self._has_failed = False
        self._agent.begin(adapter, self.job_steps, lambda: self.parts)

    @property
    def strategy(self) -> Any:
        """The tf.distribute strategy, or None."""
        return self.adapter.strategy

    @property
    def steps(self) -> int:
        """The finished steps of this stage, including those before a restart.

        Before ``restore``, the step that it will load.
        """
        training = self.training or self._unsaved_training
        if training:
            return training.steps
        self._steps_were_read = True
        return self.stages.next_saved_steps(find_caller()) if self.config.restore else 0

    @property
    def job_steps(self) -> int:
        """The finished steps of all stages."""
        training = self.training or self._unsaved_training
        return training.job_steps if training else self.stages.job_steps

    @property
    def parts(self) -> dict[str, Any]:
        """The objects that are being saved, by name."""
        return dict(self.training.parts) if self.training else {}

    @property
    def should_stop(self) -> bool:
        """True if the job is being stopped: leave the training loop.

        All ranks see it after the same step.
        """
        training = self.training
        may_stop_now = not training or (
            training.is_at_safe_point
            and not training.stage.must_repeat_step
            and not training.epochs.is_inside_pass  # the next step will end the script
        )
        return self._stop.tell_script(may_stop_now)

    @property
    def force_fp32(self) -> bool:
        """True in the fp32 run of ``keepstep study precision``."""
        return False

    def restore(self, *, elastic: bool = False, **parts: Any) -> SimpleNamespace:
        """Restore the newest valid state into the parts, bit for bit, and save them from now on.

        A part can be any object with ``state_dict`` and ``load_state_dict``, a Keras model, a
        random generator, or a tree of arrays. Use the returned tree, and pass the new one to each
        ``step``, unless you only change it in place. Call ``restore`` after creating everything and
        before the first step. Calling it again begins the next stage, with its own state and steps.
        With ``elastic=True``, the job may resume with a different number of ranks.

        Returns an object with ``step`` (0 if nothing was restored), ``source`` and one attribute
        per part. Raises StateError.
        """
        # Treat the caller as the user's code, even if it is an installed package.
        adopt_calling_package()
        self._check_restore(parts, elastic)
        # A job's second process has no ``config.shm`` either, and has said why it saves nothing.
        is_in_job = self.config.shm or os.environ.get("KEEPSTEP_SHM")
        if not is_in_job and self.rank == 0 and not self._has_restored:
            print(NOTHING_SAVED, file=sys.stderr, flush=True)
        given = parts
        parts = self.adapter.expand(given)
        # The script may have reset a reused part for the next training. Saving the previous
        # training's last step now would then store the wrong state.
        reuses_parts = self.training is not None and self.training.shares_objects_with(parts)
        self.finish(saves_last_step=not reuses_parts)
        saved = self._begin_training(parts, elastic, trainer=None, given_names=given)
        source = self.config.restore.source if saved and self.config.restore else Source.NONE
        # The script keeps its own wrappers.
        loaded = {name: self.parts[name] for name in given if parts[name] is given[name]}
        return SimpleNamespace(step=self.steps, source=str(source), **(given | loaded))

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the epochs that are left until this stage has ``count``, numbered from 0.

        Loop over your data inside. A restart continues inside its epoch, and the code before the
        epoch's first batch takes effect only once. If the job is stopped, the loop ends. Inside an
        epoch, ``step`` then raises SystemExit. If a ``break`` has ended the training, only a
        greater ``count`` continues it. Raises StateError before ``restore``.
        """
        if self.training is None:
            raise StateError("run.epochs: call run.restore first, with your model and your data")
        training = self.training
        epochs = training.epochs
        if epochs.number is None and training.settings.is_other_job and not training.has_stepped:
            epochs.count_from_data()
        epochs.number = epochs.number or 0
        epochs.count = count
        while epochs.has_next(training.settings.is_other_job) and not self.should_stop:
            epochs.begin()
            yield epochs.number
            epochs.end()
            # A last snapshot counts this epoch as finished, so it needs the state at its end.
            training.modes.record()
            if self._snapshots:
                self._snapshots.record_random_state()

    def step(self, **values: Any) -> None:
        """Mark a step as finished.

        Call it last in the loop: a restart resumes right after it and may skip work that comes
        later.

        ``values`` are metrics (numbers or one-element tensors), or new trees for parts passed to
        ``restore``. Raises StateError naming the path of a value that cannot be saved, or if no
        snapshot fits into memory. Raises ValueError for a metric that is not a number.
        """
        training = self.training or self._count_without_restore()
        new_parts, metrics = training.split(values)
        is_first = not training.has_stepped
        if is_first:
            self._prepare_first_step(training)
        training.advance(new_parts)
        if is_first and self.config.shm:
            release_checkpoints(self.config.shm)
        for observer in self._observers:
            observer.step_finished(metrics)
        if self._proof and (is_first or training.stage.guess):
            self._proof.check_guess()
        self._report_step(training, metrics, is_first)
        plan = self._plan_step(training)
        if self._proof:
            plan = self._proof.restrict(plan)
        if self._snapshots:
            self._snapshots.carry_out(plan)
        if plan.pauses:
            self._pause()
        if plan.stops:
            self._stop.state = StopState.DUE
            # Leaving only the inner loop would let the script validate half an epoch.
            if training.epochs.is_inside_pass and self._stop.tell_script(may_stop_now=True):
                raise SystemExit(0)
        training.step_began_at = time.perf_counter()

    def enumerate(self, loader: Iterable[Any], start: int = 0) -> Iterator[tuple[int, Any]]:
        """Like Python's ``enumerate``, but continue the count if a restart continues the epoch.

        Use it for the loop that trains. Raises StateError unless you have passed the loader
        to ``restore``.
        """
        position = find_position(getattr(loader, "keepstep_batches", loader))
        if position is None:
            raise StateError(
                "run.enumerate: KeepStep sees no position in this loader. Pass it to run.restore, "
                "and put wrappers such as tqdm around run.enumerate"
            )
        skipped = position.count_resumed_batches()
        # Batches also goes on after a ``break``, but that is a new loop with its own count.
        if position.handed_out or skipped < position.pass_start:
            position.pass_start = skipped
        return enumerate(loader, start + skipped - position.pass_start)

    def phase(self, name: str) -> AbstractContextManager[None]:
        """Announce long work between steps, so that KeepStep does not take it for a hang.

        Write ``with run.phase("eval"):``. Other phases are "compile", "save" and "restore". A phase
        begins by waiting for a snapshot that is still being copied.
        """
        if self._snapshots:
            self._snapshots.background.before_change()  # an evaluation may swap the weights
        return self._agent.phase(name)

    # -- further calls, for the callbacks of trainers

    def warn(self, reason: EventReason, key: str, text: str) -> None:
        """Print ``text`` and add it to the job's events, once for each ``key``."""
        self._agent.warn(reason, key, text)

    def add_trainer_logs(self, numbers: Mapping[str, Any]) -> None:
        """Add the numbers that a trainer has logged to the curves, with the next ``step``."""
        self._agent.trainer_logs = numbers

    def restore_trainer(
        self, trainer: TrainerOptions, /, *, elastic: Any = False, **parts: Any
    ) -> None:
        """Like ``restore``. With ``trainer.fall_back``, parts that cannot be saved are no error."""
        self._check_restore(parts, elastic)
        self.finish()
        try:
            self.adapter.begin(parts)
        except SAVE_ERRORS as error:
            if not trainer.fall_back or self.stages.saved_steps(trainer.caller or find_caller()):
                raise
            self._begin_training({}, elastic, trainer)
            assert self._snapshots is not None
            self._snapshots.continue_without_snapshots(error)
        else:
            self._begin_training(parts, elastic, trainer)

    def save_last_step(self) -> None:
        """Save the last step now. Call it after your loop, before you change the weights."""
        is_callback = self.training is not None and self.training.trainer is not None
        self._save_last_step(is_regular=is_callback, has_loop_ended=not is_callback)

    def finish(self, saves_last_step: bool = True) -> None:
        """End the current training, if there is one."""
        self._agent.settle_metrics()
        if self.training is None:
            if self._activity is Activity.AFTER_TRAINER:
                self._agent.set_phase(RankPhase.START)
            return
        if self._snapshots and saves_last_step:
            self._save_last_step(is_regular=False)
            self._snapshots.digest_last_step()
        self._end_training(StageOutcome.FINISHED)
        self.training = None
        self._agent.set_phase(RankPhase.START)

    def release(self) -> None:
        """Let the next training run as if there were no KeepStep, until it restores or steps.

        Raises SystemExit if the job is being stopped.
        """
        self.finish()
        if self._stop.is_requested:
            raise SystemExit(0)
        self._activity = Activity.UNPROTECTED
        if STEP_COUNTER_MODULE in sys.modules:
            sys.modules[STEP_COUNTER_MODULE].count_steps()

    def enter_trainer(self) -> None:
        """Report steps and handle SIGTERM again, after ``release`` or ``leave_trainer``."""
        if self._activity is Activity.PROTECTED:
            return
        self._activity = Activity.PROTECTED
        if self._agent.status_page:
            self._agent.status_page.attach()
        if STEP_COUNTER_MODULE in sys.modules:
            sys.modules[STEP_COUNTER_MODULE].stop_counting()

    def leave_trainer(self, ends_training: bool) -> None:
        """Note that a trainer has returned to a script, which may now do other work for any time.

        With ``ends_training``, the script can then free its model. Raises SystemExit if SIGTERM
        came too late for the trainer's loop.
        """
        if not (self.is_unasked and self._agent.status_page):
            return
        if ends_training and self._snapshots and self.training:
            if self.training.has_stepped:
                self._snapshots.pin_newest()
            self.finish()
            self._agent.set_phase(RankPhase.EVAL)  # the script cannot announce its evaluation
            self.adapter.release_parts()
        self._agent.status_page.leave_trainer()
        if self._activity is Activity.PROTECTED:
            self._activity = Activity.AFTER_TRAINER
            if self._stop.is_requested:
                raise SystemExit(0)

    def note_starter(self, is_script: bool) -> None:
        """Record whether the script has called ``keepstep.start``, or only a trainer's callback."""
        self.is_unasked = not is_script
        if self.is_unasked and self._agent.status_page:
            self._agent.status_page.mark_unasked()

    # -- the beginning of a training

    def _check_restore(self, parts: dict[str, Any], elastic: object) -> None:
        # This looks like an attempt to add parts, but it would begin another stage.
        if self.training and not self.steps and parts.keys().isdisjoint(self.training.parts):
            raise StateError(
                "restore: called twice before the first step. Pass all parts in one call"
            )
        if self._unsaved_training:
            raise StateError(
                f"restore: called after step {self.steps}. Call it before the first step"
            )
        if not isinstance(elastic, bool):
            raise StateError(
                "restore: `elastic` is an option and takes True or False. "
                "Choose another name for this part"
            )
        reserved_names = sorted(set(parts) & set(_RESERVED_PART_NAMES))
        if reserved_names:
            raise StateError(
                f"restore: a part cannot be named {reserved_names[0]!r}, "
                "because the result uses that name. Choose another name"
            )
        warn_about_versions(self.config)  # DeepSpeed starts after keepstep.start()

    def _begin_training(
        self,
        parts: dict[str, Any],
        elastic: bool,
        trainer: TrainerOptions | None,
        given_names: Collection[str] = (),
    ) -> SavedStage | None:
        """Load the next stage into the parts, and return its saved state if it has one."""
        self.enter_trainer()
        caller = trainer.caller if trainer else None
        caller = caller or (find_caller() if self.config.shm else StageCaller())
        with self._agent.phase(RankPhase.RESTORE), without_gc():
            with self.stages.begin(caller, parts, elastic, given_names) as (stage, saved):
                if saved:  # an earlier release has saved a composite part without members
                    parts = {name: parts[name] for name in parts if name in saved.part_names}
                training = Training(
                    self.adapter, self._agent, stage, parts, saved, self._steps_were_read
                )
            training.trainer = trainer
            self.training = training
            self._has_restored = True
            self._steps_were_read = False
            if self.config.shm:
                self._protect(training, saved, elastic)
        training.step_began_at = time.perf_counter()
        return saved

    def _protect(self, training: Training, saved: SavedStage | None, elastic: bool) -> None:
        """Give a training its snapshots and observers, and report its restore."""
        config = self.config
        if elastic:
            training.allow_resize()
        self._snapshots = Snapshotter(
            config,
            self.adapter,
            training,
            self._agreement,
            self._agent,
            restored=saved.rank_local if saved else None,
            needs_room=not (config.unprotected or self.is_unasked),
        )
        self._proof = StageProof(training, self.stages, self._snapshots.verifier, self._agreement)
        warn_unsaved = partial(self._agent.warn, EventReason.STATE_NOT_SAVED)
        self._observers = [
            self._snapshots.verifier,
            self._snapshots.digester,
            UnsavedStateWatch(training, warn_unsaved),
        ]
        # The report lets the agent free the restored state, which a later stage may still need.
        if not training.stage.is_replayed:
            self._agent.report_restore(training.is_elastic)
        # An earlier training has run without snapshots. A restart must not give it this state.
        if not has_record(config, CONCURRENT) and withdraw_protection(config):
            training.attach(FOLLOWS_STEP_DOWN, lambda: True)

    # -- steps

    def _count_without_restore(self) -> Training:
        """Return a training without parts. Raises ProtectionTooLow."""
        if self._has_restored:
            raise StateError(
                "run.step: keepstep.start() has ended the stage, so call run.restore next. "
                "Within a stage, keep using `run`"
            )
        if self._unsaved_training is None:
            self.enter_trainer()
            require_protection(NEVER_RESTORES)
            stage = Stage(first_job_step=self.job_steps)
            self._unsaved_training = Training(self.adapter, self._agent, stage, parts={})
        return self._unsaved_training

    def _prepare_first_step(self, training: Training) -> None:
        self.enter_trainer()
        self._agent.first_step(self.adapter)
        if self._snapshots:
            self._agent.report_restore(training.is_elastic)
        if self._snapshots and training.owners is None:
            check_loops(training, self._agent, self.config.position.generation)
        else:
            # A trainer's callback counts a step only after the end of its epoch.
            training.data.ignore_epoch_ends()

    def _report_step(self, training: Training, metrics: dict[str, Any], is_first: bool) -> None:
        # Even without metrics, the first step marks where the history continues.
        if not (metrics or is_first):
            self._agent.report_step(training.job_steps, None)
            return
        number = training.stage.number
        stage_metric = {"stage": number} if number > 1 else {}
        self._agent.report_step(training.job_steps, stage_metric | metrics)

    def _plan_step(self, training: Training) -> StepPlan:
        requests = self._agent.read_requests()
        status = SnapshotStatus()
        step_seconds = training.step_seconds
        if self._snapshots:
            status = self._snapshots.poll()
            step_seconds += self._snapshots.backlog_s  # the host did not see that time
        # A script that steps on without asking ``should_stop`` can still be paused. That matters if
        # the signal came from a scheduler, which sends it to each process.
        if self._stop.is_requested and self._stop.state is not StopState.DUE:
            stop_at = self._stop.agree_on_step(training.job_steps, step_seconds)
            requests = requests._replace(pause_at=0, stop_at=stop_at)
        return plan_step(training.job_steps, training.is_at_safe_point, status, requests)

    def _pause(self) -> None:
        """Save this step, and wait until KeepStep ends the process to move the job, or stops it."""
        if self._snapshots and self._has_saved_last_step():
            self._snapshots.pin_newest()
        elif self._snapshots:
            self._snapshots.take_last(is_regular=True, is_final=False)
        # A paused rank is killed, which skips the exit handlers of trackers such as W&B.
        if FLUSHERS:
            with self._agent.phase(RankPhase.SAVE):
                flush_trackers()
        with self._agent.phase(RankPhase.PAUSED):
            self._stop.wait_for_request()

    # -- the end of a training

    def _has_saved_last_step(self) -> bool:
        has_last_step = self._snapshots and self._snapshots.has_last_step()
        return bool(has_last_step or (self._proof and self._proof.has_last_snapshot))

    def _save_last_step(self, is_regular: bool, has_loop_ended: bool = False) -> None:
        """Save the last step, if that is safe. ``is_regular``: no other code has run since."""
        training = self.training
        is_stopping = self._stop.is_requested
        if not (training and self._snapshots) or training.stage.is_replayed or training.stage.guess:
            return
        # After a training's last epoch, the script's work between epochs has run by now.
        is_safe = training.is_at_safe_point or not (is_regular or is_stopping)
        # A script that has not seen ``should_stop`` may have ended in the middle of a step.
        may_be_in_step = is_stopping and self._stop.state is not StopState.SEEN
        # Inside its loop, we cannot know whether the script will break or go on.
        is_in_epoch = has_loop_ended and training.epochs.count and find_loops(training)
        if self._has_saved_last_step() or not is_safe or may_be_in_step or is_in_epoch:
            return
        # Many loops take a batch before they notice their end. Only a job that extends this one
        # would miss it, and that gets a warning.
        has_finished = has_loop_ended and not is_stopping
        has_begun = training.next_update_has_begun if has_finished else training.next_step_has_begun
        # Weights that the script has changed since are not the state of that step.
        if has_begun() or (not is_regular and training.weights.changed_since_step()):
            if has_finished and training.has_stepped and self._snapshots.writer.slot_limit:
                text = LAST_STEP_CHANGED.format(step=training.job_steps)
                self._agent.warn(EventReason.SNAPSHOTS_DEGRADED, "changed", text)
            return
        if not (is_stopping or sys.exc_info()[0]):  # a script may also save after an error
            training.epochs.leave()
        with self._agent.phase(RankPhase.SAVE):
            self._snapshots.take_last(is_regular, is_final=not is_stopping)

    def _end_training(self, outcome: StageOutcome) -> None:
        """Close the snapshots, and tell the next stage which one holds this training's state."""
        training = self.training or self._unsaved_training
        if self._stop.is_requested:
            outcome = StageOutcome.STOPPED
            if self._agent.status_page:
                self._agent.status_page.mark_terminated()  # exit code 0 will not mean success
        if training:
            training.warn_about_changed_settings()  # a finished stage makes no step
            last_snapshots = self._snapshots.close() if self._snapshots else LastSnapshots()
            self.stages.end(training.stage, training.job_steps, last_snapshots, outcome)
        self._snapshots = None
        self._proof = None
        self._observers = []

    # -- the end of the process

    def install_handlers(self) -> None:
        """Follow SIGTERM, uncaught exceptions and the exit of this process, but no fork's."""
        atexit.register(self.close)
        failure_callbacks.append(self.note_failure)
        hook = sys.excepthook

        def note_uncaught(*error: Any) -> None:
            self.note_failure()
            hook(*error)

        sys.excepthook = note_uncaught
        is_main_thread = threading.current_thread() is threading.main_thread()
        # A pool ends its daemonic workers with SIGTERM, and would wait forever for this one.
        is_daemon = multiprocessing.current_process().daemon
        if self.config.launched and is_main_thread and not is_daemon:
            self._stop.handle_sigterm(self._prepare_termination)
        call_after_fork(self._forget_in_child)

    def note_failure(self) -> None:
        """Make ``close`` save nothing, because the script has failed."""
        self._has_failed = True

    def close(self) -> None:
        """Save the last step for the final checkpoint, and leave the group. It runs at exit."""
        if self._has_failed:
            self._close_after_failure()
            return
        self._agent.settle_metrics()
        self._save_last_step(is_regular=False, has_loop_ended=True)
        is_saved = True
        if self._snapshots and self.training:
            self._snapshots.pin_newest()
            is_saved = self._has_saved_last_step() or self.training.stage.is_replayed
        self._end_training(StageOutcome.FINISHED)
        # After a stop, the phase "done" says that the last step is saved.
        if is_saved or not self._stop.is_requested:
            self._agent.set_phase(RankPhase.DONE)
        self.adapter.close()

    def _close_after_failure(self) -> None:
        if self._agent.status_page and self._agent.metrics:
            self._agent.metrics.salvage()  # NaN in the last steps decides where a restart resumes
        if self._snapshots is None:
            return
        self._snapshots.background.close()
        # Snapshots that the script has not asked for must not keep the job's shell script from
        # starting another training.
        if self.is_unasked and self.world_size == 1 and self._agent.status_page:
            self._end_training(StageOutcome.FAILED)
            self._agent.status_page.leave_trainer()

    def _prepare_termination(self) -> bool:
        """Return whether SIGTERM must end the process, because no loop would see a stop request.

        The signal may interrupt anything, so this takes no snapshot.
        """
        if self._activity is Activity.AFTER_TRAINER:  # the signal skips the exit handlers
            self._end_training(StageOutcome.FINISHED)
            self._agent.set_phase(RankPhase.DONE)
        return self._activity is not Activity.PROTECTED

    def _forget_in_child(self) -> None:
        """Keep a forked child, such as a data loader worker, from acting as the rank."""
        atexit.unregister(self.close)
        self._agent.status_page = None
        self._agent.trial_facts = None
        # Freeing their tensors would call the GPU's driver, which aborts a forked process.
        leak((self._snapshots, self._observers))
        self._snapshots = None
        self._observers = []


def warn_about_versions(config: RankConfig) -> None:
    """On rank 0, warn once about each loaded library whose version KeepStep is not tested with."""
    if config.position.rank != 0:
        return
    for text in sorted(set(find_untested_libraries()) - _printed_version_warnings):
        _printed_version_warnings.add(text)
        print(f"keepstep: {text}", file=sys.stderr, flush=True)
        if config.shm:
            leave_note(config.shm, 0, EventReason.MISCONFIGURED, text, text)
