"""A fine-tuning in two fits with all kinds of callbacks, on two replicas that cannot share the last batch of an epoch evenly.

Arguments: moments as ``batch:<step>`` (SIGKILL to itself when that step's batch is done), ``stop:<step>`` (SIGTERM) and
``epoch:<fit>:<epoch>`` (SIGKILL in ``on_epoch_end``, after some of the callbacks have run). Prints ``<name>=<value>`` for all that
must be as in an undisturbed run.
"""

import hashlib
import json
import os
import signal
import sys
from collections import deque
from pathlib import Path
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import keepstep

run = keepstep.start()
keras.utils.set_random_seed(1)
tf.config.experimental.enable_op_determinism()
draw = np.random.default_rng(0)
inputs, labels = draw.normal(size=(27, 5)).astype("float32"), draw.integers(0, 3, 27)
data = keepstep.data.Batches((inputs, labels), 8, seed=2)
assert len(data) == 4

with run.strategy.scope():
    model = keras.Sequential(
        [keras.Input((5,)), keras.layers.Dense(8, activation="relu"), keras.layers.Dropout(0.2), keras.layers.Dense(3)]
    )
    model.compile("adam", keras.losses.SparseCategoricalCrossentropy(from_logits=True), metrics=["accuracy"])


class Diary(keras.callbacks.Callback):
    """A user's callback with plain attributes, one of them held by the script too."""

    def __init__(self, fit: int, reports: list[str]) -> None:
        super().__init__()
        self.fit, self.reports = fit, reports
        self.recent: deque[float] = deque(maxlen=3)
        self.counts, self.seen, self.best = np.zeros(3), {"samples": 0}, None

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self.seen["epochs begun"] = self.seen.get("epochs begun", 0) + 1

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.recent.append(logs["loss"])
        self.counts[batch % 3] += 1
        if f"batch:{run.steps + 1}" in sys.argv:
            os.kill(os.getpid(), signal.SIGKILL)
        if f"stop:{run.steps + 1}" in sys.argv:
            os.kill(os.getpid(), signal.SIGTERM)

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        assert not self.model.stop_training
        print(f"{self.fit}.{epoch}=begins", flush=True)
        if f"epoch:{self.fit}:{epoch}" in sys.argv:
            os.kill(os.getpid(), signal.SIGKILL)
        self.reports.append(f"{self.fit}.{epoch} {logs['loss']!r} {logs['val_accuracy']!r}")


reports: list[str] = []
for fit, patience in ((1, 2), (2, 3)):
    diary = Diary(fit, reports)
    stop = keras.callbacks.EarlyStopping("val_loss", patience=patience, min_delta=0.05, restore_best_weights=fit == 2)
    others = [
        diary,
        stop,
        keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate * 0.9),
        keras.callbacks.ReduceLROnPlateau("loss", factor=0.5, patience=1, min_delta=0.1),
        keras.callbacks.CSVLogger(f"log-{fit}.csv"),
        keras.callbacks.ModelCheckpoint(f"best-{fit}.keras", "val_loss", save_best_only=True),
    ]
    callbacks = [others[0], keepstep.keras.KeepStep(run, data=data), *others[1:]]
    history = model.fit(data.dataset(), epochs=5, callbacks=callbacks, verbose=0, validation_data=(inputs[:6], labels[:6]))
    if run.should_stop:
        sys.exit()
    print(f"csv-{fit}={Path(f'log-{fit}.csv').read_text().split()}")
    print(f"history-{fit}={json.dumps([history.epoch, history.history])}")
print(f"diary={diary.recent} {diary.counts} {diary.seen}")
print(f"reports={reports}")
print(f"stop={stop.wait} {stop.best} {stop.best_epoch} {stop.stopped_epoch}")
digest = hashlib.sha256(b"".join(v.numpy().tobytes() for v in [*model.variables, *model.optimizer.variables]))
print(f"weights={digest.hexdigest()} steps={run.steps}", flush=True)
