"""Trains every kind of JAX state. The arguments are the number of steps, and ``rigid`` to forbid another number of ranks."""

import hashlib
import sys
from collections import Counter

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from flax.training.train_state import TrainState
from jax.experimental.multihost_utils import process_allgather
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import keepstep
from keepstep.data import Batches

events = Counter()
jax.monitoring.register_event_listener(lambda name, **_: events.update([name.rpartition("/")[2]]))
run = keepstep.start()
jax.distributed.initialize()  # a script may keep this line
mesh = Mesh(jax.devices(), "data")
split = NamedSharding(mesh, PartitionSpec("data"))

# The first step moves the local arrays onto the mesh, and turns the number `state.step` into an array.
weights = {"sharded": jax.device_put(np.eye(12, 4, dtype=np.float32), split), "half": jnp.ones(4, jnp.bfloat16)}
state = TrainState.create(apply_fn=None, params=weights, tx=optax.adam(0.1))
extra = {"key": jax.random.key(1), "weak": jnp.asarray(0.5)}
rngs = nnx.Rngs(0)
model = nnx.Sequential(nnx.Linear(12, 2, rngs=rngs, kernel_init=nnx.initializers.ones), nnx.Dropout(0.5, rngs=rngs))
optimizer = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)
data = Batches(np.random.default_rng(0).random((36, 12), np.float32), 12)
restored = run.restore(state=state, extra=extra, model=model, optimizer=optimizer, rngs=rngs, data=data, elastic="rigid" not in sys.argv)
state, extra = restored.state, restored.extra


@nnx.jit(donate_argnums=(0, 1))
def train(state, extra, model, optimizer, rngs, x):
    key, noise = jax.random.split(extra["key"])
    x += jax.random.uniform(noise) + rngs.uniform()
    gradients = jax.grad(lambda p: jnp.mean((x @ p["sharded"] + p["half"] * extra["weak"]) ** 2))(state.params)
    optimizer.update(model, nnx.grad(lambda model: jnp.mean(model(x) ** 2))(model))
    return state.apply_gradients(grads=gradients), {"key": key, "weak": extra["weak"] * 0.9}


def show(step):
    leaves = jax.tree.leaves((state, extra, nnx.state((model, optimizer, rngs))))
    kinds = [(jax.typeof(leaf), leaf.sharding, leaf.committed) for leaf in leaves]
    plain = [jax.random.key_data(leaf) if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key) else leaf for leaf in leaves]
    whole = [np.asarray(leaf) if leaf.is_fully_replicated else process_allgather(leaf, tiled=True) for leaf in plain]
    print(f"step={step}", hashlib.sha256(b"".join(leaf.tobytes() for leaf in whole)).hexdigest(), kinds, flush=True)


if run.steps:
    show(run.steps)
batches = data.forever()
while run.steps < int(sys.argv[1]) and not run.should_stop:
    donated = state.params["sharded"]
    state, extra = train(state, extra, model, optimizer, rngs, jax.make_array_from_process_local_data(split, next(batches)))
    assert donated.is_deleted()
    show(run.steps + 1)
    run.step(state=state, extra=extra)
print(f"compiled={events['compile_requests_use_cache'] - events['cache_hits']}")
