"""Kills itself once, and times its restore: `many_tensors.py <small parameters> <MB of large ones>`. PyTorch's own load is the baseline."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import keepstep

FOLDER = Path(os.environ["BENCH_FOLDER"])
count, megabytes = map(int, sys.argv[1:])


def build() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    model = torch.nn.ModuleList(torch.nn.ModuleList(torch.nn.Linear(4, 4) for _ in range(50)) for _ in range(count // 100))
    return model, torch.optim.AdamW(model.parameters(), foreach=True)


run = keepstep.start()
model, optimizer = build()
large = torch.nn.ParameterList(torch.rand(250_000) for _ in range(megabytes))
began = time.process_time()
run.restore(model=large, small=model, optimizer=optimizer)
seconds = {"KeepStep": time.process_time() - began}
if not run.steps:
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    run.step()
    torch.save((large.state_dict(), model.state_dict(), optimizer.state_dict()), FOLDER / "plain.pt")
    os.kill(os.getpid(), signal.SIGKILL)
run.step()
began = time.process_time()
large_weights, weights, moments = torch.load(FOLDER / "plain.pt")
large.load_state_dict(large_weights)
model.load_state_dict(weights)
optimizer.load_state_dict(moments)
(FOLDER / "restore.json").write_text(json.dumps(seconds | {"plain": time.process_time() - began}))
