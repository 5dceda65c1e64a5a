"""Takes snapshots of a ``fit`` whose script has not added the callback. An undisturbed run computes what it would without KeepStep."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

import keepstep.run
from keepstep.accelerators.presence import require_gpus
from keepstep.frameworks.tensorflow.adapter import TensorFlow, is_optimizer
from keepstep.frameworks.tensorflow.keras_call import FitCall
from keepstep.keras import KeepStep
from keepstep.protocol.rank_config import RankConfig
from keepstep.reasons import EventReason
from keepstep.snapshot.tree import StateError, flatten

_SKIPPED = (
    "KeepStep skipped a fit that had finished before the restart. The code up to the next fit runs with the newest weights, "
    "so what it saves or evaluates differs. To avoid that, add the callback keepstep.keras.KeepStep and check its `skipped`"
)
_OTHER_LENGTH = (
    "This fit has epochs={now}, but had epochs={before} before the restart. KeepStep resumes after epoch {epoch}. "
    "If your script subtracts finished epochs itself, it now trains too few: pass initial_epoch instead"
)


class _RunningTensorFlow(TensorFlow):
    """Leaves the devices, the strategy and the seeds as the script has made them."""

    @classmethod
    def join(cls, environment: RankConfig) -> TensorFlow:
        require_gpus("TensorFlow", len(tf.config.list_physical_devices("GPU")))
        return cls("none", None)


def check_state(model: Any) -> None:
    """Raise an error if a snapshot of the model would fail."""
    run = keepstep.run._started
    if run is not None and not isinstance(run._session.framework, TensorFlow):
        raise StateError("this process takes snapshots of another framework")
    shared, own = TensorFlow("none", None).capture({"model": model})
    flatten((shared, own.tree()))


def fit_with_snapshots(call: FitCall) -> Any:
    """Return the result of the fit. Raises SystemExit if the job is being stopped."""
    run, model = keepstep.run.current_or_start("tensorflow", _RunningTensorFlow), call.model
    adapter = run._session.framework
    assert isinstance(adapter, TensorFlow)
    if isinstance(adapter, _RunningTensorFlow):
        run.strategy = adapter.strategy = model.distribute_strategy
    main = getattr(model, "optimizer", None)
    optimizers = {f"model_{name}": value for name, value in vars(model).items() if is_optimizer(value) and value is not main}
    callback = _AutomaticKeepStep(run, **optimizers)
    if callback.begins_stage(model):
        run._session.end_stage()
        if run.steps:
            call.create_variables()
    adapter.is_unasked = True
    try:
        history = call.run(callbacks=[*call.callbacks, callback])
    finally:
        adapter.is_unasked = False
    if run.should_stop:
        raise SystemExit(0)  # the rest of the script would test or publish a half-trained model
    if callback.skipped:
        run._session.warn(EventReason.STATE_CHANGED, _SKIPPED, _SKIPPED)
    run._session.leave_trainer()
    return history


class _AutomaticKeepStep(KeepStep):
    is_automatic = True

    def on_train_begin(self, logs: Any = None) -> None:
        super().on_train_begin(logs)
        self._run._session.take_script()  # this fit may continue the stage of the last one
        self._is_first_batch = True
        epochs = self.params["epochs"]
        if self._saved is not None and self._saved.get("epochs", epochs) > epochs:
            text = _OTHER_LENGTH.format(now=epochs, before=self._saved["epochs"], epoch=self._saved["epoch"])
            self._run._session.warn(EventReason.STATE_CHANGED, text, text)

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        if self._is_first_batch:  # it may have created variables
            self._is_first_batch = False
            self._run._session.stage.accept_changes()
        super().on_train_batch_end(batch, logs)
