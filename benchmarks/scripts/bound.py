"""A training that is bound by what its first argument says: compute, data or communication. The second is its number of steps."""

import sys
import time

import torch
from torch.nn.parallel import DistributedDataParallel

import keepstep
from keepstep.data import Batches

BOUND, STEPS = sys.argv[1], int(sys.argv[2])
WIDTH, BATCH = {"compute": (512, 4096), "data": (64, 64), "communication": (2048, 2)}[BOUND]


class SlowFiles:
    def __len__(self):
        return 100_000

    def __getitem__(self, index):
        time.sleep(0.002)
        return torch.full((WIDTH,), index / len(self))


run = keepstep.start()
torch.manual_seed(0)
model = DistributedDataParallel(torch.nn.Linear(WIDTH, WIDTH))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
data, inputs = Batches(len(SlowFiles()), BATCH, seed=0), torch.rand(BATCH // run.world_size, WIDTH)
run.restore(model=model, optimizer=optimizer, data=data)
batches = data.loader(SlowFiles()).forever() if BOUND == "data" else data.forever()
while run.steps < STEPS:
    batch = next(batches)
    optimizer.zero_grad()
    loss = model(batch if BOUND == "data" else inputs).square().mean()
    loss.backward()
    optimizer.step()
    run.step(loss=loss)
