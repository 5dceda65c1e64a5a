"""Exits right after a collective, while gloo's threads get the CPU last. It knows nothing of KeepStep."""

import os
from pathlib import Path

import torch

torch.distributed.init_process_group("gloo")
torch.kept = torch.distributed.group.WORLD  # as a global model does
core = sorted(os.sched_getaffinity(0))[-torch.distributed.get_rank()]
for thread in Path("/proc/self/task").iterdir():
    os.sched_setaffinity(int(thread.name), {core})
    if (thread / "comm").read_text() == "pt_gloo_runloop\n":
        os.sched_setscheduler(int(thread.name), os.SCHED_IDLE, os.sched_param(0))
torch.distributed.all_reduce(torch.ones(2))
