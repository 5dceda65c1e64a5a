"""A fine-tuning that changes its parts: it unfreezes layers, adds parameter groups and a buffer, and takes another optimizer.

ARGS: steps; ``asks`` (the script makes its parts as of ``run.steps``) or ``forgets``; then ``kill:<rank>:<step>``. Prints ``step=N loss=X``
and at the end ``weights=<hash>``.
"""

import hashlib
import os
import signal

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import keepstep

STEPS, WAY, *FAULTS = os.environ["ARGS"].split()
FREEZES_AGAIN, UNFREEZES, NEW_OPTIMIZER = 2, 4, 7  # after these steps

run = keepstep.start()
torch.manual_seed(3)
body, middle, head = nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 2)
body.requires_grad_(False)
model = DistributedDataParallel(nn.Sequential(body, middle, head), find_unused_parameters=True)
optimizer: torch.optim.Optimizer = torch.optim.Adam([*middle.parameters(), *head.parameters()], lr=0.01)


def unfreeze() -> None:
    global model
    body.requires_grad_(True)
    body.register_buffer("scale", torch.ones(3))
    model = DistributedDataParallel(model.module, find_unused_parameters=True)
    optimizer.add_param_group({"params": body.parameters(), "lr": 0.001})


def another_optimizer() -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)


if WAY == "asks" and run.steps > UNFREEZES:
    unfreeze()
if WAY == "asks" and run.steps > NEW_OPTIMIZER:
    optimizer = another_optimizer()
run.restore(model=model, optimizer=optimizer)
while run.steps < int(STEPS):
    if run.steps == FREEZES_AGAIN:
        middle.requires_grad_(False)  # a restart does not depend on this
    if run.steps == UNFREEZES:
        unfreeze()
    if run.steps == NEW_OPTIMIZER:
        optimizer = another_optimizer()
    draw = torch.Generator().manual_seed(run.steps * run.world_size + run.rank)
    optimizer.zero_grad()
    loss = model(torch.randn(4, 6, generator=draw)).square().mean()
    loss.backward()
    optimizer.step()
    run.step(loss=loss, **({"optimizer": optimizer} if WAY == "asks" else {}))
    print(f"step={run.steps} loss={loss.item():.9f}", flush=True)
    if any(fault.endswith(f":{run.steps}") for fault in FAULTS):
        dist.barrier()
        if f"kill:{run.rank}:{run.steps}" in FAULTS:
            os.kill(os.getpid(), signal.SIGKILL)

trains = [name for name, param in model.module.named_parameters() if param.requires_grad]
digest = hashlib.sha256(b"".join(value.numpy().tobytes() for value in model.module.state_dict().values()))
print(f"weights={digest.hexdigest()} trains={trains}", flush=True)
