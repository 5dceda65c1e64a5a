"""Three trainings of 20 steps in one loop, with no line for KeepStep."""

import witness
from with_lightning import Module, fit

weights = []
for fold in range(3):
    weights += fit(Module(earlier_steps=20 * fold), gradient_clip_val=0.1 * (fold + 1))
witness.print_weights(weights)
