"""Keras's ``fit`` on two replicas, for 3 epochs of 5 steps. It waits for its kill in the step that the variable HOLD names."""

import hashlib
import os
import time

import keras
import numpy as np

import keepstep
from keepstep.data import Batches
from keepstep.keras import KeepStep


def hold(batch: int, logs: dict[str, float]) -> None:
    if str(run.steps + 1) == os.environ.get("HOLD") and not os.path.exists("held"):
        os.mknod("held")
        time.sleep(3600)


run = keepstep.start()
assert run.strategy.num_replicas_in_sync == 2
keras.utils.set_random_seed(1)
inputs = np.random.default_rng(0).normal(size=(40, 4)).astype("float32")
data = Batches((inputs, np.sin(inputs)), 8, seed=1)
with run.strategy.scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    model.compile("adam", "mse")
callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=hold), KeepStep(run, data=data)]
model.fit(data.dataset(), epochs=3, callbacks=callbacks, verbose=0)
digest = hashlib.sha256(b"".join(weights.tobytes() for weights in model.get_weights()))
print(f"weights={digest.hexdigest()}")
