"""Trains with dropout and batch norm, so that each rank has state of its own, until step $STEPS or until the file ``enough`` exists.

Each rank notes its samples in ``samples``, and in ``beside`` if another process has the same rank. Rank 0 writes ``weights`` at the end.
"""

import fcntl
import hashlib
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import keepstep
from keepstep.data import Batches

alive = open(f"alive-{os.environ['RANK']}", "w")  # noqa: SIM115 - until the process ends
try:
    fcntl.flock(alive, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    Path("beside").touch()

node_index = os.environ["KEEPSTEP_GROUP"].partition("@")[0].rpartition(".")[2]
flaky, slow = Path(f"flaky-{node_index}"), Path(f"slow-{node_index}")
run = keepstep.start()
torch.manual_seed(0)
inputs = torch.randn(242, 8)  # the last batch has 2 samples: too few for three ranks, enough for one
network = nn.Sequential(nn.Linear(8, 16), nn.Unflatten(1, (4, 4)), nn.BatchNorm1d(4), nn.Flatten(), nn.Dropout(), nn.Linear(16, 1))
model = nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters())
data = Batches(len(inputs), 24)
torch.manual_seed(1 + run.rank)
run.restore(model=model, optimizer=optimizer, data=data)
first_step = run.steps

with open("samples", "a", buffering=1) as notes:
    for samples in data.forever():
        time.sleep(0 if Path("hurry").exists() else float(os.environ.get("STEP_S", "0.1")))
        if slow.exists():
            time.sleep(0.6)
        if flaky.exists() and run.steps >= first_step + 8:
            raise RuntimeError("CUDA error: unspecified launch failure")
        optimizer.zero_grad()
        (model(inputs[samples]) - 1).pow(2).mean().backward()
        optimizer.step()
        enough = torch.tensor(float(Path("enough").exists() or str(run.steps + 1) == os.environ.get("STEPS")))
        notes.write(json.dumps([run.steps + 1, int(os.environ["KEEPSTEP_GENERATION"]), run.rank, samples.tolist()]) + "\n")
        dist.all_reduce(enough)
        run.step(loss=2 * (run.steps + 1))
        if enough or run.should_stop:
            break
if run.rank == 0:
    Path("weights").write_text(hashlib.sha256(b"".join(value.numpy().tobytes() for value in network.state_dict().values())).hexdigest())
