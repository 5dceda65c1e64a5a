"""Hooks into the creation of PyTorch's process groups, also in scripts that never import KeepStep.

Importing this module installs the hook. Each gloo group opens a port, and takes whoever connects
first for the rank that it expects. The group sends nothing before the script gets it, so that is
the moment to check for untrusted peers. A group on an accelerator also gets what proves its hangs.
PyTorch has no public hook.
"""

from __future__ import annotations

import contextlib
import inspect
import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from keepstep.accelerators.vendors import VENDORS
from keepstep.common.network.untrusted_peers import cut_untrusted_peers
from keepstep.frameworks.pytorch.distributed.flight_recorder import answer_questions
from keepstep.frameworks.pytorch.distributed.timeouts import note_timeout
from keepstep.frameworks.pytorch.gpus import check_at_first_use
from keepstep.frameworks.pytorch.monitoring.profiler import watch_profilers
from keepstep.frameworks.pytorch.monitoring.step_counter import count_steps
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.pytorch import FLIGHT_RECORDER, GROUP_GUARD, MISSING_GPUS, TIMEOUTS


def watch_collectives(world_size: int) -> None:
    """Tell the agent where this rank waits.

    Does nothing outside of a job, or if the job's ranks are not the ``world_size`` members.
    """
    shm = os.environ.get("KEEPSTEP_SHM")
    if not shm or os.environ.get("KEEPSTEP_WORLD_SIZE") != str(world_size):
        return
    FLIGHT_RECORDER.check(torch=torch)
    # Newer versions record by default, and warn about this variable.
    if not hasattr(torch._C._distributed_c10d, "_dump_fr_trace_json"):
        os.environ.setdefault("TORCH_NCCL_TRACE_BUFFER_SIZE", "2000")
    # Only this shows that a GPU has reached a collective. With a single queue, its events keep
    # collectives from overlapping with kernels.
    if not any(os.environ.get(vendor.queues) == "1" for vendor in VENDORS):
        os.environ.setdefault("TORCH_NCCL_ENABLE_TIMING", "1")  # each new group reads it
    answer_questions(Path(shm), int(os.environ["KEEPSTEP_RANK"]))


def _create_group(create: Any, *args: Any, **options: Any) -> Any:
    call = inspect.signature(create).bind(*args, **options)
    given = call.arguments
    FLIGHT_RECORDER.attempt(_watch_accelerator, given["backend"], given["group_size"])
    if not dist.is_initialized() and os.environ.get("KEEPSTEP_WORLD_SIZE") == str(
        given["group_size"]
    ):
        given["store"] = _hide_old_keys(given["store"], given["group_rank"])
    with cut_untrusted_peers("the port of a process group"):
        created = create(*call.args, **call.kwargs)
    TIMEOUTS.attempt(lambda: note_timeout(created[0], given.get("timeout")))
    return created


def _watch_accelerator(backend: str, group_size: int) -> None:
    if set(dist.BackendConfig(dist.Backend(backend)).get_device_backend_map().values()) != {"gloo"}:
        watch_collectives(dist.get_world_size() if dist.is_initialized() else group_size)


def _hide_old_keys(store: Any, rank: int) -> Any:
    """Return the store for a default group.

    The programs of a shell script share one, and would connect to each other's old addresses.
    """
    # A backend that needs no store may get one that cannot count.
    with contextlib.suppress(RuntimeError):
        if store is not None and (joins := store.add(f"keepstep/joins/{rank}", 1)) > 1:
            return dist.PrefixStore(f"join-{joins}", store)
    return store


def _guard_groups() -> None:
    if dist.is_available():
        GROUP_GUARD.check(distributed=dist)
        GROUP_GUARD.wrap(dist.distributed_c10d, _new_process_group_helper=_create_group)


def _install_hooks() -> None:
    """A script runs with any version of PyTorch, so a hook that does not fit only warns."""
    MISSING_GPUS.attempt(check_at_first_use)
    try:
        _guard_groups()
    except PatchMismatch as error:
        GROUP_GUARD.report_failure(error)
    count_steps()
    watch_profilers()


_install_hooks()
