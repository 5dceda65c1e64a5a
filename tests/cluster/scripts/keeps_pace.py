"""Two ranks without a framework. They note their steps in files, and wait for each other there."""

import time
from pathlib import Path

import numpy as np

import keepstep

run = keepstep.start()
own, other = Path(f"steps-{run.rank}"), Path(f"steps-{1 - run.rank}")
other.touch()
total = run.restore(total=np.zeros(1)).total
with own.open("a", buffering=1) as notes:
    while not run.should_stop:
        total = total + 1
        notes.write(f"{total[0]:.0f}\n")
        time.sleep(0.2)
        while len(other.read_text().split()) < total[0]:
            time.sleep(0.02)
        run.step(total=total)
