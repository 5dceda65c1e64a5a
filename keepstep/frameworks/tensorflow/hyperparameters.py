"""Applies a changed learning rate to a restored Keras optimizer.

See ``keepstep.state.hyperparameters``.
Only settings in variables are restored: a constant rate, and all numbers of the legacy optimizers.
For the others, including schedules, the script's values count anyway, and we only report them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from keepstep.frameworks.tensorflow.keras_variables import replicas_of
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
