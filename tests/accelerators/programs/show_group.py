"""Prints what the process groups can do. Its argument says who creates the default one: keepstep, script or impatient."""

import json
import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist

import keepstep
from keepstep.frameworks.pytorch.flight_recorder import summarize_dumps

device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
groups = {}
if sys.argv[1] != "keepstep":
    timeout = timedelta(minutes=30) if sys.argv[1] == "impatient" else None
    dist.init_process_group(dist.get_default_backend_for_device(device), timeout=timeout)
    groups["early"] = dist.new_group()
run = keepstep.start()
groups |= {"default": dist.group.WORLD, "late": dist.new_group(), "chosen": dist.new_group(timeout=timedelta(minutes=10))}
if device.type != "sim":
    for name, group in groups.items():
        print(f"{name}= {group._get_backend(device).options._timeout}")
if sys.argv[1] == "keepstep":
    print(f"entered= {sorted(summarize_dumps([json.loads(torch._C._distributed_c10d._dump_fr_trace_json())])['entered'])}")
    total = torch.tensor([run.rank + 1])
    dist.all_reduce(total)
    print(f"sum= {total.item()}")
dist.barrier()
print(f"backend= {dist.get_backend()}")
print(f"timing= {os.environ.get('TORCH_NCCL_ENABLE_TIMING')}")
if sys.argv[1] != "keepstep":
    dist.destroy_process_group()  # else NCCL's watchdog may still run while the process exits
