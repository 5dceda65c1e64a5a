"""Makes one more step with a sharded weight of a tensor subclass. ``low_bit`` as an argument quantizes the optimizer's state."""

import sys

import torch
from torch.distributed.fsdp import fully_shard

import keepstep
from tests.accelerators.subclasses import LowBitMomentum, Wrapped

run = keepstep.start()
torch.manual_seed(run.steps)
model = torch.nn.Linear(2, 3, bias=False).to(run.device)
model.weight = torch.nn.Parameter(Wrapped(model.weight.detach()))
fully_shard(model)
optimizer = (LowBitMomentum if "low_bit" in sys.argv else torch.optim.Adam)(model.parameters())


def show(name):
    model.unshard()
    print(f"{name}= {(model.weight + 0).tolist()}")
    model.reshard()


run.restore(model=model, optimizer=optimizer, elastic=True)
show("before")
model(torch.ones(1, 2, device=run.device)).sum().backward()
optimizer.step()
run.step()
show("after")
