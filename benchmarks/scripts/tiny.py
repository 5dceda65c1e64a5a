"""The smallest endless training with a loss curve, so that KeepStep's own work dominates."""

import os
import time
from pathlib import Path

import torch

import keepstep

run = keepstep.start()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
step = run.restore(model=model, optimizer=optimizer).step
with (Path(os.environ["BENCH_FOLDER"]) / f"rank-{run.rank}").open("a", buffering=1) as log:
    while True:
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(torch.randn(64, 8)), torch.randn(64, 1))
        loss.backward()
        optimizer.step()
        time.sleep(0.02)
        step += 1
        log.write(f"{time.time()} {step} {os.getpid()}\n")
        run.step(loss=loss)
