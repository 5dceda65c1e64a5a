"""Trains 6 steps, and passes only one object in the style of DCP's tutorial to run.restore. Prints a digest of all state at the end.

Options: ``fsdp`` (else DDP), ``sgd`` (else Adam), ``duck`` (the class does not derive from Stateful), ``bare`` (no restore), and
``kill:N`` (in the step after N).
"""

import hashlib
import os
import signal
import sys

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

import keepstep

OPTIONS = sys.argv[1:]


class AppState(object if "duck" in OPTIONS else Stateful):
    def __init__(self, model, optimizer):
        self.model, self.optimizer = model, optimizer
        self.average = [weight.detach().clone() for weight in model.parameters()]
        self.tokens = 0

    def state_dict(self):
        weights, moments = get_state_dict(self.model, self.optimizer)
        return {"weights": weights, "moments": moments, "average": self.average, "tokens": self.tokens}

    def load_state_dict(self, state):
        set_state_dict(self.model, self.optimizer, model_state_dict=state["weights"], optim_state_dict=state["moments"])
        self.average, self.tokens = state["average"], state["tokens"]


run = keepstep.start()
torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Dropout(0.2), torch.nn.Linear(5, 1))
model = fully_shard(model, mesh=init_device_mesh("cpu", (run.world_size,))) if "fsdp" in OPTIONS else DistributedDataParallel(model)
optimizer = (torch.optim.SGD if "sgd" in OPTIONS else torch.optim.Adam)(model.parameters(), lr=0.1)
torch.manual_seed(run.rank)
app = AppState(model, optimizer)
if "bare" not in OPTIONS:
    print(f"start= {run.restore(app=app).step}")
for _ in range(6) if "bare" in OPTIONS else run.epochs(6):
    model(torch.randn(3, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    app.average = [0.9 * old + 0.1 * new.detach() for old, new in zip(app.average, model.parameters(), strict=True)]
    app.tokens += 3
    if f"kill:{run.steps}" in OPTIONS:
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
    run.step()
tensors = [each.to_local() if isinstance(each, DTensor) else each for each in (*model.parameters(), *app.average)]
print(f"digest= {hashlib.sha256(repr([app.tokens, *(each.tolist() for each in tensors)]).encode()).hexdigest()}")
