"""Takes snapshots of a ``fit`` whose script has not added the callback.

An undisturbed run computes what it would without KeepStep.

A *stage* is the training of one model, and may have many fits. Its ``memory`` is a dict that lasts
as long as the stage. To *abandon* a model, or to *step down*, is to give up its snapshots. Its
later fits then resume from *backups*, which are Keras's own weight files.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

import tensorflow as tf

import keepstep.run
from keepstep.frameworks.gpu_presence import require_gpus
from keepstep.frameworks.tensorflow.adapter import TensorFlowAdapter, is_optimizer
from keepstep.integrations.keras.callback import KeepStep
from keepstep.integrations.keras.fallback import fit_with_backups
from keepstep.integrations.keras.fit_call import FitCall
from keepstep.integrations.trainers.fallback import StepDownHandler
from keepstep.integrations.trainers.hyperparameters import describe_keras
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.protocol.rank_config import RankConfig
from keepstep.reasons import EventReason
from keepstep.state.tree import StateError, flatten_tree

if TYPE_CHECKING:
    import keras

_SKIPPED = (
    "KeepStep skipped a fit that had finished before the restart. "
    "The code up to the next fit runs with the newest weights, "
    "so what it saves or evaluates differs. "
    "To avoid that, add the callback keepstep.keras.KeepStep and check its `skipped`"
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
MAX_FITS_PER_STAGE = 1000  # each snapshot holds the callbacks' state of them all
_FIT_COUNT = "fit_count"
_STEP_DOWN = "step_down"  # in the memory of a stage, which may have many fits


class _Abandonment(NamedTuple):
    """Why KeepStep has given up taking snapshots of a model."""

    step_down: StepDownHandler
    reason: str
    remedy: str


_abandoned: WeakKeyDictionary[keras.Model, _Abandonment] = WeakKeyDictionary()


class _PassiveTensorFlowAdapter(TensorFlowAdapter):
    """Leaves the devices, the strategy and the seeds as the script has made them."""

    @classmethod
    def join(cls, config: RankConfig) -> TensorFlowAdapter:
        require_gpus("TensorFlow", len(tf.config.list_physical_devices("GPU")))
        return cls("none", None)


def check_state(model: keras.Model) -> None:
    """Raise an error if a snapshot of the model would fail."""
    run = keepstep.run._started
    if run is not None and not isinstance(run._session.framework, TensorFlowAdapter):
        raise StateError("this process takes snapshots of another framework")
    # An abandoned model gets no snapshot, so none can fail.
    if model in _abandoned:
        return
    is_already_saved = run is not None and run._session.stage.parts.get("model") is model
    if is_already_saved:
        return
    # Do what a snapshot does, only to see whether that raises.
    replicated, rank_local = TensorFlowAdapter("none", None).capture({"model": model})
    flatten_tree((replicated, rank_local.tree()))


def fit_with_snapshots(call: FitCall) -> keras.callbacks.History:
    """Run the fit with our callback, or with backups if we have given up the model's snapshots.

    Raises SystemExit if the job is being stopped.
    """
    run = keepstep.run.current_or_start("tensorflow", _PassiveTensorFlowAdapter)
    model = call.model
    adapter = run._session.framework
    assert isinstance(adapter, TensorFlowAdapter)
    # The script has not called keepstep.start, so take the strategy from its model.
    if isinstance(adapter, _PassiveTensorFlowAdapter):
        adapter.strategy = model.distribute_strategy
        run.strategy = adapter.strategy
    # The model's part covers only ``model.optimizer``. Further ones, as in a GAN, need parts of
    # their own.
    main_optimizer = getattr(model, "optimizer", None)
    extra_optimizers = {
        f"model_{name}": value
        for name, value in vars(model).items()
        if is_optimizer(value) and value is not main_optimizer
    }
    callback = _AutomaticKeepStep(run, **extra_optimizers)
    # ``_prepare_stage`` abandons the model if that happened before the restart, and ``_count_fit``
    # does so after too many fits. So check again after each.
    if model not in _abandoned and callback.begins_stage(model):
        _prepare_stage(run, call)
    if model not in _abandoned:
        _count_fit(run, model)
    if model in _abandoned:
        step_down, reason, remedy = _abandoned[model]
        return fit_with_backups(
            call,
            ProtectionReport(ProtectionLevel.OWN_CHECKPOINTS, reason, remedy),
            step_down.announce,
        )
    call.arguments["callbacks"] = [*call.callbacks, callback]
    # The script has not asked for snapshots, so the adapter must accept a model that is not built
    # yet.
    adapter.is_unasked = True
    try:
        history = callback.run_fit(call)
    finally:
        adapter.is_unasked = False
    if run.should_stop:
        raise SystemExit(0)  # the rest of the script would test or publish a half-trained model
    # This fit had finished before the restart, so it has trained nothing now.
    if callback.skipped:
        run._session.warn(EventReason.STATE_CHANGED, _SKIPPED, _SKIPPED)
    # The script may now work for any time without steps, and that must not look like a hang.
    run._session.leave_trainer()
    return history


def _prepare_stage(run: keepstep.run.Run, call: FitCall) -> None:
    """Set up the stage of a new model. Abandon the model if it stepped down before the restart."""
    run._session.end_stage()
    hyperparameters = describe_keras(call.model, call.arguments["batch_size"])
    # The next restore uses these to find the saved state of this very model.
    run._session.stages.upcoming = hyperparameters
    step_down = StepDownHandler(hyperparameters)
    run._session.stage.memory[_STEP_DOWN] = step_down
    run._session.stage.memory[_FIT_COUNT] = 0
    # If the model has a snapshot from before it stepped down, ``repeat`` returns False, and the
    # model resumes from that snapshot after all.
    earlier = step_down.recall()
    if earlier and step_down.repeat(earlier, has_checkpoint=False):
        _abandoned[call.model] = _Abandonment(step_down, earlier.reason, earlier.remedy)


def _count_fit(run: keepstep.run.Run, model: keras.Model) -> None:
    """Give up the model's snapshots after too many fits, as in reinforcement learning."""
    memory = run._session.stage.memory
    memory[_FIT_COUNT] += 1
    if memory[_FIT_COUNT] > MAX_FITS_PER_STAGE:
        memory[_STEP_DOWN].has_abandoned = True
        reason = f"KeepStep takes snapshots of only the first {MAX_FITS_PER_STAGE} fits of a model"
        remedy = "Call run.restore and run.step in your loop"
        _abandoned[model] = _Abandonment(memory[_STEP_DOWN], reason, remedy)


class _AutomaticKeepStep(KeepStep):
    """The callback that KeepStep adds by itself. If a snapshot fails, training goes on without."""

    is_automatic = True
    _step_down: StepDownHandler

    def _guard(self) -> AbstractContextManager[None]:
        """Return a context that gives up the snapshots on our errors, instead of raising them."""
        if self._run.world_size > 1:  # the workers could not agree on giving up
            return nullcontext()
        self._step_down = self._run._session.stage.memory[_STEP_DOWN]
        return self._step_down.guard(self._run._session, self._fall_back)

    def _fall_back(self, reason: str, remedy: str) -> None:
        """Give up the model's snapshots, and take our callbacks out of the running fit."""
        _abandoned[self.model] = _Abandonment(self._step_down, reason, remedy)
        self._eval_phase.close()
        self._callback_list.callbacks = self._other_callbacks()
        self._step_down.announce(ProtectionReport(ProtectionLevel.NONE, reason, remedy))

    def _restore(self) -> bool:
        with self._guard():
            return super()._restore()
        return False  # the guard has caught an error

    def on_train_begin(self, logs: Any = None) -> None:
        # If the model is abandoned, the restore has just failed and removed this callback. Keras
        # calls it anyway, from its old list of callbacks. Only set the epoch at which to start.
        if self.model in _abandoned:
            self._move_to_first_epoch()
            return
        super().on_train_begin(logs)
        # This fit may continue the stage of the last one, whose end has turned off the reports of
        # steps. Turn them on again.
        self._run._session.reattach_script()
        self._is_first_batch = True
        # ``_saved`` is the restored state of this fit. If the fit has fewer epochs now, the script
        # may have subtracted the finished ones. We skip those too, so it would train too few.
        epochs = self.params["epochs"]
        if self._saved is not None and self._saved.get("epochs", epochs) > epochs:
            text = _OTHER_LENGTH.format(
                now=epochs, before=self._saved["epochs"], epoch=self._saved["epoch"]
            )
            self._run._session.warn(EventReason.STATE_CHANGED, text, text)

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        if self._is_first_batch:  # it may have created variables
            self._is_first_batch = False
            self._accept_variables()
        with self._guard():
            super().on_train_batch_end(batch, logs)

    def _accept_variables(self) -> None:
        """Add the variables that the first batch created to the state. Warn if any start over."""
        session = self._run._session
        assert isinstance(session.framework, TensorFlowAdapter)
        # Raise if the saved state belongs to another model. That shows only once all variables
        # exist.
        session.framework.check_restored()
        session.stage.accept_changes()
        for difference in session.framework.unrestored:
            session.warn(EventReason.STATE_CHANGED, difference, _PARTLY_RESTORED.format(difference))

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        with self._guard():
            super().on_epoch_end(epoch, logs)

    def on_train_end(self, logs: Any = None) -> None:
        with self._guard():
            super().on_train_end(logs)
