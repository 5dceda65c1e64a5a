"""Trains with DDP for 6 steps. ARGS: the name of an optimizer in OPTIMIZERS, and optionally ``kill:RANK:STEP``."""

import hashlib
import os
import signal
import sys

import torch
import torch.distributed as dist

import keepstep

STEPS = 6


class Momentum(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    def update(self, param):
        momentum = self.state[param].setdefault("momentum", torch.zeros_like(param))
        param.sub_(momentum.lerp_(param.grad, 0.5), alpha=self.defaults["lr"])

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            self.update(param)


class DividedMomentum(Momentum):
    """Each parameter has one rank that keeps its momentum, and that sends the others its new values."""

    @torch.no_grad()
    def step(self):
        for index, param in enumerate(self.param_groups[0]["params"]):
            owner = index % dist.get_world_size()
            if owner == dist.get_rank():
                self.update(param)
            dist.broadcast(param, owner)


OPTIMIZERS = {"replicated": Momentum, "divided": DividedMomentum, "torch": torch.optim.Adam}
name, *options = sys.argv[1:]
run = keepstep.start()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*(torch.nn.Linear(4, 4, bias=False) for _ in range(3))))
optimizer = OPTIMIZERS[name](list(model.parameters()))
inputs = torch.randn(STEPS, 4, 4)
run.restore(model=model, optimizer=optimizer, elastic=True)
print(f"restored={len(optimizer.state)}")
for step in range(run.steps + 1, STEPS + 1):
    model(inputs[step - 1, run.rank]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print(f"step={step} trained", flush=True)
    run.step()
    if f"kill:{run.world_size - 1}:{step}" in options:
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
print(f"weights={hashlib.sha256(torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()).hexdigest()}")
