"""Moves a weight to the number at the end of a name, such as 2026-03-02 or tune-50. Arguments: NAME STEPS."""

import sys
from pathlib import Path

import numpy as np
import witness

import keepstep

name = sys.argv[1]
run = keepstep.start()
weight = np.zeros(1)
run.restore(weight=weight)
while run.steps < int(sys.argv[2]) and not run.should_stop:
    weight += (int(name[-2:]) - weight) / 2
    run.step()
Path(f"done-{name}").touch()
witness.note_step(run.steps)
print(f"{name} reached {weight[0]:.2f}")
