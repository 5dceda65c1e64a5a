"""A small training that sleeps where a GPU would compute. Arguments: steps, global batch, seconds of its start, and speed.

It uses NumPy, because KeepStep stops a PyTorch job on nodes that only pretend to have GPUs. Its ranks exchange nothing.
"""

import sys
import time

import numpy as np

import keepstep
from keepstep.data import Batches

STEPS, BATCH = map(int, sys.argv[1:3])
START_S, SPEED = map(float, sys.argv[3:5])
STEP_S = 0.1  # whatever the batch
SAMPLE_S = 0.1 / 32

run = keepstep.start()
inputs = np.random.default_rng(0).normal(size=(12_800, 8))
model = {"weights": np.zeros((8, 8))}
data = Batches(len(inputs), BATCH, seed=0)
model = run.restore(model=model, data=data).model
time.sleep(START_S)
batches = data.forever()
while run.steps < STEPS:
    batch = inputs[next(batches)]
    time.sleep((STEP_S + SAMPLE_S * len(batch)) / SPEED)
    error = batch @ model["weights"] - batch
    model["weights"] -= 0.2 * batch.T @ error / error.size
    run.step(loss=float(np.square(error).mean()))
