"""Trains low-rank adapters beside frozen weights, two of which are tied.

ARGS: the last step; ``alone``, ``ddp`` or ``fsdp``; the width. Prints the bytes that its last snapshot wrote, the bytes that change on this
rank, and a hash of its weights.
"""

from __future__ import annotations

import hashlib
import os
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import keepstep


class Adapted(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.base = nn.Linear(width, width).requires_grad_(False)
        self.down, self.up = nn.Linear(width, 32, bias=False), nn.Linear(32, width, bias=False)

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        return torch.tanh(self.base(values) + self.up(self.down(values)))


def local(tensor: Any) -> Any:
    return getattr(tensor, "_local_tensor", tensor).detach()


STEPS, WAY, WIDTH = os.environ["ARGS"].split()
run = keepstep.start()
torch.manual_seed(3)
model: Any = nn.Sequential(*(Adapted(int(WIDTH)) for _ in range(6)))
model[5].base.weight = model[0].base.weight
model = {"alone": lambda same: same, "ddp": DistributedDataParallel, "fsdp": fully_shard}[WAY](model)
trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
optimizer = torch.optim.AdamW(trained)
run.restore(model=model, optimizer=optimizer)
while run.steps < int(STEPS):
    optimizer.zero_grad()
    model(torch.randn(2, int(WIDTH))).square().mean().backward()
    optimizer.step()
    run.step()
print("weights=", hashlib.sha256(b"".join(local(parameter).numpy().tobytes() for parameter in model.parameters())).hexdigest())
print("changes=", 3 * sum(local(parameter).nbytes for parameter in trained))
print("written=", run._snapshots.writer.bytes_written)  # type: ignore[union-attr]
