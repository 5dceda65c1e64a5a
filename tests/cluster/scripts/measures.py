"""Reports a loss that shows its step and rank, until step $STEPS or until the file ``enough`` exists."""

import os
import time

import numpy as np

import keepstep

run = keepstep.start()
total = run.restore(total=np.zeros(1)).total
while str(run.steps) != os.environ.get("STEPS") and not os.path.exists("enough") and not run.should_stop:
    time.sleep(0.02)
    total = total + 2
    if os.environ["FAULT"] == str(run.steps) and run.rank == 0:  # another rank may be ahead, and would cut this one's curve short
        raise ValueError("a bug")
    run.step(total=total, loss=total[0] + run.rank)
