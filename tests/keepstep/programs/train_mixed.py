"""Trains with autocast and a scaler that overflows again and again. ARGS: steps; the data type; then ``kill:<rank>:<step>``."""

import os
import signal

import torch
import torch.distributed as dist
from torch import nn

import keepstep

STEPS, DTYPE, *FAULTS = os.environ["ARGS"].split()


@torch.autocast("cpu", getattr(torch, DTYPE))
def forward(x: torch.Tensor) -> torch.Tensor:
    return model(x)


run = keepstep.start()
if "KEEPSTEP_TRIAL" not in os.environ:
    torch.manual_seed(run.rank)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(6, 16), nn.Dropout(0.3), nn.Linear(16, 6)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20, growth_interval=2)
run.restore(model=model, optimizer=optimizer, scaler=scaler)
while run.steps < int(STEPS):
    optimizer.zero_grad()
    output = forward(x := torch.randn(8, 6))
    loss = (output - x).square().mean()
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    print(f"step={run.steps + 1} {loss.item()!r} {output.dtype} {scaler.get_scale()}", flush=True)
    run.step(loss=loss)
    if any(fault.endswith(f":{run.steps}") for fault in FAULTS):
        dist.barrier()
        if f"kill:{run.rank}:{run.steps}" in FAULTS:
            os.kill(os.getpid(), signal.SIGKILL)
print(f"weights= {[p.tolist() for p in model.parameters()]}", flush=True)
