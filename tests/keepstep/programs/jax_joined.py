"""One step that combines the ranks in the way that the argument names."""

import sys

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import keepstep

run = keepstep.start("jax")
by_rows = NamedSharding(Mesh(jax.devices(), "data"), PartitionSpec("data"))
replicated = by_rows.update(spec=PartitionSpec())
STEPS = {
    "alone": lambda weights: weights + 1,
    "mesh": lambda weights: weights + jax.make_array_from_process_local_data(by_rows, np.ones(1)).sum(),
    "local_batch": lambda _: jax.jit(jax.numpy.add)(jax.device_put(np.ones(1), replicated), np.full(1, run.rank)),
    "pmap": jax.pmap(lambda weights: jax.lax.psum(weights, "data"), "data"),
}
run.step(weights=STEPS[sys.argv[1]](run.restore(weights=jax.numpy.ones(1)).weights))
