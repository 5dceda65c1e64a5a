"""Adds KeepStep's callback to a ``fit`` whose script has not done so."""

from __future__ import annotations

from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

import tensorflow as tf

from keepstep.frameworks.gpu_presence import require_gpus
from keepstep.frameworks.tensorflow.adapter import TensorFlowAdapter, is_optimizer
from keepstep.integrations.keras.callback import KeepStep
from keepstep.integrations.keras.fallback import FitCall, fit_with_backups
from keepstep.integrations.trainers.entry import describe_keras, find_limit
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.stages.caller import find_caller
from keepstep.run.start import current_or_start
from keepstep.run.step_down import find_run
from keepstep.run.training import TrainerOptions
from keepstep.state.tree import StateError, flatten_tree

if TYPE_CHECKING:
    import keras

_SKIPPED = (
    "KeepStep skipped a fit that had finished before the restart. "
    "The code up to the next fit runs with the newest weights, "
    "so what it saves or evaluates differs. "
    "To avoid that, add the callback keepstep.keras.KeepStep and check its `skipped`"
)
MAX_FITS_PER_MODEL = 1000  # each snapshot holds the callbacks' state of them all
_TOO_MANY_FITS = ProtectionReport(
    ProtectionLevel.NONE,
    f"KeepStep takes snapshots of only the first {MAX_FITS_PER_MODEL} fits of a model",
    "Call run.restore and run.step in your loop",
)
_fit_counts: WeakKeyDictionary[keras.Model, int] = WeakKeyDictionary()


class _PassiveTensorFlowAdapter(TensorFlowAdapter):
    """Leaves the devices, the strategy and the seeds as the script has made them."""

    @classmethod
    def join(cls, config: RankConfig) -> TensorFlowAdapter:
        require_gpus("TensorFlow", len(tf.config.list_physical_devices("GPU")))
        return cls("none", None)


def check_state(model: keras.Model) -> None:
    """Raise an error if a snapshot of the model would fail."""
    run = find_run()
    if run is not None and not isinstance(run.adapter, TensorFlowAdapter):
        raise StateError("this process takes snapshots of another framework")
    if model not in _fit_counts:
        replicated, rank_local = TensorFlowAdapter("none", None).capture({"model": model})
        flatten_tree((replicated, rank_local.tree()))


def fit_with_snapshots(call: FitCall) -> keras.callbacks.History:
    """Run the fit with our callback, or with backups if the script trains too often.

    Raises SystemExit if the job is being stopped.
    """
    run = current_or_start("tensorflow", _PassiveTensorFlowAdapter)
    model = call.model
    adapter = run.adapter
    assert isinstance(adapter, TensorFlowAdapter)
    _fit_counts[model] = _fit_counts.get(model, 0) + 1
    if _fit_counts[model] > MAX_FITS_PER_MODEL:
        return fit_with_backups(call, _TOO_MANY_FITS)
    # The script has not called keepstep.start, so take the strategy from its model.
    if isinstance(adapter, _PassiveTensorFlowAdapter):
        adapter.strategy = model.distribute_strategy
    # The model's part covers only ``model.optimizer``. Further ones, as in a GAN, need their own.
    extra_optimizers = {
        f"model_{name}": value
        for name, value in vars(model).items()
        if is_optimizer(value) and value is not getattr(model, "optimizer", None)
    }
    callback = KeepStep(run, **extra_optimizers)
    caller = None
    if run.parts.get("model") is not model:
        limit = find_limit(run)
        if limit:
            return fit_with_backups(call, limit)
        caller = find_caller(describe_keras(model, call.arguments["batch_size"]))
    # Several workers could not agree on going on without snapshots.
    fall_back = (lambda report: report) if run.world_size == 1 else None
    callback.options = TrainerOptions(caller, is_added=True, fall_back=fall_back)
    call.arguments["callbacks"] = [*call.callbacks, callback]
    adapter.is_unasked = True
    try:
        history = callback.run_fit(call)
    finally:
        adapter.is_unasked = False
    if run.should_stop:
        raise SystemExit(0)  # the rest of the script would test or publish a half-trained model
    if callback.skipped:
        run.warn(EventReason.STATE_CHANGED, _SKIPPED, _SKIPPED)
    run.leave_trainer(ends_training=False)  # the model's next fit continues the stage
    return history
