"""Hooks into the creation of PyTorch's process groups, also in scripts that never import KeepStep. Importing this module installs the hook.

Each gloo group opens a port, and takes whoever connects first for the rank that it expects. The group sends nothing before the script gets
it, so that is the moment to check for strangers. A group on an accelerator also gets what proves its hangs. PyTorch has no public hook.
"""

from __future__ import annotations

import functools
import os
from pathlib import Path
from typing import Any

import torch.distributed as dist

from keepstep.accelerators.vendors import VENDORS
from keepstep.frameworks.pytorch.collectives import answer_questions
from keepstep.frameworks.pytorch.counting import count_steps
from keepstep.frameworks.pytorch.gpus import check_at_first_use
from keepstep.frameworks.pytorch.timeouts import note_timeout
from keepstep.rank.strangers import cutting_strangers


def watch_collectives(world_size: int) -> None:
    """Tell the agent where this rank waits. Does nothing outside of a job, or if the job's ranks are not the ``world_size`` members."""
    if not (shm := os.environ.get("KEEPSTEP_SHM")) or os.environ.get("KEEPSTEP_WORLD_SIZE") != str(world_size):
        return
    # Only this shows that a GPU has reached a collective. With a single queue, its events keep collectives from overlapping with kernels.
    if not any(os.environ.get(vendor.queues) == "1" for vendor in VENDORS):
        os.environ.setdefault("TORCH_NCCL_ENABLE_TIMING", "1")  # each new group reads it
    answer_questions(Path(shm), int(os.environ["KEEPSTEP_RANK"]))


def _hooked(create: Any) -> Any:
    @functools.wraps(create)
    def hooked(group_size: int, group_rank: int, global_ranks_in_group: Any, backend: str, *args: Any, **options: Any) -> Any:
        if set(dist.BackendConfig(dist.Backend(backend)).get_device_backend_map().values()) != {"gloo"}:
            watch_collectives(dist.get_world_size() if dist.is_initialized() else group_size)
        with cutting_strangers("the port of a process group"):
            group, store = create(group_size, group_rank, global_ranks_in_group, backend, *args, **options)
        if isinstance(group, dist.ProcessGroup):  # else this rank is not a member
            note_timeout(group, options.get("timeout"))
        return group, store

    return hooked


check_at_first_use()
count_steps()
if dist.is_available():
    dist.distributed_c10d._new_process_group_helper = _hooked(dist.distributed_c10d._new_process_group_helper)
