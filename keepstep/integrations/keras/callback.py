"""The Keras callback ``KeepStep``: it restores training, counts each batch as a step, and stops
when the job is stopped.

A batch counts as finished only after all other callbacks have run, and the last batch of an epoch
only after validation and every ``on_epoch_end``. A failure before that repeats the batch and
everything that follows. So KeepStep always runs last, wherever you list it.

A *stage* is the training of one model, with one saved state. It may have several fits. After a
restart, the script calls all of them again: we *skip* those that had finished, and resume the
interrupted one. ``Batches`` restores its own position. Any other data needs a *replay*: Keras runs
its loops again without training, until it reaches the saved position.
"""

from __future__ import annotations

import math
import os
import secrets
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import astuple, dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

import tensorflow as tf

from keepstep.common.stopwatch import PROGRESS
from keepstep.data import Batches
from keepstep.frameworks.base import refuse_keras_backend
from keepstep.frameworks.tensorflow import legacy_keras
from keepstep.frameworks.tensorflow.keras_variables import assign_variables, read_variables
from keepstep.integrations.keras.fallback import FitCall, fit_with_backups, pick_numbers
from keepstep.integrations.keras.fit_input import (
    BatchReplay,
    EpochReplay,
    FitInput,
    FitPosition,
    ReplayCallback,
    get_fetch_timer,
)
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker, name_by_class
from keepstep.patches.tensorflow import CALLBACK_ORDER
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionReport
from keepstep.run.api import Run
from keepstep.run.training import TrainerOptions, Training
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    import keras

REPLAY_LIMIT_S = 120.0  # for reading finished epochs again
# Stops Keras's loop over batches like True does, but differs from a True that another callback set.
_END_OF_EPOCH = "end of epoch"
# Models that have begun a stage; two that take turns would begin stages without end.
_models_with_stage: WeakSet[Any] = WeakSet()
_CSV_LOGGERS = tuple(package.callbacks.CSVLogger for package in legacy_keras.PACKAGES)
_LOST_MODEL = (
    "The model of this fit is not saved, so a restart loses it. Pass it to run.restore(model=model)"
)
_LOST_DATA = (
    "The Batches of this fit are not saved, so every epoch has the same order and a restart "
    "repeats data. Pass data=data to run.restore if you call it, "
    "otherwise to the first KeepStep callback"
)
_SLOW_REPLAY = (
    "Reading the finished epochs of this fit again took over {limit:.0f} s, "
    "so KeepStep gave up. The fit makes the right number of updates, but repeats earlier data. "
    "Use keepstep.data.Batches, which needs no reading"
)
_OWN_LOOP = (
    "This training does not use the fit of Keras, so a restart begins the epoch again. "
    "Use keepstep.data.Batches"
)
_OTHER_LENGTH = (
    "This fit has epochs={now}, but had epochs={before} before the restart. "
    "KeepStep resumes after epoch {epoch}. "
    "If your script subtracts finished epochs itself, it now trains too few: "
    "pass initial_epoch instead"
)
_PARTLY_RESTORED = (
    "The restart has restored the model's weights, but not its optimizer or the variables that "
    "it creates later ({}). Training goes on, and these start over. "
    "Create all variables before the first fit"
)
_LATE_PART = (
    "This callback cannot add {name} to the saved state, so a restart loses it. "
    "Pass it to run.restore if you call it, otherwise to the first KeepStep callback"
)


@dataclass
class _StageFits:
    """The fits of one stage."""

    callback_states: list[Any] = field(default_factory=list)  # the callback state of each
    # The last ``FitPosition`` of each, as a tuple.
    end_positions: list[Any] = field(default_factory=list)
    seed: int = 0  # shuffles arrays if the script has no seed


_fits_by_training: WeakKeyDictionary[Training, _StageFits] = WeakKeyDictionary()


class KeepStep(legacy_keras.DualKerasCallback):
    """The Keras callback that saves and restores training.

    ``model.fit(data.dataset(), callbacks=[KeepStep(run, data=data)])``.

    ``parts`` are restored with the model, unless the script calls ``run.restore`` itself. Training
    resumes at the next batch. With ``keepstep.data.Batches`` among the parts, a restart reads no
    data again. Other callbacks are restored too.

    After ``fit``, ``skipped`` is true if the job had already reached a later fit, or was stopped in
    an earlier one.
    """

    def __init__(self, run: Run, **parts: Any) -> None:
        super().__init__()
        self._run = run
        self._named_parts = parts
        self.options = TrainerOptions()
        self._fits = _StageFits()
        self._is_first_batch = True
        self._batches: Batches | None = None
        self._callback_list: Any = None  # keras.callbacks.CallbackList of this fit
        self._history: Any = None
        # The fit's callbacks: ``_FirstCallback``, then all others, then this one.
        self._all_callbacks: list[keras.callbacks.Callback] = []
        self._callback_tracker = AttributeTracker({}, {}, run.warn)
        # This tracker also saves what the callbacks create in ``on_train_begin``, because a skipped
        # fit does not call that.
        self._whole_fit_tracker = self._callback_tracker
        self._saved: dict[str, Any] | None = None  # restored state, until the first batch
        self._earlier_fits = 0  # how many fits of this stage came before this one
        self._first_epoch: int | None = None  # where Keras must start; None leaves that to Keras
        self.skipped = False
        self._position = FitPosition()
        # None if another loop than Keras's ``fit`` calls the callbacks.
        self._input: FitInput | None = None
        self._patches = ExitStack()  # undoes them when the fit ends
        # The logs of an epoch's last batch, until ``on_epoch_end`` counts it as a step.
        self._last_batch_logs: dict[str, Any] | None = None
        self._epoch_logs: dict[str, float] = {}  # of the last epoch
        self._eval_phase = ExitStack()  # closes the phase "eval"

    @property
    def _training(self) -> Training:
        assert self._run.training is not None
        return self._run.training

    def join_list(self, callback_list: keras.callbacks.CallbackList) -> None:
        """Move to the end of the callback list, and put a helper at its start."""
        self._callback_list = callback_list
        self._history = getattr(self.model, "history", None)
        others = [
            callback
            for callback in self._callback_list.callbacks
            if callback is not self and not isinstance(callback, _FirstCallback)
        ]
        self._all_callbacks = [_FirstCallback(self), *others, self]
        self._callback_list.callbacks = self._all_callbacks

    def _other_callbacks(self) -> list[keras.callbacks.Callback]:
        """Return the fit's callbacks without our two, which stand at the ends of the list."""
        return self._all_callbacks[1:-1]

    def run_fit(self, call: FitCall) -> keras.callbacks.History:
        """Return the result of a fit that has this callback.

        This notes the fit's data and first epoch, and calls Keras. The restore comes later, in
        ``begin``.
        """
        self._input = FitInput(call.arguments, legacy_keras.is_layer(call.model))
        initial_epoch = int(call.arguments["initial_epoch"])
        self._position = FitPosition(first_epoch=initial_epoch, epoch=initial_epoch)
        self._first_epoch = None
        # After a restart, the replay may have to begin before ``initial_epoch``. We can move Keras
        # forward later, but not back to epoch 0. So pass 0, and keep the script's value in
        # ``_first_epoch``.
        if initial_epoch and self._run.config.restore:
            self._first_epoch = initial_epoch
            call.arguments["initial_epoch"] = 0
        # In a job with one rank, shuffle arrays by a seed that we save, so that a restart gets the
        # same order.
        if self._run.config.shm and self._run.world_size == 1:
            self._patches.enter_context(self._input.control_shuffle())
        try:
            return call.run()
        finally:
            self._patches.close()
            self._input = None
            # ``_move_to_first_epoch`` may have set it, and the next fit must not see it.
            call.model._initial_epoch = None

    def fit_without_snapshots(
        self, call: FitCall, obstacle: ProtectionReport
    ) -> keras.callbacks.History:
        """Run a fit that this callback cannot follow because of ``obstacle``.

        The fit gets backups instead: Keras's own weight files. Raises StateError if a restart would
        lose a part that the script has named, here or in ``run.restore``.
        """
        # ``elastic`` is an option of ``run.restore``, not a part.
        parts = [part for name, part in self._named_parts.items() if name != "elastic"]
        # Backups hold only the model. ``Batches`` can do without, because the epoch positions them.
        are_all_batches = all(isinstance(part, Batches) for part in parts)
        if self._run.training or not are_all_batches:
            raise StateError(
                f"fit: {obstacle.reason}, so KeepStep cannot save the parts that you named. "
                f"{obstacle.remedy}"
            )

        # ``run.step`` normally advances the ``Batches``, but this fit never calls it.
        def move_to_epoch(epoch: int, logs: Any) -> None:
            for data in parts:
                data.load_state_dict(data.state_dict() | {"epoch": epoch, "sample": 0})

        others = [callback for callback in call.callbacks if callback is not self]
        call.arguments["callbacks"] = [
            *others,
            call.package.callbacks.LambdaCallback(on_epoch_begin=move_to_epoch),
        ]
        return fit_with_backups(call, obstacle)

    # -- the beginning

    def _begins_stage(self) -> bool:
        """Whether this fit gets a state of its own, as the next fold of a cross-validation does."""
        training = self._run.training
        if training is None:
            return True
        if training.trainer is None:  # the fit belongs to the script's own ``run.restore``
            return False
        if training.trainer.is_added != self.options.is_added:
            return True
        # A script that calls KeepStep may return to an earlier model, and gets a warning.
        if self._run.is_unasked:
            return self.model is not training.parts.get("model")
        return self.model not in _models_with_stage

    def begin(self) -> None:
        """Restore the state and find where to resume, before the other callbacks begin.

        Only the first fit of a stage restores the model. Then each fit checks its place in the
        stage: it is skipped, resumed, or trained from its start.
        """
        refuse_keras_backend("KeepStep callback")
        self._require_single_steps()
        run = self._run
        is_new_stage = self._begins_stage()
        # This is the ``Batches`` behind the fit's dataset, if there is one.
        source = self._input.find_batches() if self._input and not self.options.is_added else None
        if is_new_stage:
            run.finish()
            run.restore_trainer(self.options, model=self.model, **self._named_parts)
            _models_with_stage.add(self.model)
        run.enter_trainer()
        self._warn_about_unsaved(source)
        self._adopt_data(source)

        training = self._training
        self._fits = _fits_by_training.setdefault(training, _StageFits())
        self._earlier_fits = len(self._fits.callback_states)
        self._is_first_batch = True
        self.skipped = False
        self._saved = None
        if run.should_stop:  # the job was stopped during an earlier fit
            self._skip()
            return
        if self._earlier_fits:  # the script may have compiled the model again
            training.accept_changes()
        # Track the callbacks from before their ``on_train_begin``, to record their final state for
        # a restart that skips this fit. Only the tracker that starts later warns.
        self._whole_fit_tracker = self._track_callbacks(warn=lambda *_: None)
        saved = training.attach("fit", self._state)
        if saved is not None:
            self._load(saved)
        elif is_new_stage and self._batches is not None:
            # No state of a fit was saved, but the ``Batches`` may be past its first epoch.
            self._first_epoch = self._batches.epoch or self._first_epoch

    def _require_single_steps(self) -> None:
        # In tf_keras, this setting is a variable.
        executions = int(tf.convert_to_tensor(getattr(self.model, "steps_per_execution", 1)))
        if executions != 1:
            raise StateError(
                f"steps_per_execution is {executions}, but KeepStep counts every step. "
                "Set it to 1 in model.compile"
            )

    def _adopt_data(self, source: Batches | None) -> None:
        """Find the saved ``Batches`` that this fit reads, or warn if a restart may reorder data.

        ``source`` is the ``Batches`` behind the fit's dataset, if we have recognized one.
        """
        self._batches = None
        # Without a recognized source, assume that the fit reads the first saved ``Batches``.
        for part in self._run.parts.values():
            if isinstance(part, Batches) and source in (None, part):
                self._batches = part
                break
        if source is None and self._batches is None and self._run.config.shm:
            risk = self._input.find_risk() if self._input else _OWN_LOOP
            if risk:
                self._run.warn(EventReason.STATE_NOT_SAVED, risk, risk)

    def _load(self, saved: dict[str, Any]) -> None:
        """Skip or resume this fit. ``saved`` is the result of ``_state`` from before the restart.

        It describes the interrupted fit. For each earlier fit of the stage, ``past`` has the final
        state of its callbacks, and ``ends`` has its final position. A fit after the interrupted one
        starts normally.
        """
        fits = self._fits
        fits.seed = saved["seed"]
        fit_index = self._earlier_fits
        interrupted_fit_index = len(saved["past"])
        if fit_index < interrupted_fit_index:  # this fit had finished before the restart
            self._position = FitPosition(*saved["ends"][fit_index])
            self._whole_fit_tracker.load_state_dict(saved["past"][fit_index])
            self._skip()
        elif fit_index == interrupted_fit_index:
            self._position = FitPosition(
                saved["first_epoch"], saved["epoch"], saved["batch"], saved["epoch_length"]
            )
            self._saved = saved
            self._epoch_logs = saved["logs"]
            # If a callback had stopped the fit early, leave no epoch to train.
            self._first_epoch = self.params["epochs"] if saved["stopped"] else saved["epoch"]
            self._rewind_csv_files(saved["csv"])
            epochs = self.params["epochs"]
            if self.options.is_added and saved.get("epochs", epochs) > epochs:
                text = _OTHER_LENGTH.format(
                    now=epochs, before=saved["epochs"], epoch=saved["epoch"]
                )
                self._run.warn(EventReason.STATE_CHANGED, text, text)

    def _rewind_csv_files(self, saved_sizes: dict[str, int]) -> None:
        """Cut the file of each CSVLogger back to its size in the snapshot."""
        for logger in self._csv_loggers():
            if logger.filename in saved_sizes:
                size = min(saved_sizes[logger.filename], os.path.getsize(logger.filename))
                os.truncate(logger.filename, size)
                logger.append = True  # otherwise it would overwrite the file

    def _warn_about_unsaved(self, source: Batches | None) -> None:
        """Warn if the stage does not save the fit's model, its data ``source``, or a named part."""
        parts = self._run.parts
        expected = [(self.model, _LOST_MODEL), (source, _LOST_DATA)]
        expected += [
            (part, _LATE_PART.format(name=name))
            for name, part in self._named_parts.items()
            if name not in (*parts, "elastic")
        ]
        for part, text in expected:
            if part is not None and all(part is not saved for saved in parts.values()):
                self._run.warn(EventReason.STATE_NOT_SAVED, text, text)

    def on_train_begin(self, logs: Any = None) -> None:
        """Restore the other callbacks, and bring the data and Keras to the saved epoch.

        This runs after the other callbacks' ``on_train_begin``, which may have reset their state.
        """
        if self._callback_list is None:
            raise StateError(
                "KeepStep: pass the callback to model.fit(callbacks=[...]). "
                "It cannot run inside another callback"
            )
        if not self.skipped:
            self._callback_tracker = self._track_callbacks(self._run.warn)
        if self._saved is not None:
            self._restore_again(self._saved)
        # ``Batches`` has restored its own position, but any other data needs a replay.
        if self._input and self._batches is None:
            self._prepare_input(self._input)
        self._move_to_first_epoch()

    def _prepare_input(self, data: FitInput) -> None:
        """Bring the data to the start of the saved epoch.

        A skipped fit needs that too, because the next one may use its dataset.

        ``replay_from`` is the first epoch that Keras goes through again.
        """
        position = self._position
        epochs = self.params["epochs"]
        replay_from = position.first_epoch
        # No epoch is left to train if the fit is skipped, or had ended or stopped early.
        is_over = self._first_epoch is not None and self._first_epoch >= epochs
        resume_epoch = min(position.epoch, epochs)
        if replay_from < resume_epoch:
            if data.is_arrays and (is_over or not data.spans_epochs):
                # Here the earlier epochs do not affect the order of the arrays, so replay only the
                # last finished one.
                replay_from = resume_epoch - 1
            self._first_epoch = replay_from
            self._replay_epochs(data, replace(position, epoch=resume_epoch), is_over)
        # If the script shuffles arrays without a seed, choose a seed that the snapshots save.
        # Adding the fit's index gives each fit of the stage its own order.
        if data.needs_seed:
            fits = self._fits
            fits.seed = fits.seed or secrets.randbits(48)
            data.set_seed(fits.seed + self._earlier_fits, replay_from)

    def _replay_epochs(self, data: FitInput, end: FitPosition, is_over: bool) -> None:
        """Make Keras pass the epochs before ``end`` without training. Then stop if ``is_over``."""

        # The replay calls this when it has reached ``end``.
        def arrive() -> None:
            self._restore_after_replay(self._saved)
            self.model.stop_training = is_over
            if replay.has_given_up:
                text = _SLOW_REPLAY.format(limit=limit_s)
                self._run.warn(EventReason.STATE_CHANGED, text, text)

        # Several workers must read in lockstep, so none of them may give up.
        limit_s = REPLAY_LIMIT_S if self._run.world_size == 1 else math.inf
        replay = EpochReplay(arrive, self._awaits_variables(), data, end, limit_s)
        self._start_replay(replay)

    def _start_replay(self, replay: ReplayCallback) -> None:
        self._patches.enter_context(replay.undo)
        replay.start(self.model, self._callback_list)

    def _awaits_variables(self) -> bool:
        """Whether the restore must wait until a training step has created the model's variables."""
        return getattr(self._run.adapter, "awaits_variables", False)

    def _restore_after_replay(self, saved: dict[str, Any] | None) -> None:
        """Load the saved state once a replay has reached the saved position.

        The replay may have trained a real step to create variables, and this undoes that step.
        ``saved`` is the restored result of ``_state``, or None if this fit is not being resumed.
        """
        adapter: Any = self._run.adapter
        # The model's restore was put off until its variables exist, so do it now.
        if self._awaits_variables():
            adapter.awaits_variables = False
            self._training.reapply()
            self._training.accept_changes()
        if saved is not None:
            self._restore_again(saved)

    def _move_to_first_epoch(self) -> None:
        """Make Keras start at ``_first_epoch``, if that is set."""
        if self._first_epoch is None:
            return
        if legacy_keras.is_layer(self.model):
            legacy_keras.start_at_epoch(self.model, self._first_epoch)
            self.model.history = self._history  # ``fit`` returns it, even if no epoch is left
        else:
            # Keras reads this after the callbacks ran. BackupAndRestore sets it too; the last
            # callback wins.
            self.model._initial_epoch = self._first_epoch

    def _skip(self) -> None:
        """Skip this fit, without calling any other callback."""
        self._first_epoch = self.params["epochs"]
        del self._all_callbacks[1:-1]  # our two stay; Keras holds this same list
        self.skipped = True

    def _track_callbacks(self, warn: Callable[[EventReason, str, str], None]) -> AttributeTracker:
        """Return a tracker that saves what the other callbacks change from now on."""
        # These objects are saved elsewhere, so the tracker saves only references to them.
        parts = self._run.parts | {
            "fit.model": self.model,
            "fit.optimizer": getattr(self.model, "optimizer", None),
        }
        # The tracker covers the callbacks, so the watch for unsaved state must not warn about them.
        self._training.owners = self._other_callbacks()
        return AttributeTracker(name_by_class(self._other_callbacks()), parts, warn)

    def _restore_again(self, saved: dict[str, Any]) -> None:
        """Restore again: callbacks may have changed the state in ``on_train_begin`` or
        ``on_epoch_begin``.
        """
        self._training.reapply()
        self._callback_tracker.load_state_dict(saved["callbacks"])

    def _csv_loggers(self) -> list[keras.callbacks.CSVLogger]:
        return [
            logger
            for logger in self._all_callbacks
            if isinstance(logger, _CSV_LOGGERS) and os.path.isfile(logger.filename)
        ]

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Note the new epoch. In the first one after a restart, go on to the saved batch."""
        # Keras has used the start that ``_move_to_first_epoch`` set.
        self.model._initial_epoch = None
        self._position.epoch = epoch
        self._position.batch = 0
        saved = self._saved
        self._saved = None
        if saved is None or not saved["batch"]:
            return
        # The restart came in the middle of this epoch. ``Batches`` is at its position already, but
        # any other data must be read up to there.
        if self._batches is not None:
            self._continue_epoch(saved)
        elif self._input:
            # Replay at most one whole epoch. ``steps`` is its length, if Keras knows that.
            batches = min(saved["batch"], self.params.get("steps") or math.inf)
            self._start_replay(BatchReplay(partial(self._continue_epoch, saved), batches))

    def _continue_epoch(self, saved: dict[str, Any]) -> None:
        self._position.batch = saved["batch"]
        self._restore_after_replay(saved)
        self._restore_metrics(saved["metrics"], self._batches)

    def _restore_metrics(self, values: list[list[Any]], data: Batches | None) -> None:
        """Give the metrics' variables the values that they had in the middle of the epoch."""
        # Keras creates some of these variables only in the first step. In tf_keras, assign them
        # once that step is traced. In Keras 3, create them now from the next batch. Without
        # ``data``, the replay has already trained a real step.
        if data is not None and len(self._metric_variables()) < len(values):
            if legacy_keras.is_layer(self.model):
                legacy_keras.call_after_tracing(
                    self.model, lambda: assign_variables(self._metric_variables(), values)
                )
                return
            self.model._symbolic_build(data_batch=data.peek())
        assign_variables(self._metric_variables(), values)

    def _metric_variables(self) -> list[keras.Variable]:
        return [variable for metric in self.model.metrics for variable in metric.variables]

    # -- steps

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        get_fetch_timer().batch_begins()

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Count the batch as a step, unless it ends the epoch. End the fit if the job stops."""
        if self._is_first_batch and self.options.is_added:
            self._accept_variables()
        self._is_first_batch = False
        self._position.batch += 1
        if self.model.stop_training or self._ends_epoch():
            # This batch counts as a step only after the validation, in ``on_epoch_end``.
            self._last_batch_logs = dict(logs or {})
            self._eval_phase.enter_context(self._run.phase("eval"))
            if self._batches is not None and not self.model.stop_training:
                # Stop before Keras asks for one batch too many. That would draw random numbers, and
                # after a restart in the middle of an epoch Keras would take the length of the rest
                # for the length of every epoch.
                # This true value ends only the epoch: ``reset_stop`` clears it in time.
                self.model.stop_training = _END_OF_EPOCH
            return
        self._run.step(**self._batch_metrics(logs))
        if self._run.should_stop:
            # The epoch continues after the restart, so the other callbacks must not see it end now.
            self._run.save_last_step()
            self.model.stop_training = True
            self._callback_list.callbacks = [self]

    def _accept_variables(self) -> None:
        """Add the variables that the first batch created to the state. Warn if any start over."""
        adapter: Any = self._run.adapter
        # Only now, with all variables, does it show if the saved state belongs to another model.
        adapter.check_restored()
        self._training.accept_changes()
        for difference in adapter.unrestored:
            text = _PARTLY_RESTORED.format(difference)
            self._run.warn(EventReason.STATE_CHANGED, difference, text)

    def _batch_metrics(self, logs: dict[str, Any] | None) -> dict[str, float]:
        metrics = pick_numbers(logs)
        if legacy_keras.is_layer(self.model):
            return legacy_keras.correct_batch_logs(self.model, metrics)
        return metrics

    def _ends_epoch(self) -> bool:
        if self._batches is not None:
            return self._batches.ends_epoch
        return bool(self._position.batch == self.params.get("steps"))

    def reset_stop(self) -> None:
        """Reset the stop flag before validation and the other callbacks."""
        if self.model.stop_training == _END_OF_EPOCH:
            self.model.stop_training = False

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Move to the next epoch, and count the last batch of this one as a step."""
        # If the job is being stopped, ``on_train_batch_end`` has removed the other callbacks in the
        # middle of this epoch. The epoch is not over, so only put them back.
        if self._callback_list.callbacks != self._all_callbacks:
            self._callback_list.callbacks = self._all_callbacks
            return
        position = self._position
        # Only the end of the data shows its length. With that, a replay can count the batches of an
        # epoch instead of reading them.
        is_length_unknown = not self.params.get("steps") and self._batches is None
        if is_length_unknown and position.epoch_length is None:
            position.epoch_length = position.batch
        self._epoch_logs = pick_numbers(logs)
        position.epoch = epoch + 1
        position.batch = 0
        if self._last_batch_logs is None:  # no batch is waiting to be counted
            return
        metrics = self._batch_metrics(self._last_batch_logs) | self._epoch_logs
        self._last_batch_logs = None
        self._eval_phase.close()
        self._run.step(**metrics)
        if self._run.should_stop:
            self._run.save_last_step()
            self.model.stop_training = True

    def on_test_begin(self, logs: Any = None) -> None:
        # After an epoch's last batch, ``on_train_batch_end`` has already begun the phase.
        if self._last_batch_logs is None:
            self._eval_phase.enter_context(self._run.phase("eval"))

    def on_test_batch_end(self, batch: int, logs: Any = None) -> None:
        PROGRESS.show()
        if self._callback_list.callbacks != self._all_callbacks:
            self.model.stop_evaluating = True  # the job is being stopped

    def on_test_end(self, logs: Any = None) -> None:
        # After an epoch's last batch, the phase lasts until ``on_epoch_end``.
        if self._last_batch_logs is None:
            self._eval_phase.close()

    def on_train_end(self, logs: Any = None) -> None:
        """Keep how this fit ended, so that a restart in a later fit can skip it."""
        self._first_epoch = None
        final_states = self._whole_fit_tracker.state_dict()
        for state in final_states.values():
            state.pop("best_weights", None)  # as large as the model, and no longer needed
        self._fits.callback_states.append(final_states)
        self._fits.end_positions.append(astuple(self._position))

    def fill_logs(self, logs: dict[str, Any]) -> None:
        """Fill in the logs for ``on_train_end`` if there was no epoch left to train."""
        if not logs:
            logs.update(self._epoch_logs)

    def _state(self) -> dict[str, Any]:
        """Return what each snapshot saves about this fit, and the earlier ones of its stage."""
        return {
            "past": self._fits.callback_states[: self._earlier_fits],
            "ends": self._fits.end_positions[: self._earlier_fits],
            "seed": self._fits.seed,
            **vars(self._position),
            "epochs": self.params["epochs"],
            "stopped": bool(self.model.stop_training),
            "logs": self._epoch_logs,
            "metrics": read_variables(self._metric_variables()),
            "callbacks": self._callback_tracker.state_dict(),
            "csv": {
                logger.filename: os.path.getsize(logger.filename) for logger in self._csv_loggers()
            },
        }


class _FirstCallback(legacy_keras.DualKerasCallback):
    """Runs the parts of KeepStep that must come before all other callbacks."""

    def __init__(self, owner: KeepStep) -> None:
        super().__init__()
        self._owner = owner

    def on_train_begin(self, logs: Any = None) -> None:
        self._owner.begin()

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        get_fetch_timer().batch_ends()

    def on_test_begin(self, logs: Any = None) -> None:
        self._owner.reset_stop()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self._owner.reset_stop()

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        if logs is not None:
            self._owner.fill_logs(logs)


def _set_model(
    set_model: Callable[..., None],
    callback_list: keras.callbacks.CallbackList,
    model: keras.Model | None,
) -> None:
    """Wrap ``CallbackList.set_model``, which Keras calls once the list is complete.

    It is how our callback gets to know its list.
    """
    set_model(callback_list, model)
    for callback in callback_list.callbacks:
        if isinstance(callback, KeepStep) and model is not None:
            callback.join_list(callback_list)


for _package in legacy_keras.PACKAGES:
    CALLBACK_ORDER.wrap(_package.callbacks.CallbackList, set_model=_set_model)
