"""A training that is built to be bound by one thing. Arguments: that thing, the data source, and options. Sleeps stand for work."""

import contextlib
import multiprocessing
import os
import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader

import keepstep
from keepstep.data import Batches, timed

multiprocessing.set_start_method("fork")  # other kinds of workers would run this file again

bound, source, *options = os.environ.get("ARGS", "").split() or sys.argv[1:]
STEPS = 22
PAUSE_S = 0.25 if bound == "compute" else 0.05  # on a busy machine, even a tiny all-reduce takes milliseconds
run = keepstep.start()


def pause(*causes):
    if bound in causes:
        time.sleep(PAUSE_S)


class Samples:
    def __len__(self):
        return 1000

    def __getitem__(self, index):
        pause("data", f"data-{run.rank}")
        return torch.arange(8.0).reshape(2, 4)


def batches():
    if source == "stateful":
        from torchdata.stateful_dataloader import StatefulDataLoader

        return StatefulDataLoader(Samples())
    return {
        "loader": lambda: DataLoader(Samples()),
        "workers": lambda: Batches(1000, run.world_size).loader(Samples(), num_workers=1),
        "arrays": lambda: Batches(Samples(), run.world_size),
        "timed": lambda: timed(Samples()),
        "unseen": Samples,
    }[source]()


width = 1500 if bound == "communication" else 4
model = nn.Sequential(nn.Linear(4, width), nn.Linear(width, width), *[nn.BatchNorm1d(width)] * ("buffers" in options))
if "sharded" in options:
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (run.world_size,)))
else:
    model = nn.parallel.DistributedDataParallel(model)
forward = torch.compile(model, backend="aot_eager") if "compiled" in options else model
run.restore(model=forward, ballast=torch.zeros(15_000_000 if bound == "checkpoint" else 1))
for batch in batches():
    with model.no_sync() if "accumulate" in options and run.steps % 2 else contextlib.nullcontext():
        loss = forward(batch.reshape(2, 4)).sum()
        pause("compute", f"rank-{run.rank}")
        loss.backward()
    run.step(loss=loss)
    if run.steps == STEPS:
        break
