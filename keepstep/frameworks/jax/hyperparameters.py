"""Applies changed hyperparameters to the restored state of ``optax.inject_hyperparams``.

See ``keepstep.state.hyperparameters``.
Other Optax optimizers keep their settings in functions, so the script's values count anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from keepstep.frameworks.jax.arrays import array_to_node
from keepstep.state.hyperparameters import (
    HyperparameterChange,
    PartHyperparameters,
    describe_rate_change,
    rescale_rate,
)


class JaxHyperparameters(PartHyperparameters):
    """Applies changed hyperparameters to restored Optax state.

    ``leaves_of(part)`` returns the leaves of a part by path. ``with_leaves(name, part, nodes)``
    returns the part with some leaves replaced.
    """

    def __init__(
        self,
        parts: Mapping[str, Any],
        leaves_of: Callable[[Any], dict[str, Any]],
        with_leaves: Callable[[str, Any, dict[str, Any]], Any],
    ) -> None:
        super().__init__()
        self._leaves_of = leaves_of
        self._with_leaves = with_leaves
        # Note the script's own values now, before a restore replaces them with the saved ones.
        self._script_values = {
            name: {
                path: _read_scalar(leaf) for path, leaf in self._find_hyperparameters(part).items()
            }
            for name, part in parts.items()
        }

    def _find_hyperparameters(self, part: Any) -> dict[str, jax.Array]:
        """Return the scalars that ``optax.inject_hyperparams`` keeps in the part, by path."""
        # Optax keeps the values under "hyperparams", and the counters of their schedules under
        # "hyperparams_states".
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
        return self._script_values

    def merge_optimizers(
        self, parts: dict[str, Any], old: dict[str, Any]
    ) -> tuple[dict[str, Any], list[HyperparameterChange]]:
        """Apply the values that the script has changed. Return the new parts, and the changes.

        ``old`` is the result of ``optimizers`` for the script that saved the state.
        """
        parts = dict(parts)
        changes = []
        for name, new_values in self._script_values.items():
            old_values = old.get(name, {})
            edited_paths = [
                path for path, value in new_values.items() if old_values.get(path, value) != value
            ]
            if not edited_paths:
                continue
            restored_leaves = self._find_hyperparameters(parts[name])
            nodes = {}
            for path in edited_paths:
                leaf = restored_leaves[path]
                before, after = old_values[path], new_values[path]
                # Training may have changed the old value, as a schedule does. Keep that factor.
                value = rescale_rate(before, after, _read_scalar(leaf))
                # Replace only the data, so that the array keeps its type and its sharding.
                nodes[path] = array_to_node(leaf) | {"data": np.asarray(value, leaf.dtype)}
                changes.append(describe_rate_change(name + path, before, after, value))
            parts[name] = self._with_leaves(name, parts[name], nodes)
        return parts, changes


def _read_scalar(leaf: jax.Array) -> float:
    """Return a scalar as a snapshot reads it. Raises StateError if a step has donated it."""
    return float(array_to_node(leaf)["data"])
