"""Fits a line, and dies after steps 60 and 120. Only its first restart keeps the weights. It ends four steps after the second one."""

import os
import signal

import numpy as np

import keepstep

generation = int(os.environ["KEEPSTEP_GENERATION"])
run = keepstep.start()
weights = run.restore(weights=np.zeros(4)).weights * (generation < 2)
while run.steps < 124:
    if run.steps == 60 * (generation + 1):
        os.kill(os.getpid(), signal.SIGKILL)
    x = np.random.default_rng(run.steps).normal(size=(64, 5))
    error = x[:, :4] @ weights - x @ [1, 2, 3, 4, 1]
    weights = weights - 0.05 * x[:, :4].T @ error / len(x)
    run.step(weights=weights, loss=np.mean(error**2))
