"""Trains with everything that KeepStep hooks into, and prints the steps in which the host waited for the device."""

import contextlib
import os
import sys
from pathlib import Path

import torch
from torch import nn

import keepstep
from keepstep.protocol.status_page import StatusPage
from tests.accelerators.counters import count

run = keepstep.start()
layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(), *(nn.Linear(4, 4) for _ in range(3)))
model = nn.parallel.DistributedDataParallel(layers.to(run.device))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
samples = torch.ones(6 * run.world_size, 4, device=run.device)
for _ in range(11):  # DDP itself waits in its first passes, to time them
    model(samples).sum().backward()
data = keepstep.data.Batches(samples, batch_size=2 * run.world_size)
average = {"weight": layers[0].weight.detach().clone()}
run.restore(model=model, optimizer=optimizer, scheduler=scheduler, data=data, average=average)
waits, before = {}, count("syncs")
batches = data.forever()
while run.steps < int(sys.argv[1]):
    batch = next(batches)
    updates = run.steps % 2
    with contextlib.nullcontext() if updates else model.no_sync():
        loss = model(batch).square().mean()
        loss.backward()
    if updates:
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        average["weight"].lerp_(layers[0].weight.detach(), 0.1)
    run.step(loss=loss, half=loss.bfloat16(), rate=scheduler.get_last_lr()[0])
    waits[run.steps], before = count("syncs") - before, count("syncs")
print("waited=", *(step for step, number in waits.items() if number))
print("communication=", StatusPage.open(Path(os.environ["KEEPSTEP_SHM"], f"board-{run.rank}")).read().times.communication)
