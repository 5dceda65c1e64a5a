"""``fit`` with parameter servers, without end. The argument is the Keras package.

The file ``nan`` ruins the weights, and a named pipe in place of ``rows`` blocks the workers inside an operation.
"""

import importlib
import os
import sys
import time
from pathlib import Path

import numpy as np
import tensorflow as tf

import keepstep


def end_epoch(epoch: int, logs: dict[str, float]) -> None:
    time.sleep(0.1)
    print(f"step={epoch + 1} updates={model.optimizer.iterations.numpy()} loss={logs['loss']}", flush=True)
    run.step(**logs)
    model.stop_training |= run.should_stop
    if os.path.exists("nan"):
        model.set_weights([weights * np.nan for weights in model.get_weights()])


keras = importlib.import_module(sys.argv[1])
run = keepstep.start(strategy="parameter_server")
with run.strategy.scope():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")
run.restore(model=model)
(rows := Path("rows").absolute()).unlink(missing_ok=True)
rows.write_text("one batch")
dataset = tf.data.TextLineDataset(str(rows)).repeat().map(lambda _: (tf.ones((8, 2)), tf.ones(8)))
callbacks = [keras.callbacks.LambdaCallback(on_epoch_end=end_epoch)]
model.fit(dataset, epochs=10**6, steps_per_epoch=4, initial_epoch=run.steps, callbacks=callbacks, verbose=0)
