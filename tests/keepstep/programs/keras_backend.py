"""Checks that Keras on another backend than TensorFlow resumes from backups, and that parts which these lack are refused."""

import os

os.environ.setdefault("KERAS_BACKEND", "jax")

import contextlib

import keras
import numpy as np
import pytest

import keepstep
from keepstep.data import Batches
from keepstep.keras import KeepStep
from keepstep.state.tree import StateError

assert keras.backend.backend() != "tensorflow"
run = keepstep.start("jax")
X = np.random.default_rng(0).random((8, 2), np.float32)


def train(folder, generation, fails_in=None, **parts):
    """Return (the epochs that began, the history and the weights), as in a new process."""
    os.environ.update(KEEPSTEP_CHECKPOINT_DIR=folder, KEEPSTEP_GENERATION=generation, KEEPSTEP_STAGE="one")
    keras.utils.set_random_seed(1)
    model, data, epochs = keras.Sequential([keras.layers.Dense(2), keras.layers.Dropout(0.5)]), Batches((X, X), 4), []
    model.compile("adam", "mse")
    watch = keras.callbacks.LambdaCallback(on_epoch_begin=lambda epoch, logs: 1 / 0 if epoch == fails_in else epochs.append(epoch))
    history = model.fit(data.dataset(), epochs=3, callbacks=[watch, KeepStep(run, data=data, **parts)], verbose=0).history
    assert data.epoch == 2
    return epochs, (history, model.get_weights()[0].tolist())


_, whole = train("whole", "0")
with contextlib.suppress(ZeroDivisionError):
    train("broken", "0", fails_in=1)
assert train("broken", "1") == ([1, 2], whole)
with pytest.raises(StateError, match="cannot save the parts that you named"):
    train("refused", "0", counts={})
for part in (keras.Sequential(), keras.optimizers.Adam()):
    with pytest.raises(StateError, match=r"cannot resume Keras on the \w+ backend"):
        run.restore(part=part)
