"""A Keras script without any KeepStep call: an unbuilt model, arrays, and fits of 3 epochs with 2 steps.

ARGS: the Keras package, then any of the words below, and ``kill:<epoch>``. A second fit has the epochs 3 to 5.
"""

import importlib
import os
import signal
import sys

import numpy as np
import tensorflow as tf

package, *options = sys.argv[1:]
keras = importlib.import_module(package)
strategy = tf.distribute.get_strategy()
if "mirrored" in options:
    tf.config.set_logical_device_configuration(tf.config.list_physical_devices("CPU")[0], [tf.config.LogicalDeviceConfiguration()] * 2)
    strategy = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"])
keras.utils.set_random_seed(1)
x = np.random.random((10, 2)).astype("float32")


def begin_epoch(epoch, logs):
    if f"kill:{epoch}" in options:
        os.kill(os.getpid(), signal.SIGKILL)
    if f"odd:{epoch}" in options:
        model.optimizer._variables.append(object())
    if f"grow:{epoch}" in options:
        model.optimizer._variables.append(keras.Variable(0.0))
    print(f"epoch={epoch}", flush=True)


callbacks = [keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch)]
with strategy.scope():
    first = keras.layers.Dense(3, name="other" if "renamed" in options else "first")
    model = keras.Sequential([first, keras.layers.Dropout(0.3 if "random" in options else 0.0), keras.layers.Dense(2)])
losses = []
for start in (0, 3) if "twice" in options else (0,):
    with strategy.scope():
        model.compile("adam", "mse", steps_per_execution=2 if "at_once" in options else 1)
    history = model.fit(x, x, 4, start + 3, 0, callbacks, validation_split=0.2, shuffle="random" in options, initial_epoch=start)
    losses += history.history["val_loss"]
    if "evaluates" in options:
        model.evaluate(x, x, verbose=0)
    if "saves" in options:
        keras.saving.save_model(model, "model.keras")
    if "reads_layer" in options:
        first.get_weights()
    if "calls" in options:
        tf.function(model)(x)
    if "checkpoints" in options:
        tf.train.Checkpoint(model=model).save("checkpoint")
    if "inspects" in options:
        model.summary()
        tf.data.Dataset.from_tensors(x).map(keras.layers.Rescaling(2.0)).get_single_element()
print("result=", losses, model.get_weights()[0].tolist(), flush=True)
if "terminate" in options:
    os.kill(os.getpid(), signal.SIGTERM)
