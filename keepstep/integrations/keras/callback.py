"""The Keras callback ``KeepStep``: it restores training, counts each batch as a step, and stops
when the job is stopped.

A batch counts as finished only after all other callbacks have run, and the last batch of an epoch
only after validation and every ``on_epoch_end``. A failure before that repeats the batch and
everything that follows. So KeepStep always runs last, wherever you list it.
"""

from __future__ import annotations

import math
import os
import secrets
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import astuple, dataclass, field, replace
from functools import partial
from typing import Any
from weakref import WeakSet

import tensorflow as tf

from keepstep.common.progress import PROGRESS
from keepstep.data import Batches
from keepstep.frameworks.plain import refuse_keras_backend
from keepstep.frameworks.tensorflow import legacy_keras
from keepstep.frameworks.tensorflow.keras_variables import assign_variables, read_variables
from keepstep.integrations.keras.fallback import fit_with_backups
from keepstep.integrations.keras.fit_call import FitCall
from keepstep.integrations.keras.fit_input import FitInput, fetch_in_graph
from keepstep.integrations.keras.replay import BatchReplay, EpochReplay, FitPosition, ReplayCallback
from keepstep.integrations.keras.timing import get_fetch_timer
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker, name_by_class
from keepstep.integrations.trainers.auto_callback import IS_AUTOMATIC
from keepstep.patches.tensorflow import CALLBACK_ORDER
from keepstep.protocol.protection import ProtectionReport
from keepstep.reasons import EventReason
from keepstep.run import Run
from keepstep.state.tree import StateError

REPLAY_LIMIT_S = 120.0  # for reading finished epochs again
# Stops Keras's loop over batches like True does, but differs from a True that another callback set.
_END_OF_EPOCH = "end of epoch"
# Models that have begun a stage; two that take turns would begin stages without end.
_trained: WeakSet[Any] = WeakSet()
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
_LATE_PART = (
    "This callback cannot add {name} to the saved state, so a restart loses it. "
    "Pass it to run.restore if you call it, otherwise to the first KeepStep callback"
)


@dataclass
class _StageFits:
    """The fits of one stage."""

    finished: list[Any] = field(default_factory=list)  # the callback state of each
    ends: list[Any] = field(default_factory=list)  # the last ``FitPosition`` of each, as a tuple
    seed: int = 0  # shuffles arrays if the script has no seed
    restored: bool = False  # the callback has called ``run.restore``, not the script


def _fits_of(run: Run) -> _StageFits:
    fits: _StageFits = run._session.stage.memory.setdefault("fits", _StageFits())
    return fits


class KeepStep(legacy_keras.DualKerasCallback):
    """The Keras callback that saves and restores training.

    ``model.fit(data.dataset(), callbacks=[KeepStep(run, data=data)])``.

    ``parts`` are restored with the model, unless the script calls ``run.restore`` itself. Training
    resumes at the next batch. With ``keepstep.data.Batches`` among the parts, a restart reads no
    data again. Other callbacks are restored too.

    After ``fit``, ``skipped`` is true if the job had already reached a later fit, or was stopped in
    an earlier one.
    """

    is_automatic = False

    def __init__(self, run: Run, **parts: Any) -> None:
        super().__init__()
        self._run = run
        self._named = parts
        self._data: Batches | None = None
        self._list: Any = None  # keras.callbacks.CallbackList of this fit
        self._history: Any = None
        self._all: list[Any] = []  # its callbacks
        self._others = AttributeTracker({}, {}, run._session.warn)
        # Also has what ``on_train_begin`` creates, because a skipped fit does not call it.
        self._whole_fit = self._others
        self._saved: dict[str, Any] | None = None  # restored state, until the first batch
        self._earlier_fits = 0
        self._first_epoch: int | None = None
        self.skipped = False
        self._position = FitPosition()
        # None if another loop than Keras's ``fit`` calls the callbacks.
        self._input: FitInput | None = None
        self._patches = ExitStack()  # last until the fit ends
        # Logs of the last batch of an epoch, until it counts.
        self._last_batch_logs: dict[str, Any] | None = None
        self._logs: dict[str, float] = {}  # of the last epoch
        self._ending = ExitStack()  # closes the phase "eval"

    def join_list(self, callback_list: Any) -> None:
        """Move to the end of the callback list, and put a helper at its start."""
        self._list, self._history = callback_list, getattr(self.model, "history", None)
        others = [
            callback
            for callback in self._list.callbacks
            if callback is not self and not isinstance(callback, _FirstCallback)
        ]
        self._list.callbacks = self._all = [_FirstCallback(self), *others, self]

    def run_fit(self, call: FitCall) -> Any:
        """Return the result of a fit that has this callback."""
        self._input = FitInput(call.arguments, legacy_keras.is_layer(call.model))
        first = int(call.arguments["initial_epoch"])
        self._position = FitPosition(first, first)
        self._first_epoch = None
        # A replay may have to begin earlier, and Keras cannot go back to epoch 0.
        if first and self._run._session.environment.restore:
            self._first_epoch = first
            call.arguments["initial_epoch"] = 0
        if self._run._session.environment.shm and self._run.world_size == 1:
            self._patches.enter_context(self._input.control_shuffle())
        try:
            return call.run()
        finally:
            self._patches.close()
            self._input = call.model._initial_epoch = None

    def fit_without_snapshots(self, call: FitCall, obstacle: ProtectionReport) -> Any:
        """Run a fit that this callback cannot follow.

        Raises StateError if a restart would lose a part that the script has named.
        """
        parts = [part for name, part in self._named.items() if name != "elastic"]
        if self._run._session.stage.restored or not all(
            isinstance(part, Batches) for part in parts
        ):
            raise StateError(
                f"fit: {obstacle.reason}, so KeepStep cannot save the parts that you named. "
                f"{obstacle.remedy}"
            )

        def move_to_epoch(epoch: int, logs: Any) -> None:  # no step moves them
            for data in parts:
                data.load_state_dict(data.state_dict() | {"epoch": epoch, "sample": 0})

        others = [callback for callback in call.callbacks if callback is not self]
        call.arguments["callbacks"] = [
            *others,
            call.package.callbacks.LambdaCallback(on_epoch_begin=move_to_epoch),
        ]
        return fit_with_backups(call, obstacle)

    # -- the beginning

    def begins_stage(self, model: Any) -> bool:
        """Return whether a fit of this model gets a state of its own.

        That of a new model does, such as in the next fold.
        """
        fits = _fits_of(self._run)
        if fits.restored:
            if (
                self._run._session.stages.is_automatic
                and model is not self._run._session.stage.parts.get("model")
            ):
                return True  # the number of such stages has a limit
            return (
                model not in _trained
                or self._run._session.stage.memory[IS_AUTOMATIC] != self.is_automatic
            )
        return not self._run._session.stage.restored

    def begin(self) -> None:
        """Restore the state and find where to resume, before any other callback learns that
        training begins.
        """
        refuse_keras_backend("KeepStep callback")
        # A variable in tf_keras.
        executions = int(tf.convert_to_tensor(getattr(self.model, "steps_per_execution", 1)))
        if executions != 1:
            raise StateError(
                f"steps_per_execution is {executions}, but KeepStep counts every step. "
                "Set it to 1 in model.compile"
            )
        run = self._run
        fresh = self.begins_stage(self.model)
        source = self._input.find_batches() if self._input and not self.is_automatic else None
        if fresh:
            run._session.end_stage()
            if not self._restore():
                return
            run._session.stage.memory |= {
                "fits": _StageFits(restored=True),
                IS_AUTOMATIC: self.is_automatic,
            }
            _trained.add(self.model)
        self._warn_about_unsaved(source)
        stage = run._session.stage
        self._data = next(
            (
                part
                for part in stage.parts.values()
                if isinstance(part, Batches) and source in (None, part)
            ),
            None,
        )
        if source is None and self._data is None and run._session.environment.shm:
            risk = self._input.find_risk() if self._input else _OWN_LOOP
            if risk:
                run._session.warn(EventReason.STATE_NOT_SAVED, risk, risk)
        if source is not None and not legacy_keras.is_layer(self.model):
            fetch_in_graph(self.model)
        past = _fits_of(run).finished
        self._earlier_fits = len(past)
        self.skipped = False
        self._saved = None
        if run.should_stop:  # during an earlier fit
            self._skip()
            return
        if past:  # the script may have compiled the model again
            stage.accept_changes()
        self._whole_fit = self._track_callbacks(lambda *_: None)
        saved = stage.attach("fit", self._state)
        if saved is not None:
            self._load(saved)
        elif fresh and self._data is not None:
            self._first_epoch = self._data.epoch or self._first_epoch

    def _load(self, saved: dict[str, Any]) -> None:
        """Take over this fit's part of the saved state.

        Release 0.2 saved no positions and no seed.
        """
        fits = _fits_of(self._run)
        first = self._position.first_epoch
        fits.seed = saved.get("seed", fits.seed)
        if len(saved["past"]) > self._earlier_fits:  # this fit had finished before the restart
            self._position = (
                FitPosition(*saved["ends"][self._earlier_fits])
                if "ends" in saved
                else FitPosition(first, first + 1)
            )
            self._whole_fit.load_state_dict(saved["past"][self._earlier_fits])
            self._skip()
        elif len(saved["past"]) == self._earlier_fits:
            self._position = FitPosition(
                saved.get("first_epoch", 0),
                saved["epoch"],
                saved["batch"],
                saved.get("epoch_length"),
            )
            self._saved, self._logs = saved, saved["logs"]
            self._first_epoch = self.params["epochs"] if saved["stopped"] else saved["epoch"]
            for logger in self._csv_loggers():
                if logger.filename in saved["csv"]:  # otherwise CSVLogger would overwrite the file
                    os.truncate(
                        logger.filename,
                        min(saved["csv"][logger.filename], os.path.getsize(logger.filename)),
                    )
                    logger.append = True

    def _restore(self) -> bool:
        """Return whether the stage has begun."""
        self._run.restore(model=self.model, **self._named)
        return True

    def _warn_about_unsaved(self, source: Batches | None) -> None:
        parts = self._run._session.stage.parts
        expected = [(self.model, _LOST_MODEL), (source, _LOST_DATA)]
        expected += [
            (part, _LATE_PART.format(name=name))
            for name, part in self._named.items()
            if name not in (*parts, "elastic")
        ]
        for part, text in expected:
            if part is not None and all(part is not saved for saved in parts.values()):
                self._run._session.warn(EventReason.STATE_NOT_SAVED, text, text)

    def on_train_begin(self, logs: Any = None) -> None:
        if self._list is None:
            raise StateError(
                "KeepStep: pass the callback to model.fit(callbacks=[...]). "
                "It cannot run inside another callback"
            )
        if not self.skipped:
            self._others = self._track_callbacks(self._run._session.warn)
        if self._saved is not None:
            self._restore_again(self._saved)
        if self._input and self._data is None:
            self._prepare_input(self._input)
        self._move_to_first_epoch()

    def _prepare_input(self, data: FitInput) -> None:
        """Bring the data to the start of the saved epoch.

        A skipped fit needs that too, because the next one may use its dataset.
        """
        position = self._position
        epochs = self.params["epochs"]
        first = position.first_epoch
        is_over = self._first_epoch is not None and self._first_epoch >= epochs
        end = min(position.epoch, epochs)
        if first < end:
            if data.is_arrays and (is_over or not data.spans_epochs):
                first = end - 1  # earlier epochs leave no trace
            self._first_epoch = first
            self._replay_epochs(data, replace(position, epoch=end), is_over)
        if data.needs_seed:
            fits = _fits_of(self._run)
            fits.seed = fits.seed or secrets.randbits(48)
            data.set_seed(fits.seed + self._earlier_fits, first)

    def _replay_epochs(self, data: FitInput, end: FitPosition, is_over: bool) -> None:
        def arrive() -> None:
            self._restore_after_replay(self._saved)
            self.model.stop_training = is_over
            if replay.has_given_up:
                text = _SLOW_REPLAY.format(limit=limit_s)
                self._run._session.warn(EventReason.STATE_CHANGED, text, text)

        # Workers must read in step.
        limit_s = REPLAY_LIMIT_S if self._run.world_size == 1 else math.inf
        replay = EpochReplay(arrive, self._awaits_variables(), data, end, limit_s)
        self._start_replay(replay)

    def _start_replay(self, replay: ReplayCallback) -> None:
        self._patches.enter_context(replay.undo)
        replay.start(self.model, self._list)

    def _awaits_variables(self) -> bool:
        return getattr(self._run._session.framework, "awaits_variables", False)

    def _restore_after_replay(self, saved: dict[str, Any] | None) -> None:
        adapter: Any = self._run._session.framework
        if self._awaits_variables():
            adapter.awaits_variables = False
            self._run._session.stage.reapply()
            self._run._session.stage.accept_changes()
        if saved is not None:
            self._restore_again(saved)

    def _move_to_first_epoch(self) -> None:
        if self._first_epoch is not None and legacy_keras.is_layer(self.model):
            legacy_keras.start_at_epoch(self.model, self._first_epoch)
            self.model.history = self._history  # ``fit`` returns it, even if no epoch is left
        elif self._first_epoch is not None:
            # Keras reads this after the callbacks ran. BackupAndRestore sets it too; the last
            # callback wins.
            self.model._initial_epoch = self._first_epoch

    def _skip(self) -> None:
        """Skip this fit, without calling any other callback."""
        self._first_epoch = self.params["epochs"]
        del self._all[1:-1]
        self.skipped = True

    def _track_callbacks(self, warn: Callable[[EventReason, str, str], None]) -> AttributeTracker:
        parts = self._run._session.stage.parts | {
            "fit.model": self.model,
            "fit.optimizer": getattr(self.model, "optimizer", None),
        }
        self._run._session.stage.saves_attributes_of(self._all[1:-1])
        return AttributeTracker(name_by_class(self._all[1:-1]), parts, warn)

    def _restore_again(self, saved: dict[str, Any]) -> None:
        """Restore again: callbacks may have changed the state in ``on_train_begin`` or
        ``on_epoch_begin``.
        """
        self._run._session.stage.reapply()
        self._others.load_state_dict(saved["callbacks"])

    def _csv_loggers(self) -> list[Any]:
        return [
            logger
            for logger in self._all
            if isinstance(logger, _CSV_LOGGERS) and os.path.isfile(logger.filename)
        ]

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self.model._initial_epoch = None
        self._position.epoch = epoch
        self._position.batch = 0
        saved = self._saved
        self._saved = None
        if saved is None or not saved["batch"]:
            return
        if self._data is not None:
            self._continue_epoch(saved)
        elif self._input:
            batches = min(saved["batch"], self.params.get("steps") or math.inf)
            self._start_replay(BatchReplay(partial(self._continue_epoch, saved), batches))

    def _continue_epoch(self, saved: dict[str, Any]) -> None:
        self._position.batch = saved["batch"]
        self._restore_after_replay(saved)
        self._restore_metrics(saved["metrics"], self._data)

    def _restore_metrics(self, values: list[list[Any]], data: Batches | None) -> None:
        # Keras creates some in the first step.
        if data is not None and len(self._metric_variables()) < len(values):
            if legacy_keras.is_layer(self.model):
                legacy_keras.call_after_tracing(
                    self.model, lambda: assign_variables(self._metric_variables(), values)
                )
                return
            self.model._symbolic_build(data_batch=data.peek())
        assign_variables(self._metric_variables(), values)

    def _metric_variables(self) -> list[Any]:
        return [variable for metric in self.model.metrics for variable in metric.variables]

    # -- steps

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        get_fetch_timer().batch_begins(self.model)

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        self._position.batch += 1
        if self.model.stop_training or self._ends_epoch():
            self._last_batch_logs = dict(logs or {})
            self._ending.enter_context(self._run.phase("eval"))
            if self._data is not None and not self.model.stop_training:
                # Stop before Keras asks for one batch too many. That would draw random numbers, and
                # after a restart in the middle of an epoch Keras would take the length of the rest
                # for the length of every epoch.
                self.model.stop_training = _END_OF_EPOCH
            return
        self._run.step(**self._batch_metrics(logs))
        if self._run.should_stop:
            # The epoch continues after the restart, so the other callbacks must not see it end now.
            self._run._session.save_last_step()
            self.model.stop_training = True
            self._list.callbacks = [self]

    def _batch_metrics(self, logs: dict[str, Any] | None) -> dict[str, float]:
        return (
            legacy_keras.correct_batch_logs(self.model, _pick_numbers(logs))
            if legacy_keras.is_layer(self.model)
            else _pick_numbers(logs)
        )

    def _ends_epoch(self) -> bool:
        if self._data is not None:
            return self._data.ends_epoch
        return bool(self._position.batch == self.params.get("steps"))

    def reset_stop(self) -> None:
        """Reset the stop flag before validation and the other callbacks."""
        if self.model.stop_training == _END_OF_EPOCH:
            self.model.stop_training = False

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        if self._list.callbacks != self._all:  # the job is being stopped
            self._list.callbacks = self._all
            return
        position = self._position
        if position.epoch_length is None and not self.params.get("steps") and self._data is None:
            position.epoch_length = position.batch
        position.epoch, position.batch, self._logs = epoch + 1, 0, _pick_numbers(logs)
        if self._last_batch_logs is None:
            return
        metrics = self._batch_metrics(self._last_batch_logs) | self._logs
        self._last_batch_logs = None
        self._ending.close()
        self._run.step(**metrics)
        if self._run.should_stop:
            self._run._session.save_last_step()
            self.model.stop_training = True

    def on_test_begin(self, logs: Any = None) -> None:
        if self._last_batch_logs is None:
            self._ending.enter_context(self._run.phase("eval"))

    def on_test_batch_end(self, batch: int, logs: Any = None) -> None:
        PROGRESS.show()
        if self._list.callbacks != self._all:
            self.model.stop_evaluating = True  # the job is being stopped

    def on_test_end(self, logs: Any = None) -> None:
        if self._last_batch_logs is None:
            self._ending.close()

    def on_train_end(self, logs: Any = None) -> None:
        self._first_epoch = None
        ended = self._whole_fit.state_dict()
        for state in ended.values():
            state.pop("best_weights", None)  # as large as the model, and no longer needed
        _fits_of(self._run).finished.append(ended)
        _fits_of(self._run).ends.append(astuple(self._position))

    def fill_logs(self, logs: dict[str, Any]) -> None:
        """Fill in the logs for ``on_train_end`` if there was no epoch left to train."""
        if not logs:
            logs.update(self._logs)

    def _state(self) -> dict[str, Any]:
        return {
            "past": _fits_of(self._run).finished[: self._earlier_fits],
            "ends": _fits_of(self._run).ends[: self._earlier_fits],
            "seed": _fits_of(self._run).seed,
            **vars(self._position),
            "epochs": self.params["epochs"],
            "stopped": bool(self.model.stop_training),
            "logs": self._logs,
            "metrics": read_variables(self._metric_variables()),
            "callbacks": self._others.state_dict(),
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


def _pick_numbers(logs: dict[str, Any] | None) -> dict[str, float]:
    """Return the numbers among the logs; other callbacks may add anything."""
    found = {}
    for name, value in (logs or {}).items():
        try:
            found[name] = float(value)
        except (TypeError, ValueError):
            continue
    return found


def _set_model(set_model: Any, callback_list: Any, model: Any) -> None:
    """Show KeepStep its list. Keras calls this once the list is complete."""
    set_model(callback_list, model)
    for callback in callback_list.callbacks:
        if isinstance(callback, KeepStep) and model is not None:
            callback.join_list(callback_list)


for _package in legacy_keras.PACKAGES:
    CALLBACK_ORDER.wrap(_package.callbacks.CallbackList, set_model=_set_model)
