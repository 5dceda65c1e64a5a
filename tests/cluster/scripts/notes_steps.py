"""DDP with dropout that crawls until the file ``hurry`` exists. It notes each step and the final weights in files of its folder.

$LOOP is `stops` for a loop that asks ``run.should_stop``, and `loads` for one that needs a data loader's worker.
"""

import hashlib
import json
import os
import socket
import time
from pathlib import Path

import torch

import keepstep
from keepstep.data import Batches

STEPS = 600
run = keepstep.start()
torch.manual_seed(0)
inputs = torch.randn(512, 8)
network = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 8))
model = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters())
data = Batches((inputs, inputs.sin()), 16, seed=1)
run.restore(model=model, optimizer=optimizer, data=data)
task = os.environ.get("SLURM_ARRAY_TASK_ID", "0")
batches = data.forever()
loop = os.environ.get("LOOP")
workers = {"num_workers": 1, "multiprocessing_context": "fork"} if loop == "loads" else {}
loaded = iter(torch.utils.data.DataLoader(range(STEPS), generator=torch.Generator(), **workers))
while run.steps < STEPS and not (loop == "stops" and run.should_stop):
    next(loaded)
    features, targets = next(batches)
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(features), targets).backward()
    optimizer.step()
    with open(f"steps-{task}-{run.rank}", "a") as notes:
        notes.write(json.dumps({"step": run.steps + 1, "host": socket.gethostname(), "pid": os.getpid()}) + "\n")
    time.sleep(0 if os.path.exists("hurry") else 0.5)
    run.step()
if run.rank == 0 and run.steps == STEPS:
    Path(f"weights-{task}").write_text(
        hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in network.parameters())).hexdigest()
    )
