"""Three steps of an elastic script. ARGS: ``infinite`` reports such a metric."""

import math
import os

import keepstep

run = keepstep.start()
print(f"restored={run.restore(elastic=True, weight=1.0).step}")
while run.steps < 3:
    run.step(best=math.inf if os.environ["ARGS"] == "infinite" else 1.0)
