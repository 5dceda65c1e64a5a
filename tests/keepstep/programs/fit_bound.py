"""A Keras training whose epochs are bound by different things. Prints the times of each epoch."""

import json
import os
import time
from pathlib import Path

import keras
import tensorflow as tf

import keepstep
from keepstep.keras import KeepStep
from keepstep.protocol.status_page import StatusPage
from workers.agent.ranks.rank_reports import StepTimeWindow

run = keepstep.start()
shm = Path(os.environ["KEEPSTEP_SHM"])
status_page = StatusPage.open(shm / "board-0")
bound = None


def pause(cause, seconds=0.05):
    time.sleep(seconds if cause == bound else 0)
    return 0.0


def slowed(x, *args):
    return x + tf.ensure_shape(tf.py_function(lambda: pause(*args), [], tf.float32), [])


def dataset(steps, *args):
    return tf.data.Dataset.from_tensors(tf.ones((4, 2))).repeat(steps).map(lambda x: (slowed(x, *args), x))


with run.strategy.scope():
    slow = keras.layers.Lambda(lambda x: slowed(x, "compute", 0.2), output_shape=(2,))
    model = keras.Sequential([keras.Input((2,)), slow, keras.layers.Dense(2)])
    model.compile("sgd", "mse", jit_compile=False, run_eagerly=True)  # before 3.16, Keras otherwise fetches in its graph
model.fit(dataset(7, "data"), callbacks=[KeepStep(run)], verbose=0)
run.training.attach("slow", lambda: pause("checkpoint"))
for bound in ("compute", "checkpoint", "data"):
    window = StepTimeWindow(start=status_page.read().times)
    validation = dataset(1, "compute", 1) if bound == "compute" else None
    # An eager step is slow, and prefetching would hide a short pause behind it.
    model.fit(dataset(22, "data", 0.6), validation_data=validation, callbacks=[KeepStep(run)], verbose=0)
    print(f"bound={bound}", json.dumps(vars(window.moved_to(status_page.read().times).recent)))
