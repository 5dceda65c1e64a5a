"""Creates the default process group for a script that has none."""

from __future__ import annotations

import os
import sys
from typing import cast

import torch
import torch.distributed as dist

from keepstep.common.network.agreement import KeyValueStore
from keepstep.frameworks.pytorch.device import CPU
from keepstep.frameworks.pytorch.distributed.timeouts import NEVER
from keepstep.patches.pytorch import CPU_COLLECTIVES

MAX_GLOO_RANKS = 256  # gloo connects each pair of ranks, at every restart


def create_group(device: torch.device, launched: bool) -> KeyValueStore:
    """Join the other ranks, or create a group of one. Return its store.

    ``launched``: a launcher has started this process as a rank.

    The group gets no ``device_id``. With one, NCCL runs a group's sends and receives one after the
    other, and needs all ranks for each subgroup, so scripts that work without it may hang.
    """
    if launched and "MASTER_ADDR" in os.environ:
        store, rank, world_size = next(dist.rendezvous("env://"))
    else:
        # The script runs alone, so a store in this process is enough.
        store = dist.HashStore()
        rank = 0
        world_size = 1
    # If an agent watches this rank, the job's time limits replace the store's timeout.
    if "KEEPSTEP_SHM" in os.environ:
        store.set_timeout(NEVER)
    backend = dist.get_default_backend_for_device(device)
    dist.init_process_group(backend, store=store, rank=rank, world_size=world_size)
    if backend != "gloo":
        _serve_cpu_tensors()
    key_value_store: KeyValueStore = store
    return key_value_store


def _serve_cpu_tensors() -> None:
    """Add gloo to the default group, so that its collectives also take CPU tensors.

    We do not ask for the backend "cpu:gloo,cuda:nccl": libraries would not recognize NCCL in it.
    """
    # gloo connects each pair of ranks at every restart, which takes too long in a large job.
    if dist.get_world_size() <= MAX_GLOO_RANKS:
        CPU_COLLECTIVES.check(ProcessGroup=dist.ProcessGroup)
        # Create a separate gloo group, and register its backend for the default group's CPU.
        gloo = dist.new_group(backend="gloo", group_desc="cpu")._get_backend(CPU)
        default_group = cast(dist.ProcessGroup, dist.group.WORLD)
        default_group._register_backend(CPU, dist.ProcessGroup.BackendType.GLOO, gloo)
        # We diagnose hangs with PyTorch's flight recorder, which knows a rank as a member of a
        # group only after its first collective there.
        gloo.barrier().wait()
    elif dist.get_rank() == 0:
        remedy = (
            "If you need that, pass them to a group from "
            'torch.distributed.new_group(backend="gloo")'
        )
        print(
            f"keepstep: With more than {MAX_GLOO_RANKS} ranks, "
            f"the default process group takes no CPU tensors. {remedy}",
            file=sys.stderr,
        )
