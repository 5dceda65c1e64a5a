"""Trains with ``fully_shard`` and dropout, with $SHARD_MB of state per rank, until step $STEPS or until the file ``enough`` exists.

Each rank notes a checksum of its whole state after every step, in ``digests``.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import keepstep

WIDTH = 512

run = keepstep.start()
torch.manual_seed(0)
count = -(-int(os.environ["SHARD_MB"]) * 10**6 * run.world_size // (3 * 4 * WIDTH * WIDTH))
model = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH), nn.Dropout(0.01)) for _ in range(count)))
fully_shard(model, mesh=init_device_mesh("cpu", (run.world_size,)))
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
torch.manual_seed(1 + run.rank)
run.restore(model=model, optimizer=optimizer)

with open("digests", "a", buffering=1) as notes:
    while not run.should_stop:
        time.sleep(float(os.environ.get("STEP_S", "0.5")))
        optimizer.zero_grad()
        (model(torch.randn(2, WIDTH)) - 1).pow(2).mean().backward()
        optimizer.step()
        digest = xxhash.xxh3_64()
        for parameter, state in optimizer.state.items():
            for tensor in (parameter.detach(), state["exp_avg"], state["exp_avg_sq"]):
                digest.update(tensor.to_local().clone().numpy())  # otherwise it would count as an alias
        notes.write(f"{run.steps + 1} {run.rank} {digest.hexdigest()}\n")
        enough = torch.tensor(float(Path("enough").exists() or str(run.steps + 1) == os.environ.get("STEPS")))
        dist.all_reduce(enough)
        run.step()
        if enough:
            break
