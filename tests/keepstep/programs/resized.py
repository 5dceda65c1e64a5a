"""Three steps of an elastic script. ARGS: ``infinite`` reports such a metric; ``loader`` saves a position among this rank's samples."""

import math
import os

import keepstep

run, parts = keepstep.start(), {}
if os.environ["ARGS"] == "loader":
    from torchdata.stateful_dataloader import StatefulDataLoader

    parts["reader"] = StatefulDataLoader(range(run.rank, 20, run.world_size))
print(f"restored={run.restore(elastic=True, weight=1.0, **parts).step}")
while run.steps < 3:
    run.step(best=math.inf if os.environ["ARGS"] == "infinite" else 1.0)
