"""Fails if this torch cannot run ``fully_shard`` on CPUs, without any part of KeepStep."""

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

model = fully_shard(torch.nn.Linear(2, 2), mesh=init_device_mesh("cpu", (2,)))
model(torch.ones(1, 2)).sum().backward()
torch.distributed.destroy_process_group()
