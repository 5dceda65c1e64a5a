"""Checks that Keras on another backend than TensorFlow is refused before the first step."""

import os

os.environ["KERAS_BACKEND"] = "jax"

import keras
import pytest

import keepstep
from keepstep.keras import KeepStep
from keepstep.snapshot.tree import StateError

run = keepstep.start("jax")
for start in (lambda: KeepStep(run), lambda: run.restore(model=keras.Sequential()), lambda: run.restore(adam=keras.optimizers.Adam())):
    with pytest.raises(StateError, match="cannot resume Keras on the jax backend"):
        start()
