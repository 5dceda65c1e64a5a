"""Hooks into the creation of PyTorch's process groups, also in scripts that never import KeepStep.

Importing this module installs the hook. Each gloo group opens a port, and assumes that whoever
connects first is the rank that it expects. The group sends nothing before the script gets it, so
that is the moment to check for untrusted peers: processes outside the job. For a group on an
accelerator, we also turn on PyTorch's flight recorder, which shows in which collective a rank
hangs. PyTorch has no public hook.
"""

from __future__ import annotations

import contextlib
import inspect
import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from keepstep.common.network.untrusted_peers import cut_untrusted_peers
from keepstep.frameworks.pytorch.distributed.flight_recorder import answer_questions
from keepstep.frameworks.pytorch.distributed.timeouts import note_timeout
from keepstep.frameworks.pytorch.gpus import check_at_first_use
from keepstep.frameworks.pytorch.monitoring.step_counter import count_steps
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.pytorch import FLIGHT_RECORDER, GROUP_GUARD, MISSING_GPUS, TIMEOUTS
from keepstep.system.accelerators.vendors import VENDORS


def watch_collectives(world_size: int) -> None:
    """Set up the flight recorder, and start the thread that tells the agent where this rank waits.

    Does nothing outside of a job, or if the job's ranks are not the ``world_size`` members.
    """
    shm = os.environ.get("KEEPSTEP_SHM")
    if not shm or os.environ.get("KEEPSTEP_WORLD_SIZE") != str(world_size):
        return
    FLIGHT_RECORDER.check(torch=torch)
    # Newer versions record by default, and warn about this variable.
    if not hasattr(torch._C._distributed_c10d, "_dump_fr_trace_json"):
        os.environ.setdefault("TORCH_NCCL_TRACE_BUFFER_SIZE", "2000")
    # Only NCCL's timing events show that a GPU has reached a collective. But leave them off if the
    # job limits the GPU to one hardware queue. There, they would keep collectives from overlapping
    # with kernels.
    if not any(os.environ.get(vendor.hardware_queues_variable) == "1" for vendor in VENDORS):
        os.environ.setdefault("TORCH_NCCL_ENABLE_TIMING", "1")  # each new group reads it
    answer_questions(Path(shm), int(os.environ["KEEPSTEP_RANK"]))


def _create_group(original: Any, *args: Any, **options: Any) -> Any:
    """Wrap torch's ``_new_process_group_helper``, which returns a new group and its store.

    Before the group exists, set up the flight recorder, and hide the store's keys from an earlier
    default group of the job. Afterward, cut untrusted peers, and note whether the user has chosen
    the timeout, because we replace only default ones.
    """
    call = inspect.signature(original).bind(*args, **options)
    arguments = call.arguments
    FLIGHT_RECORDER.attempt(_watch_accelerator, arguments["backend"], arguments["group_size"])
    is_default_group = not dist.is_initialized()
    if is_default_group and os.environ.get("KEEPSTEP_WORLD_SIZE") == str(arguments["group_size"]):
        arguments["store"] = _hide_old_keys(arguments["store"], arguments["group_rank"])
    with cut_untrusted_peers("the port of a process group"):
        group_and_store = original(*call.args, **call.kwargs)
    TIMEOUTS.attempt(lambda: note_timeout(group_and_store[0], arguments.get("timeout")))
    return group_and_store


def _watch_accelerator(backend: str, group_size: int) -> None:
    """Call ``watch_collectives`` before a group is created, unless that uses only gloo."""
    backend_by_device = dist.BackendConfig(dist.Backend(backend)).get_device_backend_map()
    if set(backend_by_device.values()) != {"gloo"}:
        watch_collectives(dist.get_world_size() if dist.is_initialized() else group_size)


def _hide_old_keys(store: dist.Store | None, rank: int) -> dist.Store | None:
    """Return the store for a default group, under a new prefix if this rank has joined before.

    The programs of a shell script share one store, and would connect to each other's old addresses.
    """
    if store is None:
        return None
    # A backend that needs no store may get one that cannot count.
    with contextlib.suppress(RuntimeError):
        join_count = store.add(f"keepstep/joins/{rank}", 1)
        if join_count > 1:
            # Each rank has joined equally often, so all arrive at the same prefix.
            return dist.PrefixStore(f"join-{join_count}", store)
    return store


def _guard_groups() -> None:
    if dist.is_available():
        GROUP_GUARD.check(distributed=dist)
        GROUP_GUARD.wrap(dist.distributed_c10d, _new_process_group_helper=_create_group)


def _install_hooks() -> None:
    """Install all our hooks in PyTorch. One that does not fit this version only gives a warning.

    They check that the rank has its GPUs, guard new process groups, and count optimizer updates.
    """
    MISSING_GPUS.attempt(check_at_first_use)
    try:
        _guard_groups()
    except PatchMismatch as error:
        GROUP_GUARD.report_failure(error)
    count_steps()


_install_hooks()
