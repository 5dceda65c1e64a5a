"""Three steps of an elastic script that saves a position among this rank's samples."""

from torchdata.stateful_dataloader import StatefulDataLoader

import keepstep

run = keepstep.start()
run.restore(elastic=True, weight=1.0, reader=StatefulDataLoader(range(run.rank, 20, run.world_size)))
while run.steps < 3:
    run.step()
