"""Reads and assigns the variables of Keras and TensorFlow, replica by replica. It imports neither.

An optimizer keeps some settings in variables: a constant rate, and all numbers of the legacy
optimizers. If the script has changed one, we apply that after the restore. For the others,
including schedules, the script's values count anyway, and we only report them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import cycle
from typing import TYPE_CHECKING, Any

import numpy as np

from keepstep.state.hyperparameters import (
    HyperparameterChange,
    PartHyperparameters,
    describe_rate_change,
    find_changes,
    rescale_rate,
    to_plain_value,
)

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


RATE = "learning_rate"


class KerasHyperparameters(PartHyperparameters):
    """Applies a changed learning rate to restored Keras optimizers.

    ``optimizer_of`` returns the optimizer of a part, or None.
    """

    def __init__(self, parts: Mapping[str, Any], optimizer_of: Callable[[Any], Any]) -> None:
        super().__init__()
        self._optimizer_of = optimizer_of
        self._optimizers: dict[str, keras.Optimizer] = {}
        self._records: dict[str, dict[str, Any]] = {}
        self.follow(parts)

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Record the config of each optimizer among the parts that we have not seen yet."""
        super().follow(parts)
        for name, part in parts.items():
            optimizer = self._optimizer_of(part)
            inner = getattr(optimizer, "inner_optimizer", optimizer)  # loss scaling wraps it
            if inner is None or any(inner is known for known in self._optimizers.values()):
                continue
            # A script may compile again between fits, so we count the optimizers that a part has
            # had.
            number = self._records.get(name, {}).get("number", 0) + 1
            self._records[name] = {"number": number, "config": _read_config(inner)}
            self._optimizers[name] = inner

    def optimizers(self) -> dict[str, Any]:
        return self._records

    def merge_optimizers(
        self, parts: dict[str, Any], old: dict[str, Any]
    ) -> tuple[dict[str, Any], list[HyperparameterChange]]:
        """Apply the settings that the script has changed. Return the parts, and the changes.

        The optimizers change in place, so ``parts`` is returned as it is. ``old`` has the number
        and the config of each part's optimizer, as the script that saved the state had recorded
        them.
        """
        changes = []
        for name, record in self._records.items():
            # "number" counts the optimizers that the part has had, one for each ``compile``.
            if name not in old or old[name]["number"] != record["number"]:
                continue  # the saved state is that of another optimizer
            variables = _find_setting_variables(self._optimizers[name])
            for change in find_changes(name, old[name]["config"], record["config"]):
                key = change.name.removeprefix(f"{name}.")
                if (
                    key in variables
                    and isinstance(change.old, float)
                    and isinstance(change.new, float)
                ):
                    # The restore has overwritten this variable. Set the new value, times the factor
                    # by which training has changed the old one.
                    value = rescale_rate(change.old, change.new, _read_scalar(variables[key]))
                    for replica in replicas_of(variables[key]):
                        replica.assign(value)
                    change = describe_rate_change(change.name, change.old, change.new, value)
                changes.append(change)
        return parts, changes


def _find_setting_variables(optimizer: keras.Optimizer) -> dict[str, Any]:
    """Return the settings that the optimizer keeps in variables, by their key in its config."""
    # A current optimizer keeps its rate in ``_learning_rate``, and a legacy one all its numbers in
    # ``_hyper``. Unlike a plain number or a schedule, a variable has ``assign``.
    settings = {
        RATE: getattr(optimizer, "_learning_rate", None),
        **getattr(optimizer, "_hyper", {}),
    }
    return {key: value for key, value in settings.items() if hasattr(type(value), "assign")}


def _read_scalar(variable: keras.Variable) -> float:
    return float(replicas_of(variable)[0].numpy())


def _read_config(optimizer: keras.Optimizer) -> Any:
    """Return the optimizer's settings as plain values that do not change when it is built."""
    try:
        config = to_plain_value(optimizer.get_config())
    except (NotImplementedError, TypeError, ValueError):  # a schedule of the user's
        config = {
            key: _read_scalar(variable)
            for key, variable in _find_setting_variables(optimizer).items()
        }
    # Round to float32, as a legacy optimizer does when it moves its numbers into variables.
    return {
        key: float(np.float32(value)) if type(value) is float else value
        for key, value in config.items()
        if key != "name"
    }
