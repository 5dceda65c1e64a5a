"""Converts a JAX array to a node of a state tree and back, without a collective operation.

A node is ``{ARRAY: description, "data": data}``. The data is a NumPy array, or a node of
state.shards with this rank's pieces. The description has all else that decides which program JAX
compiles: a restored array must lead to the same one, or results could differ.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec, SingleDeviceSharding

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

SAMPLED = 1024
_HAS_AXIS_TYPES = hasattr(jax.sharding, "AxisType")


@lru_cache(maxsize=4096)
def is_on_all_ranks(sharding: Any) -> bool:
    """Whether every rank holds the whole array, and JAX assumes that these copies are equal."""
    return bool(
        sharding.is_fully_replicated
        and len({device.process_index for device in sharding.device_set}) == jax.process_count()
    )


def fingerprint_replica(array: Any) -> float:
    """Return a number that differs if this rank's copy of a replicated array has other values.

    It looks at about SAMPLED of them.
    """
    values = array_to_node(array)["data"].ravel()
    return float(np.abs(values[:: values.size // SAMPLED | 1].astype(np.complex128)).sum())


def array_to_node(array: Any) -> dict[str, Any]:
    """Return the node of an array.

    On CPUs its data is a view, so drop it before the next step donates the array. Raises
    StateError.
    """
    if array.is_deleted():
        raise StateError(
            "this array was donated or deleted. "
            "Pass the newest state to each step, as in run.step(state=state)"
        )
    key = None
    if jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key):
        key = str(jax.random.key_impl(array))
        array = jax.random.key_data(array)
    description = _describe(array.sharding, array.dtype, array.committed, array.weak_type, key)
    if array.is_fully_replicated and array.sharding.addressable_devices:
        return {ARRAY: description, "data": np.asarray(array)}
    # One of each set of replicas.
    shards = {
        _box(shard.index, array.shape).offset: shard.data for shard in array.addressable_shards
    }
    pieces = [[list(offset), np.asarray(data)] for offset, data in shards.items()]
    return {
        ARRAY: description,
        "data": {SHARDED: list(array.shape), "placements": [], "pieces": pieces},
    }


@lru_cache(maxsize=4096)
def _describe(sharding: Any, dtype: Any, committed: bool, weak: bool, key: str | None) -> str:
    facts = {
        "dtype": dtype.name,
        "committed": committed,
        "weak": weak,
        "key": key,
        "memory": sharding.memory_kind,
    }
    facts["device_count"] = jax.device_count()
    if isinstance(sharding, NamedSharding):
        if getattr(sharding.spec, "unreduced", None):
            raise StateError(
                "this array holds partial sums, which cannot be saved. Call jax.reshard on it first"
            )
        mesh = sharding.mesh
        position = {device: i for i, device in enumerate(jax.devices())}
        order = [position.get(device) for device in mesh.devices.flat]
        facts |= {"spec": list(sharding.spec), "axes": dict(mesh.shape), "types": _axis_types(mesh)}
        facts["order"] = None if order == list(position.values()) else order
    return json.dumps(facts)


def _axis_types(mesh: Any) -> list[str]:
    return (
        [kind.name for kind in mesh.axis_types]
        if _HAS_AXIS_TYPES
        else ["Auto"] * len(mesh.axis_names)
    )


def node_to_array(node: dict[str, Any], like: Any, meshes: Sequence[Any]) -> Any:
    """Rebuild an array.

    ``like`` is the script's value in its place, and ``meshes`` are those of the script's state.
    Raises StateError.
    """
    facts = json.loads(node[ARRAY])
    data = node["data"]
    if not is_sharded_node(data):
        data = make_sharded_node(data.shape, [], (0,) * data.ndim, data)
    shape = tuple(data[SHARDED])
    dtype = np.dtype(facts["dtype"])
    saved_shape = shape[:-1] if facts["key"] else shape
    if like is not None and np.shape(like) != saved_shape:
        raise StateError(f"it has the shape {np.shape(like)}, but was saved with {saved_shape}")
    if jax.dtypes.canonicalize_dtype(dtype) != dtype:
        raise StateError(f"it was saved as {dtype}, which needs jax_enable_x64")
    sharding = _choose_sharding(facts, getattr(like, "sharding", None), meshes)
    indices = sharding.addressable_devices_indices_map(shape)
    wanted = [_box(index, shape) for index in indices.values()]
    with ReadBatch() as reads:
        pieces = [read_box(reads, data, box, np.empty(box.shape, dtype)) for box in wanted]
    # JAX's public functions cannot create a weakly typed array, and ``device_put`` compares the
    # values of all ranks.
    kind = jax._src.core.ShapedArray(shape, dtype, weak_type=facts["weak"])
    # In early versions, a type has no sharding.
    if hasattr(jax._src.core, "update_aval_with_sharding"):
        kind = jax._src.core.update_aval_with_sharding(kind, sharding)
    committed = facts["committed"] or sharding.num_devices > 1
    array = jax._src.interpreters.pxla.batched_device_put(
        kind, sharding, pieces, list(indices), committed=committed
    )
    return jax.random.wrap_key_data(array, impl=facts["key"]) if facts["key"] else array


def to_node(value: Any) -> Any:
    """Like ``array_to_node``, but leave other values alone."""
    return array_to_node(value) if isinstance(value, jax.Array) else value


def from_node(node: dict[str, Any]) -> Any:
    """Undo ``to_node``, for an array that has no counterpart in the script's new state."""
    return node_to_array(node, None, ()) if ARRAY in node else node


def _choose_sharding(facts: dict[str, Any], given: Any, meshes: Sequence[Any]) -> Any:
    """Return the saved sharding, because a step may have changed the ``given`` one.

    With another number of devices, prefer ``given``.
    """
    if isinstance(given, NamedSharding) and not isinstance(given.mesh, Mesh):  # from jax.eval_shape
        given = None
    if isinstance(given, NamedSharding):
        if facts["device_count"] != jax.device_count():
            return given
        meshes = [given.mesh, *meshes]
    if "spec" not in facts:
        return given or SingleDeviceSharding(jax.local_devices()[0])
    if facts["device_count"] == jax.device_count():
        meshes = [mesh for mesh in meshes if dict(mesh.shape) == facts["axes"]]
    mesh = next(
        (mesh for mesh in meshes if mesh.axis_names == tuple(facts["axes"])), None
    ) or _saved_mesh(facts)
    spec = PartitionSpec(
        *(tuple(axis) if isinstance(axis, list) else axis for axis in facts["spec"])
    )
    return NamedSharding(mesh, spec, memory_kind=facts["memory"])


def _saved_mesh(facts: dict[str, Any]) -> Any:
    """Rebuild the mesh. If it had all devices, its first axis adapts to their number."""
    devices = np.array(jax.devices())
    order = facts["order"]
    (_, *others) = facts["axes"].values()
    if (
        (None in order or facts["device_count"] != len(devices))
        if order
        else len(devices) % math.prod(others)
    ):
        raise StateError(
            f"its mesh {facts['axes']} does not fit the job's {len(devices)} devices, "
            "and the new state is on no such mesh"
        )
    grid = (devices[order] if order else devices).reshape(-1, *others)
    if not _HAS_AXIS_TYPES:
        return Mesh(grid, tuple(facts["axes"]))
    return Mesh(
        grid,
        tuple(facts["axes"]),
        axis_types=tuple(jax.sharding.AxisType[name] for name in facts["types"]),
    )


def _box(index: Sequence[slice], shape: Sequence[int]) -> ShardBox:
    spans = [range(size)[part] for part, size in zip(index, shape, strict=True)]
    return ShardBox(tuple(span.start for span in spans), tuple(map(len, spans)))
