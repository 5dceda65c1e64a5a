"""Applies a changed learning rate to a restored Keras optimizer.

See ``keepstep.state.hyperparameters``.
Only settings in variables are restored: a constant rate, and all numbers of the legacy optimizers.
For the others, including schedules, the script's values count anyway, and we only report them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from keepstep.frameworks.tensorflow.keras_variables import replicas_of
from keepstep.state.hyperparameters import (
    HyperparameterChange,
    PartHyperparameters,
    find_changes,
    format_value,
    rescale_rate,
    to_plain_value,
)

RATE = "learning_rate"


class KerasHyperparameters(PartHyperparameters):
    """Applies a changed learning rate to restored Keras optimizers.

    ``optimizer_of`` returns the optimizer of a part, or None.
    """

    def __init__(self, parts: Mapping[str, Any], optimizer_of: Callable[[Any], Any]) -> None:
        super().__init__(parts)
        self._optimizer_of = optimizer_of
        self._optimizers: dict[str, Any] = {}
        self._records: dict[str, dict[str, Any]] = {}
        self.follow(parts)

    def follow(self, parts: Mapping[str, Any]) -> None:
        super().follow(parts)
        for name, part in parts.items():
            optimizer = self._optimizer_of(part)
            inner = getattr(optimizer, "inner_optimizer", optimizer)  # loss scaling wraps it
            if inner is not None and all(inner is not known for known in self._optimizers.values()):
                # A script may compile again between fits.
                number = self._records.get(name, {}).get("number", 0) + 1
                self._optimizers[name], self._records[name] = (
                    inner,
                    {"number": number, "config": _config(inner)},
                )

    def optimizers(self) -> dict[str, Any]:
        return self._records

    def merge_optimizers(
        self, parts: dict[str, Any], old: dict[str, Any]
    ) -> tuple[dict[str, Any], list[HyperparameterChange]]:
        changes = []
        for name, record in self._records.items():
            if name not in old or old[name]["number"] != record["number"]:
                continue
            variables = _variables(self._optimizers[name])
            for change in find_changes(name, old[name]["config"], record["config"]):
                key = change.name.removeprefix(f"{name}.")
                if (
                    key in variables
                    and isinstance(change.old, float)
                    and isinstance(change.new, float)
                ):
                    value = rescale_rate(change.old, change.new, _read(variables[key]))
                    for replica in replicas_of(variables[key]):
                        replica.assign(value)
                    change = replace(
                        change,
                        note=""
                        if value == change.new
                        else f"its schedule is now at {format_value(value)}",
                    )
                changes.append(change)
        return parts, changes


def _variables(optimizer: Any) -> dict[str, Any]:
    found = {RATE: getattr(optimizer, "_learning_rate", None), **getattr(optimizer, "_hyper", {})}
    return {key: value for key, value in found.items() if hasattr(type(value), "assign")}


def _read(variable: Any) -> float:
    return float(replicas_of(variable)[0].numpy())


def _config(optimizer: Any) -> Any:
    try:
        config = to_plain_value(optimizer.get_config())
    except (NotImplementedError, TypeError, ValueError):  # a schedule of the user's
        config = {key: _read(variable) for key, variable in _variables(optimizer).items()}
    # A legacy optimizer moves its numbers into variables when it is built.
    return {
        key: float(np.float32(value)) if type(value) is float else value
        for key, value in config.items()
        if key != "name"
    }
