"""Touches each optional patch of PyTorch. Arguments: steps, then ``kill:<rank>:<step>``, which kills all ranks."""

import os
import signal
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.utils.data import DataLoader

import keepstep

run = keepstep.start()
dist.Backend.register_backend("other", dist.ProcessGroupGloo, devices=["cpu"])
dist.new_group(backend="other")  # KeepStep takes it for that of an accelerator
torch.manual_seed(0)
first, second = nn.parallel.DistributedDataParallel(nn.Linear(3, 5)), FullyShardedDataParallel(nn.Linear(5, 2), device_id=run.device)
optimizer = torch.optim.AdamW([*first.parameters(), *second.parameters()], 0.1)
run.restore(first=first, second=second, optimizer=optimizer)
while run.steps < int(sys.argv[1]):
    (batch,) = DataLoader(torch.randn(4, 3) + run.rank, 4)
    loss = second(first(batch)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    run.step()
    assert not (run._snapshots and run._snapshots.background.async_copy)  # a bare run has no snapshots
    print(f"step={run.steps} {loss.item()}", flush=True)
    if f"kill:1:{run.steps}" in sys.argv:
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
