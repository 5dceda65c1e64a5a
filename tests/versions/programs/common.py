"""What the programs of the matrix share. Each trains for 3 epochs of 8 steps, with shuffling, dropout and a schedule."""

import hashlib
import os
import platform
import signal

import numpy as np

EPOCHS, STEPS, BATCH = 3, 24, 8
INPUTS = np.random.default_rng(0).normal(size=(64, 6)).astype("float32")
TARGETS = INPUTS.sum(axis=1, keepdims=True)


def print_versions(*modules):
    libraries = [f"{module.__name__} {module.__version__.partition('+')[0]}" for module in (np, *modules)]
    print(f"versions=Python {platform.python_version()}, {', '.join(libraries)}", flush=True)


def inside_step(step):
    """Print the step. In the step KILL_AT, the first generation's rank 0 dies."""
    print(f"step={step} ", flush=True)
    if os.environ.get("KILL_AT") == str(step) and os.environ["KEEPSTEP_GENERATION"] == os.environ["KEEPSTEP_RANK"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)


def print_weights(arrays):
    values = np.concatenate([np.asarray(array).ravel() for array in arrays])
    assert np.isfinite(values).all()
    print(f"weights={hashlib.sha256(values.tobytes()).hexdigest()}", flush=True)
