"""A random walk in NumPy: the cheapest training whose result depends on each step. The argument is its number of steps."""

import sys

import numpy as np
import witness

import keepstep

run = keepstep.start()
np.random.seed(1)
weights = np.zeros(5000)
weights[0] = np.pi  # it stays, so a test can find the weights in a file
run.restore(weights=weights)
while run.steps < int(sys.argv[1]) and not run.should_stop:
    weights[1:] += np.random.normal(size=len(weights) - 1)
    if witness.consume_note("nan"):
        weights *= np.nan
    witness.note_step(run.steps + 1)
    run.step()
witness.print_weights([weights])
