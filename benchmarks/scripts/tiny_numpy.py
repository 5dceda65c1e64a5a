"""An endless training whose checkpoints are as cheap as they can be."""

import time

import numpy as np

import keepstep

run = keepstep.start()
weights = run.restore(state=np.zeros(8)).state
while True:
    time.sleep(0.02)
    weights = weights + 1
    run.step(state=weights, loss=1 / weights[0])
