"""``fit`` of tf_keras, without end. Files cause faults: ``sleep-1`` and ``raise-1`` once in that rank, ``nan`` in all."""

import os
import time

import numpy as np
import tf_keras as keras

import keepstep
from keepstep.data import Batches
from keepstep.keras import KeepStep

FAULTS = {"sleep": lambda: time.sleep(3600), "raise": lambda: 1 / 0}


def after_batch(batch: int, logs: dict[str, float]) -> None:
    time.sleep(0.02)
    print(f"step={run.steps + 1} ", flush=True)
    if os.path.exists("nan"):
        model.set_weights([weights * np.nan for weights in model.get_weights()])
    for name, fault in FAULTS.items():
        if os.path.exists(path := f"{name}-{run.rank}"):
            os.remove(path)
            fault()


run = keepstep.start()
data = Batches((np.ones((400, 2), "float32"), np.ones(400, "float32")), 8)
with run.strategy.scope():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
callbacks = [KeepStep(run, data=data), keras.callbacks.LambdaCallback(on_train_batch_end=after_batch)]
model.fit(data.dataset(), epochs=10**6, callbacks=callbacks, verbose=0)
