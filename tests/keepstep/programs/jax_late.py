"""Rank 1 reaches its first collective later than JAX allows, as after a long compilation."""

import time

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

import keepstep

run = keepstep.start()
jax.set_mesh(mesh := jax.make_mesh((2,), ("data",)))
state = run.restore(state=jax.make_array_from_process_local_data(NamedSharding(mesh, PartitionSpec("data")), np.ones(1))).state
time.sleep(40 * run.rank)
run.step(state=state + 1, total=state.sum())
