"""A Keras training with known sizes. Argument: what takes the time. Sleeps stand for work."""

import sys
import time

import numpy as np
import tf_keras as keras

import keepstep
from keepstep.data import Batches
from keepstep.keras import KeepStep

(bound,) = sys.argv[1:]
run = keepstep.start()
with run.strategy.scope():
    width = 3000 if bound == "size" else 3
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(width, trainable=False), keras.layers.Dense(width)])
    model.compile("sgd", lambda _, output: output**2)
data = Batches((np.zeros((800, 4), np.float32), np.zeros(800, np.float32)), 8)
pause = keras.callbacks.LambdaCallback(on_batch_begin=lambda batch, logs: time.sleep(0.2 if bound == f"rank-{run.rank}" else 0))
model.fit(data.dataset(), callbacks=[pause, KeepStep(run, data=data)], verbose=0)
