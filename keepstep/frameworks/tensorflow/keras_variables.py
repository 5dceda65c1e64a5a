"""Reads and assigns the variables of Keras and TensorFlow, replica by replica.

Importing it loads neither.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import cycle
from typing import Any

import numpy as np


def read_variables(variables: Iterable[Any]) -> list[list[Any]]:
    """Return the values of each variable: one, or one per replica if replicas differ until they are
    read.
    """
    return [
        [np.asarray(replica.numpy()) for replica in _replicas(variable)] for variable in variables
    ]


def assign_variables(variables: Iterable[Any], values: list[list[Any]]) -> None:
    """Restore values from ``read_variables``.

    Raises ValueError if the number of variables has changed.
    """
    for variable, saved in zip(variables, values, strict=True):
        for replica, value in pair_with_replicas(variable, _replicas(variable), saved):
            replica.assign(value)


def pair_with_replicas(
    variable: Any, replicas: Sequence[Any], saved: Sequence[Any]
) -> Iterable[tuple[Any, Any]]:
    """Pair each replica with a saved value.

    With another number of devices, partial sums keep their total, and other values repeat.
    """
    inner = unwrap_variable(variable)
    if len(saved) != len(replicas) and (inner.synchronization.name, inner.aggregation.name) == (
        "ON_READ",
        "SUM",
    ):
        saved = [sum(saved), *(np.zeros_like(saved[0]) for _ in replicas)]
    return zip(replicas, cycle(saved))


def variables_of(value: Any) -> list[Any] | None:
    """Return the variables of a Keras object or a variable itself, and None for anything else."""
    if not any(
        kind.__module__.partition(".")[0] in ("keras", "tf_keras", "tensorflow")
        for kind in type(value).__mro__
    ):
        return None
    if hasattr(value, "assign") and hasattr(value, "numpy"):
        return [value]
    variables = getattr(value, "variables", None)
    return list(variables) if isinstance(variables, list | tuple) else None


def unwrap_variable(variable: Any) -> Any:
    """Return the TensorFlow variable inside a Keras 3 variable, or inside a mixed precision
    variable of tf_keras.
    """
    if isinstance(getattr(type(variable), "value", None), property) and hasattr(
        type(variable), "assign"
    ):
        return variable.value
    return getattr(variable, "__dict__", {}).get("_variable", variable)


def replicas_of(variable: Any) -> Any:
    """Return this process's copies of a variable."""
    inner = unwrap_variable(variable)
    return (
        inner.values if isinstance(getattr(type(inner), "values", None), property) else [variable]
    )


def _replicas(variable: Any) -> Any:
    inner = unwrap_variable(variable)
    replicas = replicas_of(variable)
    if replicas[0] is variable or inner.synchronization.name == "ON_READ":
        return replicas
    # As the metrics of Keras 3.5 do.
    may_differ = inner.aggregation.name == "NONE" and not inner.trainable
    return replicas if may_differ else [variable]
