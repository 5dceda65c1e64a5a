"""A JAX training with known sizes. Arguments: what takes the time, and options. Sleeps stand for work."""

import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import keepstep
from keepstep.data import Batches

bound, *options = sys.argv[1:]
run = keepstep.start()
mesh = Mesh(jax.devices(), "data")
whole, split = PartitionSpec(), PartitionSpec("data")
optimizer = optax.masked(optax.adam(0.1), {"trained": True, "frozen": False})
weights = {"trained": np.ones(8_000_000 if bound == "size" else 10, np.float32), "frozen": np.ones(7, np.float32)}
state = weights, optimizer.init(weights)
data = Batches(np.ones((800, 4), np.float32), 8)
state = run.restore(state=state, data=data).state


def gradient(weights, rows):
    if bound == "compute":
        rows = jax.lax.fori_loop(0, 30, lambda _, x: jnp.tanh(x @ x), jnp.full((500, 500), rows.sum()))
    return jax.lax.pmean(jax.tree.map(lambda weight: weight * rows.mean(), weights), "data")


@jax.jit
def train(state, rows):
    gradients = jax.shard_map(gradient, mesh=mesh, in_specs=(whole, split), out_specs=whole)(state[0], rows)
    return (gradients, state[1]) if bound == "size" else optimizer.update(gradients, state[1])


for batch in data:
    time.sleep(0.15 if bound in ("host", f"rank-{run.rank}") else 0)
    state = train(state, jax.make_array_from_process_local_data(NamedSharding(mesh, split), batch))
    if "profiles" in options and run.steps == 3:
        with jax.profiler.trace("own"):  # raises if our profiler still runs
            pass
    run.step(state=state)
    if run.steps == 20:
        break
