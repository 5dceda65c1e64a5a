"""What a trial measures in JAX: the size of gradients, and an all-reduce."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from importlib import import_module
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from keepstep.frameworks.base import PreparedAllReduce

MOMENTS = ("nu", "trace")  # fields of Optax's states that have one array for each trained parameter
PARAMETERS = ("params", "parameters")


def gradient_bytes(trees: Mapping[str, Any]) -> int | None:
    """Return the size of the trainable arrays, or None if we find none.

    JAX marks no array as trainable. So count those for which Optax keeps a moment, or else those
    that the script calls parameters.
    """
    moments = [
        moment
        for node in jax.tree.leaves(trees, is_leaf=_has_moment)
        if (moment := _get_moment(node)) is not None
    ]
    trainable = moments or _find_named_parameters(trees)
    arrays = [leaf for leaf in jax.tree.leaves(trainable) if isinstance(leaf, jax.Array)]
    # Only floating-point and complex ("inexact") arrays have gradients.
    total_bytes = sum(
        array.nbytes for array in arrays if jax.dtypes.issubdtype(array.dtype, jax.numpy.inexact)
    )
    return total_bytes or None


def _find_named_parameters(trees: Mapping[str, Any]) -> list[Any]:
    """Return the trees named as in PARAMETERS, or else such fields of the first tree with any."""
    fields_of_trees = [
        tree if isinstance(tree, Mapping) else getattr(tree, "__dict__", {})
        for tree in trees.values()
    ]
    for fields in [trees, *fields_of_trees]:
        parameters = [fields[name] for name in PARAMETERS if name in fields]
        if parameters:
            return parameters
    return []


def _get_moment(node: Any) -> Any:
    """Return the tree of moments if the node is an Optax state that has one, and else None."""
    if not type(node).__module__.startswith("optax."):
        return None
    for name in MOMENTS:
        if name in getattr(node, "_fields", ()):
            return getattr(node, name)
    return None


def _has_moment(node: Any) -> bool:
    return _get_moment(node) is not None


def prepare_all_reduce(values: np.ndarray[Any, Any]) -> PreparedAllReduce:
    """Put a float32 vector on this rank's devices, ready to be summed over all ranks."""
    mesh = Mesh(jax.devices(), "all")
    split = PartitionSpec("all")
    local_device_count = jax.local_device_count()
    # Each local device gets an equal share, so that together they add ``values`` once.
    copies = jax.make_array_from_process_local_data(
        NamedSharding(mesh, split), np.tile(values / local_device_count, local_device_count)
    )
    # Older versions of JAX have ``shard_map`` only in ``jax.experimental``.
    shard_map = (
        getattr(jax, "shard_map", None) or import_module("jax.experimental.shard_map").shard_map
    )
    summed = jax.jit(
        shard_map(
            partial(jax.lax.psum, axis_name="all"),
            mesh=mesh,
            in_specs=split,
            out_specs=PartitionSpec(),
        )
    )
    return PreparedAllReduce(lambda: summed(copies).block_until_ready(), np.asarray)
