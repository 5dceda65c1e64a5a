"""A script that knows only TF_CONFIG and BackupAndRestore. Worker 1 dies in epoch 2, worker 0 in epoch 4. Argument: the Keras package."""

import importlib
import json
import os
import signal
import sys

import tensorflow as tf

keras = importlib.import_module(sys.argv[1])
config = json.loads(os.environ["TF_CONFIG"])
print("workers", *config["cluster"]["worker"], flush=True)


def begin_epoch(epoch: int, logs: object) -> None:
    print(f"step={epoch} ", flush=True)
    strategy.reduce("SUM", strategy.run(lambda: tf.constant(1.0)), axis=None)  # the backup is complete
    if (config["task"]["index"], epoch) in ((1, 2), (0, 4)) and not os.path.exists(f"died-{epoch}"):
        os.mkdir(f"died-{epoch}")
        os.kill(os.getpid(), signal.SIGKILL)


strategy = tf.distribute.MultiWorkerMirroredStrategy()
with strategy.scope():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
data = tf.data.Dataset.from_tensor_slices((tf.ones((32, 2)), tf.ones(32))).batch(8).repeat()
callbacks = [keras.callbacks.BackupAndRestore("backup"), keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch)]
model.fit(data, epochs=6, steps_per_epoch=4, callbacks=callbacks, verbose=0)
