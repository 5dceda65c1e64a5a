"""Adds KeepStep's callback to a ``fit`` whose script has not done so."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import tensorflow as tf

from keepstep.frameworks.gpu_presence import require_gpus
from keepstep.frameworks.tensorflow.adapter import TensorFlowAdapter, is_optimizer
from keepstep.integrations.keras.callback import KeepStep
from keepstep.integrations.keras.fallback import FitCall, fit_with_backups
from keepstep.integrations.trainers.entry import describe_keras, find_limit
from keepstep.patches.tensorflow import FIT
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
    "The code after it has used or saved the model, which has the weights of a later fit. "
    "To avoid that, add the callback keepstep.keras.KeepStep and check its `skipped`"
)
MAX_FITS_PER_MODEL = 1000  # each snapshot holds the callbacks' state of them all
_TOO_MANY_FITS = ProtectionReport(
    ProtectionLevel.NONE,
    f"KeepStep takes snapshots of only the first {MAX_FITS_PER_MODEL} fits of a model",
    "Call run.restore and run.step in your loop",
)
_fit_counts: WeakKeyDictionary[keras.Model, int] = WeakKeyDictionary()
_use_watch = ExitStack()  # its wrappers last from a skipped fit to the next one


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
    _use_watch.close()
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
        _watch_use(call, lambda: run.warn(EventReason.STATE_CHANGED, _SKIPPED, _SKIPPED))
    run.leave_trainer(ends_training=False)  # the model's next fit continues the stage
    return history


def _watch_use(call: FitCall, warn: Callable[[], None]) -> None:
    """Call ``warn`` when the script runs the fit's model, reads its weights or saves them."""
    package = call.package
    weight_ids = set(map(id, call.model.weights))
    weight_classes = set(map(type, call.model.weights))

    def note_use(owner: Any) -> None:
        weights = owner.weights if isinstance(owner, package.layers.Layer) else [owner]
        is_saver = not isinstance(owner, (package.layers.Layer, *weight_classes))
        if is_saver or not weight_ids.isdisjoint(map(id, weights)):
            warn()

    def use(method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        tf.autograph.experimental.do_not_convert(note_use)(args[0] if args else None)
        return method(*args, **options)

    methods = dict.fromkeys(weight_classes, "numpy __array__") | {
        package.layers.Layer: "__call__",
        package.Model: "evaluate predict test_on_batch predict_on_batch save save_weights",
        tf.train.Checkpoint: "save write",
        tf.train.CheckpointManager: "save",
        tf.saved_model: "save",
    }
    for owner, names in methods.items():
        _use_watch.enter_context(FIT.wrap(owner, **dict.fromkeys(names.split(), use)))
