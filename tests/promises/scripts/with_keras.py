"""Keras's ``fit`` on two replicas, for 3 epochs of 5 steps. The argument is the strategy."""

import sys

import numpy as np
import witness

import keepstep
from keepstep.data import Batches

if sys.argv[1] == "mirrored":
    import keras
else:
    import tf_keras as keras  # Keras 3 cannot fit on several nodes

run = keepstep.start(strategy=sys.argv[1])
assert run.strategy.num_replicas_in_sync == 2
keras.utils.set_random_seed(1)
inputs = np.random.default_rng(0).normal(size=(40, 4)).astype("float32")
data = Batches((inputs, np.sin(inputs)), 8, seed=1)
with run.strategy.scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    model.compile("adam", "mse")
note_steps = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: witness.note_step(run.steps + 1))
model.fit(data.dataset(), epochs=3, callbacks=[note_steps, keepstep.keras.KeepStep(run, data=data)], verbose=0)
witness.print_weights(model.get_weights())
