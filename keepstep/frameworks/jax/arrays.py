"""Converts a JAX array to a node of a state tree and back, without a collective operation.

A node is ``{ARRAY: description, "data": data}``. The data is a NumPy array, or a node of
state.shards with this rank's pieces. The description has all else that decides which program JAX
compiles: a restored array must lead to the same one, or results could differ.

If the script has changed a value of ``optax.inject_hyperparams``, its restored array gets new data.
Other Optax optimizers keep their settings in functions, so the script's values count anyway.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec, SingleDeviceSharding

from keepstep.state.hyperparameters import (
    HyperparameterChange,
    PartHyperparameters,
    describe_rate_change,
    rescale_rate,
)
from keepstep.state.saved_arrays import ReadBatch
from keepstep.state.shards import (
    ARRAY,
    SHARDED,
    ShardBox,
    is_sharded_node,
    make_sharded_node,
    read_box,
)
from keepstep.state.tree import StateError

SAMPLED_VALUES = 1024
FULL_SHARE = 0.9  # of a device's memory; the rest may be too fragmented for an array
_HAS_AXIS_TYPES = hasattr(jax.sharding, "AxisType")


@lru_cache(maxsize=4096)
def is_on_all_ranks(sharding: jax.sharding.Sharding) -> bool:
    """Whether every rank holds the whole array, and JAX assumes that these copies are equal."""
    return bool(
        sharding.is_fully_replicated
        and len({device.process_index for device in sharding.device_set}) == jax.process_count()
    )


def fingerprint_replica(array: jax.Array) -> float:
    """Return a number that differs if this rank's copy of a replicated array has other values.

    It looks at about SAMPLED_VALUES of them.
    """
    values = array_to_node(array)["data"].ravel()
    stride = values.size // SAMPLED_VALUES | 1  # an odd number
    sample = values[::stride].astype(np.complex128)  # a type that takes all others
    return float(np.abs(sample).sum())


def array_to_node(array: jax.Array) -> dict[str, Any]:
    """Return the node of an array.

    On CPUs its data is a view, so drop it before the next step donates the array. Raises
    StateError.
    """
    if array.is_deleted():
        raise StateError(
            "this array was donated or deleted. "
            "Pass the newest state to each step, as in run.step(state=state)"
        )
    key_impl = None
    # NumPy cannot hold a random key, so save its raw data and the name of its generator.
    if jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key):
        key_impl = str(jax.random.key_impl(array))
        array = jax.random.key_data(array)
    description = _describe_array(
        array.sharding, array.dtype, array.committed, array.weak_type, key_impl
    )
    if array.is_fully_replicated and array.sharding.addressable_devices:
        return {ARRAY: description, "data": np.asarray(array)}
    # The array is sharded, so save this rank's pieces. Devices that hold replicas of a piece have
    # the same offset, so the dict keeps one of each.
    shards = {
        _index_to_box(shard.index, array.shape).offset: shard.data
        for shard in array.addressable_shards
    }
    pieces = [[list(offset), np.asarray(data)] for offset, data in shards.items()]
    return {
        ARRAY: description,
        "data": {SHARDED: list(array.shape), "placements": [], "pieces": pieces},
    }


@lru_cache(maxsize=4096)
def _describe_array(
    sharding: jax.sharding.Sharding,
    dtype: np.dtype[Any],
    committed: bool,
    weak_type: bool,
    key_impl: str | None,
) -> str:
    """Return JSON with an array's type and sharding. Raises StateError for partial sums.

    ``key_impl`` names the generator if the array is a random key.
    """
    description = {
        "dtype": dtype.name,
        "committed": committed,
        "weak": weak_type,
        "key": key_impl,
        "memory": sharding.memory_kind,
    }
    # A restore chooses the sharding differently if the number of devices has changed.
    description["device_count"] = jax.device_count()
    if isinstance(sharding, NamedSharding):
        if getattr(sharding.spec, "unreduced", None):
            raise StateError(
                "this array holds partial sums, which cannot be saved. Call jax.reshard on it first"
            )
        mesh = sharding.mesh
        position_by_device = {device: i for i, device in enumerate(jax.devices())}
        order = [position_by_device.get(device) for device in mesh.devices.flat]
        description |= {
            "spec": list(sharding.spec),
            "axes": dict(mesh.shape),
            "types": _axis_types(mesh),
        }
        # None stands for all devices in JAX's own order.
        description["order"] = None if order == list(position_by_device.values()) else order
    return json.dumps(description)


def _axis_types(mesh: Mesh | jax.sharding.AbstractMesh) -> list[str]:
    return (
        [kind.name for kind in mesh.axis_types]
        if _HAS_AXIS_TYPES
        else ["Auto"] * len(mesh.axis_names)
    )


def node_to_array(node: dict[str, Any], like: Any, meshes: Sequence[Mesh]) -> jax.Array:
    """Rebuild an array.

    ``like`` is the script's value in its place, and ``meshes`` are those of the script's state.
    If a device has no room for both arrays, ``like`` is deleted. Raises StateError.
    """
    description = json.loads(node[ARRAY])
    data = node["data"]
    if not is_sharded_node(data):  # treat a whole array as a single shard
        data = make_sharded_node(data.shape, [], (0,) * data.ndim, data)
    shape = tuple(data[SHARDED])
    dtype = np.dtype(description["dtype"])
    # The data of a random key has one more axis than the key.
    saved_shape = shape[:-1] if description["key"] else shape
    if like is not None and np.shape(like) != saved_shape:
        raise StateError(f"it has the shape {np.shape(like)}, but was saved with {saved_shape}")
    if jax.dtypes.canonicalize_dtype(dtype) != dtype:
        raise StateError(f"it was saved as {dtype}, which needs jax_enable_x64")
    sharding = _choose_sharding(description, getattr(like, "sharding", None), meshes)
    # Read the piece that each local device needs. The saved shards may have another layout.
    indices = sharding.addressable_devices_indices_map(shape)
    local_boxes = [_index_to_box(index, shape) for index in indices.values()]
    with ReadBatch() as reads:
        pieces = [read_box(reads, data, box, np.empty(box.shape, dtype)) for box in local_boxes]
    if isinstance(like, jax.Array) and not _has_room(indices, pieces):
        like.delete()  # a script that still used it would have needed that room without us too
    # Use private functions. The public ones cannot create a weakly typed array, and ``device_put``
    # would start a collective to compare the values of all ranks.
    abstract_value = jax._src.core.ShapedArray(shape, dtype, weak_type=description["weak"])
    # In early versions, a type has no sharding.
    if hasattr(jax._src.core, "update_aval_with_sharding"):
        abstract_value = jax._src.core.update_aval_with_sharding(abstract_value, sharding)
    # JAX allows an uncommitted array only on a single device.
    committed = description["committed"] or sharding.num_devices > 1
    array = jax._src.interpreters.pxla.batched_device_put(
        abstract_value, sharding, pieces, list(indices), committed=committed
    )
    return jax.random.wrap_key_data(array, impl=description["key"]) if description["key"] else array


def _has_room(devices: Iterable[Any], pieces: Sequence[np.ndarray[Any, Any]]) -> bool:
    """Whether each device can take its piece beside all that it holds. A CPU has no limit."""
    return all(
        usage["bytes_in_use"] + piece.nbytes < FULL_SHARE * usage["bytes_limit"]
        for device, piece in zip(devices, pieces, strict=True)
        if "bytes_limit" in (usage := device.memory_stats() or {})
    )


def to_node(value: Any) -> Any:
    """Like ``array_to_node``, but leave other values alone."""
    return array_to_node(value) if isinstance(value, jax.Array) else value


def from_node(node: dict[str, Any]) -> Any:
    """Undo ``to_node``, for an array that has no counterpart in the script's new state."""
    return node_to_array(node, None, ()) if ARRAY in node else node


def _choose_sharding(
    description: dict[str, Any],
    new_sharding: jax.sharding.Sharding | None,
    meshes: Sequence[Mesh],
) -> jax.sharding.Sharding:
    """Return the sharding for a restored array. ``description`` is from ``_describe_array``.

    The saved sharding wins over ``new_sharding``, that of the script's new array, because a step
    may have changed it. With another number of devices, prefer ``new_sharding``.
    """
    if isinstance(new_sharding, NamedSharding):
        if not isinstance(new_sharding.mesh, Mesh):  # an abstract one, from jax.eval_shape
            new_sharding = None
        elif description["device_count"] != jax.device_count():
            return new_sharding
        else:
            meshes = [new_sharding.mesh, *meshes]  # try the new array's own mesh first
    if "spec" not in description:  # it was not saved from a mesh
        return new_sharding or SingleDeviceSharding(jax.local_devices()[0])
    # Prefer a mesh of the script with the saved axis names. If the number of devices is unchanged,
    # its axes must have the saved sizes too.
    if description["device_count"] == jax.device_count():
        meshes = [mesh for mesh in meshes if dict(mesh.shape) == description["axes"]]
    fitting_meshes = [mesh for mesh in meshes if mesh.axis_names == tuple(description["axes"])]
    mesh = fitting_meshes[0] if fitting_meshes else _rebuild_saved_mesh(description)
    # JSON has turned tuples of axes into lists.
    axes = [tuple(axis) if isinstance(axis, list) else axis for axis in description["spec"]]
    return NamedSharding(mesh, PartitionSpec(*axes), memory_kind=description["memory"])


def _rebuild_saved_mesh(description: dict[str, Any]) -> Mesh:
    """Rebuild the mesh of a saved array. Raises StateError if it does not fit the job's devices.

    "order" lists the mesh's devices by their positions in ``jax.devices()``. It is None if the mesh
    had all devices in that order. Then its first axis adapts to their current number.
    """
    devices = np.array(jax.devices())
    device_order = description["order"]
    (_, *inner_sizes) = description["axes"].values()
    if device_order:  # it had particular devices, which must all exist again
        fits = None not in device_order and description["device_count"] == len(devices)
    else:
        fits = len(devices) % math.prod(inner_sizes) == 0
    if not fits:
        raise StateError(
            f"its mesh {description['axes']} does not fit the job's {len(devices)} devices, "
            "and the new state is on no such mesh"
        )
    grid = (devices[device_order] if device_order else devices).reshape(-1, *inner_sizes)
    if not _HAS_AXIS_TYPES:
        return Mesh(grid, tuple(description["axes"]))
    return Mesh(
        grid,
        tuple(description["axes"]),
        axis_types=tuple(jax.sharding.AxisType[name] for name in description["types"]),
    )


def _index_to_box(index: Sequence[slice], shape: Sequence[int]) -> ShardBox:
    """Convert a shard's slices into its offset and shape within an array of ``shape``."""
    spans = [range(size)[part] for part, size in zip(index, shape, strict=True)]
    return ShardBox(tuple(span.start for span in spans), tuple(map(len, spans)))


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
