"""Prints each step and reports its number as the loss, so a test can read from a chart which steps it covers."""

import os
import time

import numpy as np

import keepstep

run = keepstep.start()
total = run.restore(total=np.zeros(1)).total
while not run.should_stop:
    time.sleep(0.1)
    total = total + 1
    print(f"step={total[0]:.0f} generation={os.environ['KEEPSTEP_GENERATION']}", flush=True)
    run.step(total=total, loss=total[0])
