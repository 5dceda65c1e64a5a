"""Makes one step with DDP, and prints the device, the visible GPUs and the backend."""

import os

import torch
import torch.distributed as dist

import keepstep

run = keepstep.start()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).to(run.device))
run.restore(model=model)
model(torch.ones(2, 4, device=run.device)).sum().backward()
run.step()
print(f"device= {run.device}")
print(f"visible= {torch.accelerator.device_count()} {os.environ['CUDA_VISIBLE_DEVICES']}")
print(f"backend= {dist.get_backend_config()}")
