"""DDP with dropout and a schedule. It crawls until the file in its argument exists."""

import hashlib
import os
import sys
import time

import torch

import keepstep
from keepstep.data import Batches

STEPS = 2000
run = keepstep.start()
torch.manual_seed(0)
inputs = torch.randn(512, 8)
network = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 8))
model = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters())
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
data = Batches((inputs, inputs.sin()), 16, seed=1)
run.restore(model=model, optimizer=optimizer, schedule=schedule, data=data)
batches = data.forever()
while run.steps < STEPS:
    features, targets = next(batches)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(features), targets)
    loss.backward()
    optimizer.step()
    schedule.step()
    time.sleep(0 if os.path.exists(sys.argv[1]) else 1)
    run.step(loss=loss)
print(f"weights={hashlib.sha256(b''.join(each.detach().numpy().tobytes() for each in network.parameters())).hexdigest()}")
