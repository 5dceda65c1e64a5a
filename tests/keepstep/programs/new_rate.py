"""Trains three steps with Keras or Optax, resumes with another rate, and resumes once more. The second step halves the rate.

Arguments: the library, and a folder for snapshots. Prints the rate after each start.
"""

import json
import sys
from pathlib import Path

import numpy as np

from keepstep.frameworks.registry import load_adapter_class
from keepstep.protocol.notes import read_notes
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run

library, shm = sys.argv[1], Path(sys.argv[2])


def start(step):
    StatusPage.create(shm / "board-0", 0, 0)
    restore = json.dumps({"step": step, "source": "memory"} if step else None)
    environment = read_environment({"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "1", "KEEPSTEP_RESTORE": restore})
    return Run(environment, load_adapter_class("jax" if library == "optax" else "tensorflow", None).join(environment))


def with_keras(run, rate, steps):
    import keras

    from keepstep.keras import KeepStep

    with run.strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, name="dense")], name="model")
        model.compile(keras.optimizers.SGD(rate, momentum=0.5), "mse")
    halve = keras.callbacks.LearningRateScheduler(lambda epoch, now: now / 2 if epoch == 1 else now)
    model.fit(np.ones((2, 1)), np.ones((2, 1)), epochs=steps, callbacks=[halve, KeepStep(run)], verbose=0)
    return model.optimizer.learning_rate.numpy()


def with_optax(run, rate, steps):
    import jax.numpy as jnp
    import optax

    optimizer = optax.inject_hyperparams(optax.sgd)(rate, momentum=0.5)
    state = run.restore(state=optimizer.init(jnp.ones(2))).state
    while run.steps < steps:
        _, state = optimizer.update(jnp.ones(2), state)
        state.hyperparams["learning_rate"] /= 2 if run.steps == 1 else 1
        run.step(state=state)
    return state.hyperparams["learning_rate"]


train = with_optax if library == "optax" else with_keras
print("rates=", float(train(start(0), 0.5, 3)), float(train(start(3), 0.125, 4)), float(train(start(4), 0.125, 5)))
print("events=", *(text for _, _, text in read_notes(shm, ()).values()))
