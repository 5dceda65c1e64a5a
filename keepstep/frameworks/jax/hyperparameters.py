"""Applies changed hyperparameters to the restored state of ``optax.inject_hyperparams``.

See ``keepstep.state.hyperparameters``.
Other Optax optimizers keep their settings in functions, so the script's values count anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import jax
import numpy as np

from keepstep.frameworks.jax.arrays import array_to_node
from keepstep.state.hyperparameters import (
    HyperparameterChange,
    PartHyperparameters,
    format_value,
    rescale_rate,
)


class JaxHyperparameters(PartHyperparameters):
    """Applies changed hyperparameters to restored Optax state.

    ``leaves_of`` returns the leaves of a part by path.

    ``with_leaves(name, part, nodes)`` returns the part with some replaced.
    """

    def __init__(
        self,
        parts: Mapping[str, Any],
        leaves_of: Callable[[Any], dict[str, Any]],
        with_leaves: Callable[[str, Any, dict[str, Any]], Any],
    ) -> None:
        super().__init__(parts)
        self._leaves_of = leaves_of
        self._with_leaves = with_leaves
        self._records = {
            name: {path: _read(leaf) for path, leaf in self._hyperparameters(part).items()}
            for name, part in parts.items()
        }

    def _hyperparameters(self, part: Any) -> dict[str, Any]:
        named = {
            path: leaf
            for path, leaf in self._leaves_of(part).items()
            if "hyperparams" in path and "hyperparams_states" not in path
        }
        return {
            path: leaf
            for path, leaf in named.items()
            if isinstance(leaf, jax.Array) and not leaf.shape and not leaf.is_deleted()
        }

    def optimizers(self) -> dict[str, Any]:
        return self._records

    def merge_optimizers(
        self, parts: dict[str, Any], old: dict[str, Any]
    ) -> tuple[dict[str, Any], list[HyperparameterChange]]:
        parts = dict(parts)
        changes = []
        for name, record in self._records.items():
            edited = {
                path: old[name][path]
                for path, new in record.items()
                if old.get(name, {}).get(path, new) != new
            }
            leaves = self._hyperparameters(parts[name]) if edited else {}
            nodes = {}
            for path, before in edited.items():
                value = rescale_rate(before, record[path], _read(leaves[path]))
                change = HyperparameterChange(name + path, before, record[path])
                nodes[path] = array_to_node(leaves[path]) | {
                    "data": np.asarray(value, leaves[path].dtype)
                }
                changes.append(
                    change
                    if value == change.new
                    else replace(change, note=f"its schedule is now at {format_value(value)}")
                )
            if nodes:
                parts[name] = self._with_leaves(name, parts[name], nodes)
        return parts, changes


def _read(leaf: Any) -> float:
    return float(array_to_node(leaf)["data"])
