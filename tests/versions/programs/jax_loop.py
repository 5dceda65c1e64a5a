import jax
import optax
from common import BATCH, INPUTS, STEPS, TARGETS, inside_step, print_versions, print_weights
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import keepstep
from keepstep.data import Batches

print_versions(jax)
run = keepstep.start()
assert jax.process_count() == 2
by_rows = NamedSharding(Mesh(jax.devices(), "data"), PartitionSpec("data"))
optimizer = optax.adam(optax.cosine_decay_schedule(0.01, STEPS))


@jax.jit
def train_step(state, inputs, targets):
    weights, moments, key = state
    key, mask_key = jax.random.split(key)
    kept = inputs * jax.random.bernoulli(mask_key, 0.8, inputs.shape)
    loss, gradients = jax.value_and_grad(lambda weights: ((kept @ weights - targets) ** 2).mean())(weights)
    updates, moments = optimizer.update(gradients, moments)
    return (optax.apply_updates(weights, updates), moments, key), loss


initial = jax.numpy.zeros((6, 1))
data = Batches((INPUTS, TARGETS), batch_size=BATCH, seed=1)
state = run.restore(state=(initial, optimizer.init(initial), jax.random.key(0)), data=data).state
batches = data.forever()
while run.steps < STEPS:
    inputs, targets = (jax.make_array_from_process_local_data(by_rows, part) for part in next(batches))
    state, loss = jax.block_until_ready(train_step(state, inputs, targets))
    inside_step(run.steps + 1)
    run.step(state=state, loss=loss)
print_weights([state[0]])
