"""What a trial measures in JAX: the size of gradients, operations, and an all-reduce."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from keepstep.frameworks.base import PreparedAllReduce
from keepstep.frameworks.exposed_communication import GPU, HOST, STEP_MARK, STREAM, TraceEvent

MOMENTS = ("nu", "trace")  # fields of Optax's states that have one array for each trained parameter
PARAMETERS = ("params", "parameters")


def gradient_bytes(trees: Mapping[str, Any]) -> int | None:
    """Return the size of the trainable arrays.

    JAX marks no array as trainable. So count those for which Optax keeps a moment, or else those
    that the script calls parameters.
    """
    found = [
        moment
        for node in jax.tree.leaves(trees, is_leaf=_has_moment)
        if (moment := _moment(node)) is not None
    ]
    if not found:
        holders = [
            trees,
            *(
                tree if isinstance(tree, Mapping) else getattr(tree, "__dict__", {})
                for tree in trees.values()
            ),
        ]
        found = next(
            filter(
                None,
                ([holder[name] for name in PARAMETERS if name in holder] for holder in holders),
            ),
            [],
        )
    arrays = [leaf for leaf in jax.tree.leaves(found) if isinstance(leaf, jax.Array)]
    return (
        sum(
            array.nbytes
            for array in arrays
            if jax.dtypes.issubdtype(array.dtype, jax.numpy.inexact)
        )
        or None
    )


def _moment(node: Any) -> Any:
    fields = getattr(node, "_fields", ()) if type(node).__module__.startswith("optax.") else ()
    return next((getattr(node, name) for name in MOMENTS if name in fields), None)


def _has_moment(node: Any) -> bool:
    return _moment(node) is not None


def make_profiler_options() -> Any:
    """Return options for the profiler. Tracing Python's calls would slow the steps down."""
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0
    options.enable_hlo_proto = False
    return options


def read_trace_events(file: Path) -> Iterator[TraceEvent]:
    """Yield the steps of a trace, and the operations of the devices that train."""
    on_cpu = jax.default_backend() == "cpu"
    for plane in jax.profiler.ProfileData.from_file(str(file)).planes:
        for lane, line in enumerate(plane.lines):
            has_kernels = plane.name.startswith(GPU) and line.name.startswith(STREAM)
            for event in line.events:
                if (
                    has_kernels
                    or event.name == STEP_MARK
                    or (on_cpu and plane.name == HOST and _is_operation(event))
                ):
                    yield TraceEvent(plane.name, lane, event.name, event.start_ns, event.end_ns)


def _is_operation(event: Any) -> bool:
    return "::" not in event.name and any(name == "hlo_op" for name, _ in event.stats)


def prepare_all_reduce(values: Any) -> PreparedAllReduce:
    """Put a float32 vector on this rank's devices, ready to be summed over all ranks."""
    mesh = Mesh(jax.devices(), "all")
    split = PartitionSpec("all")
    local = jax.local_device_count()
    copies = jax.make_array_from_process_local_data(
        NamedSharding(mesh, split), np.tile(values / local, local)
    )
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
