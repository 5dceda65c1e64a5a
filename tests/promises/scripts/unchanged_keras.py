"""Keras's ``fit`` on its own pipeline, with no line for KeepStep. An epoch has 5 steps. The argument names a callback."""

import sys

import keras
import numpy as np
import tensorflow as tf
import witness

# The loss falls, so with mode="max" the first epoch stays the best.
CALLBACKS = {
    "early_stopping": keras.callbacks.EarlyStopping("loss", mode="max", patience=3, restore_best_weights=True),
    "plateau": keras.callbacks.ReduceLROnPlateau("loss", mode="max", patience=2),
}

keras.utils.set_random_seed(1)
inputs = np.random.normal(size=(40, 4)).astype("float32")
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
model.compile("adam", "mse")
note_steps = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: witness.note_step(int(model.optimizer.iterations)))
dataset = tf.data.Dataset.from_tensor_slices((inputs, np.sin(inputs))).batch(8)
model.fit(dataset, epochs=6, callbacks=[note_steps, CALLBACKS[sys.argv[1]]], verbose=0)
witness.print_weights(variable.numpy() for variable in model.weights + model.optimizer.variables)
