"""What a trial measures in TensorFlow: the size of gradients, and an all-reduce."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

import numpy as np
import tensorflow as tf

from keepstep.frameworks.base import PreparedAllReduce
from keepstep.frameworks.tensorflow.keras_variables import unwrap_variable


def gradient_bytes(parts: Collection[Any], optimizer_count: int) -> int | None:
    """Return the bytes of one step's gradients, which equal those of the trainable variables.

    ``parts`` are the objects that the script has passed to ``run.restore``. Return None if they
    have no trainable floats. Also return None if there are more models than optimizers, because
    one may be a teacher or an averaged copy, which gets no gradients.
    """
    variables_by_model = [
        trainable
        for part in parts
        if hasattr(type(part), "trainable_variables") and (trainable := part.trainable_variables)
    ]
    single_variables = [
        part for part in parts if isinstance(unwrap_variable(part), tf.Variable) and part.trainable
    ]
    if len(variables_by_model) > max(1, optimizer_count):
        return None
    # Count a variable only once, even if several parts share it.
    variables = {
        id(variable): variable
        for group in (*variables_by_model, single_variables)
        for variable in group
    }.values()
    sizes = ((math.prod(variable.shape), tf.as_dtype(variable.dtype)) for variable in variables)
    return sum(count * dtype.size for count, dtype in sizes if dtype.is_floating) or None


def prepare_all_reduce(
    strategy: tf.distribute.Strategy, values: np.ndarray[Any, Any]
) -> PreparedAllReduce:
    """Put a float32 vector on this rank's devices, ready to be summed over all ranks."""
    local_device_count = len(strategy.extended.worker_devices)
    # Each local device gets an equal share, so that together they add ``values`` once.
    copies = strategy.run(lambda: tf.identity(values / local_device_count))

    def on_replica(copy: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        # An argument has no device, so ``identity`` puts it on this replica's.
        total = tf.distribute.get_replica_context().all_reduce("SUM", tf.identity(copy))
        return total, total[0]

    graph = tf.function(
        lambda copies: strategy.experimental_local_results(strategy.run(on_replica, (copies,))),
        autograph=False,
    )

    def run() -> tf.Tensor:
        total, first_element = graph(copies)[0]
        # Wait for the GPU by reading one element, because copying all would add to the time.
        first_element.numpy()
        return total

    return PreparedAllReduce(run, np.asarray)
