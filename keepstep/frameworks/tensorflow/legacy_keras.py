"""What differs in tf_keras (Keras 2), which can ``fit`` on several workers.

The package is optional.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from keepstep.patches.tensorflow import LEGACY_RESUME

try:
    import tf_keras  # here, so that the launcher imports it and a restart does not
except ImportError:
    tf_keras = None

PACKAGES = (keras,) if tf_keras is None else (keras, tf_keras)


class DualKerasCallback(*(package.callbacks.Callback for package in PACKAGES)):  # type: ignore[misc]
    """A Keras 3 callback that tf_keras accepts too."""


def keep_seeds_in_variables() -> None:
    """Make new layers such as Dropout draw from a tf.random.Generator.

    By default, their state is hidden inside TensorFlow's kernels.
    """
    if tf_keras is not None:
        tf_keras.backend.experimental.enable_tf_random_generator()


def is_layer(part: Any) -> bool:
    """Whether it is a layer or a model of tf_keras."""
    return tf_keras is not None and isinstance(part, tf_keras.layers.Layer)


def hides_variables(part: Any) -> bool:
    """Whether it is an unbuilt model that refuses to list its variables."""
    if not is_layer(part) or part.built:
        return False
    try:
        list(part.variables)
    except ValueError:
        return True
    return False


def list_seed_variables(part: Any) -> list[tf.Variable]:
    """Return the state of the random layers in a part, which its ``variables`` leave out."""
    if not isinstance(part, tf.Module):
        return []
    layers = part._flatten_layers() if is_layer(part) else part.submodules
    generators = (
        getattr(vars(layer).get("_random_generator"), "_generator", None) for layer in layers
    )
    return [generator.state for generator in generators if generator is not None]


def optimizer_settings(optimizer: Any) -> list[tf.Variable]:
    """Return the learning rate and the loss scale, which an optimizer's ``variables`` leave out."""
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    settings = [getattr(inner, "_learning_rate", None), *getattr(inner, "_hyper", {}).values()]
    if tf_keras is not None and isinstance(optimizer, tf_keras.mixed_precision.LossScaleOptimizer):
        children = tf.train.TrackableView.children  # by their names in TensorFlow's checkpoints
        settings += children(children(optimizer)["loss_scale"]).values()
    return [value for value in settings if isinstance(value, tf.Variable)]


def start_at_epoch(model: tf_keras.Model, epoch: int) -> None:
    """Make the running ``fit`` start at ``epoch``.

    ``fit`` asks the model for its first epoch once, after ``on_train_begin``. We replace the method
    that it calls, and the replacement puts the original back when it runs.
    """

    def get_initial_epoch_and_step(*_: Any) -> tuple[int, int]:
        undo.close()
        return epoch, 0

    undo = LEGACY_RESUME.replace(
        model, _maybe_load_initial_counters_from_ckpt=get_initial_epoch_and_step
    )


def call_after_tracing(model: tf_keras.Model, action: Callable[[], None]) -> None:
    """Call ``action`` before the next training step, once tracing has created the metrics.

    An eager model never calls it.
    """
    train = model.train_function

    def first_step(iterator: Any) -> Any:
        undo.close()  # put the original ``train_function`` back for all later steps
        # This traces the step without running it.
        train.get_concrete_function(iterator)
        action()
        return train(iterator)

    if hasattr(train, "get_concrete_function"):
        undo = LEGACY_RESUME.replace(model, train_function=first_step)


def correct_batch_logs(model: tf_keras.Model, logs: dict[str, float]) -> dict[str, float]:
    """Return the logs of a batch without a mistake that ``fit`` makes on several workers.

    Each replica returns a metric's value that already covers all replicas. ``fit`` still sums these
    values if the reduction is "auto" or "sum", so we divide by the number of replicas.
    """
    strategy = model.distribute_strategy
    is_multi_worker = isinstance(strategy, tf.distribute.MultiWorkerMirroredStrategy)
    if not is_multi_worker or model.distribute_reduction_method not in ("auto", "sum"):
        return logs
    metric_names = {metric.name for metric in model.metrics}
    return {
        name: value / strategy.num_replicas_in_sync if name in metric_names else value
        for name, value in logs.items()
    }
