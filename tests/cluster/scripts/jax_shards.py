"""Adds to a sharded JAX array, and checks its sum at every step. Rank 1 commits the fault that a file in the working directory names."""

import os
import sys
import time

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import keepstep

FAULTS = {"sleep": lambda: time.sleep(3600), "exit": lambda: sys.exit(3), "raise": lambda: 1 / 0}

run = keepstep.start()
state = jax.device_put(np.arange(6), NamedSharding(Mesh(jax.devices(), "data"), PartitionSpec("data")))
state = run.restore(state=state, elastic=True).state
train = jax.jit(lambda state: (state + 1, state @ np.arange(6)), donate_argnums=0)
while not run.should_stop:
    for name, fault in FAULTS.items():
        if run.rank == 1 and os.path.exists(name):
            os.remove(name)
            fault()
    state, total = train(state)
    assert total.item() == 55 + 15 * run.steps
    time.sleep(0.02)
    run.step(state=state, loss=np.nan if run.rank == 1 and os.path.exists("nan") else total)
print(f"stopped={run.steps}")
