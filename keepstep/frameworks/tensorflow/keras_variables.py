"""Reads and assigns the variables of Keras and TensorFlow, replica by replica.

Importing it loads neither.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import cycle
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    import keras
    import tensorflow as tf


def read_variables(
    variables: Iterable[keras.Variable | tf.Variable],
) -> list[list[np.ndarray[Any, Any]]]:
    """Return the values of each variable: one, or one per replica if replicas differ until they are
    read.
    """
    return [
        [np.asarray(replica.numpy()) for replica in _list_distinct_replicas(variable)]
        for variable in variables
    ]


def assign_variables(
    variables: Iterable[keras.Variable | tf.Variable], values: list[list[Any]]
) -> None:
    """Restore values from ``read_variables``.

    Raises ValueError if the number of variables has changed.
    """
    for variable, saved in zip(variables, values, strict=True):
        for replica, value in pair_with_replicas(
            variable, _list_distinct_replicas(variable), saved
        ):
            replica.assign(value)


def pair_with_replicas(
    variable: keras.Variable | tf.Variable, replicas: Sequence[tf.Variable], saved: Sequence[Any]
) -> Iterable[tuple[tf.Variable, Any]]:
    """Pair each replica with a saved value.

    With another number of devices, partial sums keep their total, and other values repeat.
    """
    inner = unwrap_variable(variable)
    if len(saved) != len(replicas):
        # Each replica of such a variable, such as a metric's total, holds only its own
        # contribution. TensorFlow adds them up when the variable is read.
        is_partial_sum = inner.synchronization.name == "ON_READ" and inner.aggregation.name == "SUM"
        if is_partial_sum:  # the first replica gets the total, and the others get zeros
            saved = [sum(saved), *(np.zeros_like(saved[0]) for _ in replicas)]
    # ``zip`` drops surplus values, and ``cycle`` repeats them if there are too few.
    return zip(replicas, cycle(saved))


def variables_of(value: Any) -> list[Any] | None:
    """Return the variables of a Keras object or a variable itself, and None for anything else."""
    # Recognize their classes by module name, so that we need not import either library.
    if not any(
        kind.__module__.partition(".")[0] in ("keras", "tf_keras", "tensorflow")
        for kind in type(value).__mro__
    ):
        return None
    # A variable has these two methods. Layers, optimizers and metrics list their ``variables``.
    if hasattr(value, "assign") and hasattr(value, "numpy"):
        return [value]
    variables = getattr(value, "variables", None)
    return list(variables) if isinstance(variables, list | tuple) else None


def unwrap_variable(variable: Any) -> Any:
    """Return the TensorFlow variable inside a Keras 3 variable, or inside a mixed precision
    variable of tf_keras.
    """
    # Ask the class: asking a distributed variable for a missing attribute may start a collective.
    has_value_property = isinstance(getattr(type(variable), "value", None), property)
    if has_value_property and hasattr(type(variable), "assign"):  # a Keras 3 variable
        return variable.value
    return getattr(variable, "__dict__", {}).get("_variable", variable)


def replicas_of(variable: keras.Variable | tf.Variable) -> Sequence[tf.Variable]:
    """Return this process's copies of a variable."""
    inner = unwrap_variable(variable)
    is_distributed = isinstance(getattr(type(inner), "values", None), property)
    return inner.values if is_distributed else [variable]


def _list_distinct_replicas(variable: keras.Variable | tf.Variable) -> Sequence[tf.Variable]:
    """Return the variable's replicas if their values may differ, and else only the variable.

    The replicas of an ON_READ variable differ by design, and are only combined when it is read.
    """
    inner = unwrap_variable(variable)
    replicas = replicas_of(variable)
    is_undistributed = replicas[0] is variable
    if is_undistributed or inner.synchronization.name == "ON_READ":
        return replicas
    # Nothing keeps the replicas of such a variable equal. The metrics of Keras 3.5 use them.
    may_differ = inner.aggregation.name == "NONE" and not inner.trainable
    return replicas if may_differ else [variable]
