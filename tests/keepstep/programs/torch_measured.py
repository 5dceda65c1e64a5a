"""A training with known sizes. Arguments: its wrapper, its data source, and what takes the time. Sleeps stand for work."""

import itertools
import sys
import time

import torch
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import keepstep
from keepstep.data import Batches

wrapper, source, bound = sys.argv[1:]
run = keepstep.start()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 3))  # 25 frozen numbers, and 18 that train
model[0].requires_grad_(False)
if wrapper == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
elif wrapper == "fsdp1":
    model = FullyShardedDataParallel(model.to(run.device), device_id=run.device, use_orig_params=True)
elif wrapper == "fsdp2":
    fully_shard(model.to(run.device))
elif wrapper == "broken":
    run.adapter.gradient_bytes = None
optimizer = torch.optim.AdamW(model.parameters())
run.restore(model=model, optimizer=optimizer, teacher=nn.Linear(2, 2), ballast=torch.zeros(25_000))

rows = torch.ones(600, 4)
batches = iter(
    {
        "batches": lambda: Batches(rows, 6),
        "batches-loader": lambda: Batches(len(rows), 6).loader(rows),
        "batches-unsplit": lambda: Batches(rows, 6, rank=0, world_size=1),
        "sampler": lambda: DataLoader(rows, 5, sampler=DistributedSampler(rows)),
        "unseen": lambda: itertools.repeat(rows[:2]),
    }.get(source, lambda: DataLoader(rows, 5))()
)
validation = DataLoader(rows[:14], 7)
while True:
    for _ in range(3 if source == "accumulating" else 1):
        loss = model(next(batches).to(run.device)).sum()
        time.sleep(0.1 if bound == f"rank-{run.rank}" else 0)
        loss.backward()
    optimizer.step()
    if source == "validating" or run.steps == 2:
        list(validation)
    run.step()
