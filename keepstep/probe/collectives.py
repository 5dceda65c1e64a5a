"""An all-reduce in each framework, on the devices and through the library that training uses."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

import numpy as np

from keepstep.run import Run


class Prepared(NamedTuple):
    """``run`` sums an array over all ranks, and waits for the result. ``read`` converts what it returns to NumPy."""

    run: Callable[[], Any]
    read: Callable[[Any], Any]


AllReduce = Callable[[Any], Prepared]  # puts a float32 vector on this rank's devices


def all_reduce_of(framework: str | None, run: Run) -> AllReduce | None:
    """Return None for a framework without collectives."""
    if framework == "jax":
        from keepstep.frameworks.jax.group import connect_devices

        connect_devices()
        return _jax
    known: dict[str | None, AllReduce] = {"pytorch": partial(_torch, run.device), "tensorflow": partial(_tensorflow, run.strategy)}
    return known.get(framework)


def gather(all_reduce: AllReduce, rank: int, ranks: int, own: Sequence[float]) -> list[list[float]]:
    """Return the numbers of all ranks, with the precision of float32."""
    table = np.zeros((ranks, len(own)), np.float32)
    table[rank] = own
    run, read = all_reduce(table.ravel())
    rows: list[list[float]] = read(run()).reshape(table.shape).tolist()
    return rows


def _torch(device: Any, values: Any) -> Prepared:
    import torch

    tensor = torch.from_numpy(values).to(device)

    def run() -> Any:
        torch.distributed.all_reduce(tensor)
        if device.type != "cpu":
            torch.accelerator.synchronize(device)
        return tensor

    return Prepared(run, lambda result: result.cpu().numpy())


def _tensorflow(strategy: Any, values: Any) -> Prepared:
    import tensorflow as tf

    local = len(strategy.extended.worker_devices)
    copies = strategy.run(lambda: tf.identity(values / local))

    def on_replica(copy: Any) -> Any:
        total = tf.distribute.get_replica_context().all_reduce("SUM", tf.identity(copy))  # an argument has no device
        return total, total[0]

    graph = tf.function(lambda copies: strategy.experimental_local_results(strategy.run(on_replica, (copies,))), autograph=False)

    def run() -> Any:
        total, first = graph(copies)[0]
        first.numpy()  # waits for the GPU
        return total

    return Prepared(run, np.asarray)


def _jax(values: Any) -> Prepared:
    import jax
    from jax.sharding import Mesh, NamedSharding, PartitionSpec

    mesh, split, local = Mesh(jax.devices(), "all"), PartitionSpec("all"), jax.local_device_count()
    copies = jax.make_array_from_process_local_data(NamedSharding(mesh, split), np.tile(values / local, local))
    shard_map = getattr(jax, "shard_map", None) or import_module("jax.experimental.shard_map").shard_map
    summed = jax.jit(shard_map(partial(jax.lax.psum, axis_name="all"), mesh=mesh, in_specs=split, out_specs=PartitionSpec()))
    return Prepared(lambda: summed(copies).block_until_ready(), np.asarray)
