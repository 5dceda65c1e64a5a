"""Trains with a slow rank 1 until the file ``enough`` exists. Other files make its profiler misbehave."""

import os
import random
import signal
import time

import torch
import torch.distributed as dist

import keepstep

export = torch.profiler.profile.export_chrome_trace


def export_badly(profiler, path):
    export(profiler, path)
    if os.path.exists("slow"):
        time.sleep(7)
    if os.path.exists("raises"):
        raise OSError(f"broken by {os.environ['KEY']}")
    if os.path.exists("dies"):
        os.kill(os.getpid(), signal.SIGKILL)


torch.profiler.profile.export_chrome_trace = export_badly
run = keepstep.start()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
run.restore(model=model)
generators = random.getstate(), torch.get_rng_state().tolist()
enough = torch.zeros(1)
while not enough:
    own = torch.profiler.profile() if os.path.exists("own") else None
    time.sleep(0.08 * run.rank)
    model(torch.ones(4, 8)).sum().backward()
    dist.all_reduce(enough.fill_(os.path.exists("enough")))
    run.step()
    assert generators == (random.getstate(), torch.get_rng_state().tolist())
