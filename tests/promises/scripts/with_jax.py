"""JAX with weights and momentum that are sharded over the ranks, a random key, and donated state."""

import jax
import jax.numpy as jnp
import numpy as np
import witness
from jax.experimental.multihost_utils import process_allgather
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import keepstep

run = keepstep.start()
assert jax.process_count() == 2
mesh = Mesh(jax.devices(), "model")
sharded = NamedSharding(mesh, PartitionSpec("model"))
shardings = (sharded, sharded, NamedSharding(mesh, PartitionSpec()))


@jax.jit(out_shardings=shardings, donate_argnums=0)
def train_step(state):
    weights, momentum, key = state
    key, data_key = jax.random.split(key)
    inputs = jax.random.normal(data_key, (4, 8))
    gradient = jax.grad(lambda weights: jnp.square(inputs @ weights - inputs).mean())(weights)
    momentum = 0.9 * momentum + gradient
    return weights - 0.1 * momentum, momentum, key


state = jax.jit(lambda: (np.ones((8, 8)), np.zeros((8, 8)), jax.random.key(1)), out_shardings=shardings)()
state = run.restore(state=state).state
while run.steps < 12:
    state = jax.block_until_ready(train_step(state))
    witness.note_step(run.steps + 1)
    run.step(state=state)
witness.print_weights([process_allgather(state[0], tiled=True)])
