"""Trains one model for each seed with DDP. Each starts from the file that the one before has written.

ARGS: the seeds, such as 3,5, then options. ``kill:N`` kills the ranks after step N of the job. ``skip`` leaves out finished seeds.
``processes`` trains each seed in a process of its own, as a shell script would. ``own_group`` joins the process group itself.
``reload`` loads the file again on rank 0. ``unstage`` frees the staged checkpoint after the second stage, as an agent would.
"""

import hashlib
import os
import shutil
import signal
import subprocess
import sys

import torch
from torch.nn.parallel import DistributedDataParallel

import keepstep
from keepstep.data import Batches

seeds, *options = os.environ["ARGS"].split()
seeds = sys.argv[2] if sys.argv[1:2] == ["--seed"] else seeds
OUT, STEPS = os.environ["OUT"], 5


def train(seed):
    if "own_group" in options:
        torch.distributed.init_process_group("gloo")
    run = keepstep.start()
    torch.manual_seed(seed)
    x = torch.randn(48, 4)
    net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
    if os.path.exists(f"{OUT}/{seed - 1}.pt"):
        net.load_state_dict(torch.load(f"{OUT}/{seed - 1}.pt"))
    model, data = DistributedDataParallel(net), Batches((x, x.sum(1, keepdim=True) * seed), 12)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    expected = run.steps
    assert run.restore(model=model, optimizer=optimizer, data=data, elastic=True).step == expected
    batches = data.forever()
    for _ in range(run.steps, STEPS):
        inputs, targets = next(batches)
        optimizer.zero_grad()
        loss = (model(inputs) - targets).square().mean()
        loss.backward()
        optimizer.step()
        run.step(loss=loss)
        print(f"step={run.job_steps} {seed} {run.steps} {loss.item()}", flush=True)
        if f"kill:{run.job_steps}" in options:
            torch.distributed.barrier()
            os.kill(os.getpid(), signal.SIGKILL)
    if "unstage" in options:
        torch.distributed.barrier()  # an agent waits for all its ranks too
    if run.rank == 0:
        torch.save(net.state_dict(), f"{OUT}/{seed}.pt")
        if "reload" in options:
            net.load_state_dict(torch.load(f"{OUT}/{seed}.pt"))
        if "unstage" in options and seed == 2:
            shutil.rmtree(f"{os.environ['KEEPSTEP_SHM']}/staged")
    torch.distributed.barrier()
    print(
        f"weights{seed}=", hashlib.sha256(b"".join(value.numpy().tobytes() for value in net.state_dict().values())).hexdigest(), flush=True
    )


for seed in map(int, seeds.split(",")):
    if "skip" in options and "--seed" not in sys.argv and os.path.exists(f"{OUT}/{seed}.pt"):
        continue
    if "processes" not in options or "--seed" in sys.argv:
        train(seed)
    elif subprocess.run([sys.executable, os.environ["PROGRAM"], "--seed", str(seed)], check=False).returncode:
        os.kill(os.getpid(), signal.SIGKILL)
