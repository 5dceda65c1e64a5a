"""Rank 0 waits in a collective. Rank 1 sleeps until the file "stuck" exists, and then waits for a lock. It does not import KeepStep."""

import ctypes
import os
import threading
import time

import torch
import torch.distributed as dist

rank, device = int(os.environ["RANK"]), torch.accelerator.current_accelerator()
torch.accelerator.set_device_index(rank)
dist.init_process_group(dist.get_default_backend_for_device(device), store=dist.FileStore("store", 2), rank=rank, world_size=2)
values = torch.ones(4, device=device)
dist.all_reduce(values)
print("up")
if rank == 0:
    if device.type == "cuda":
        ctypes.c_int.in_dll(ctypes.CDLL(None), "fake_hang").value = 1
    dist.all_reduce(values)
    values.cpu()
while not os.path.exists("stuck"):
    time.sleep(0.01)
print("stuck")
threading.Event().wait()
