"""Creates, guards and ends PyTorch's process groups. Importing it installs our hooks in PyTorch.

The hooks also serve scripts that never import KeepStep. Each gloo group opens a port, and assumes
that whoever connects first is the rank that it expects. The group sends nothing before the script
gets it, so that is the moment to check for untrusted peers: processes outside the job. For a group
on an accelerator, we also turn on the flight recorder. PyTorch has no public hook.

After 10 minutes, NCCL would abort ranks that wait for another's evaluation. No timeout can follow
the job's limits, because they move with each sign of progress. So groups get one that never comes
first. Scripts without ``keepstep.start`` report no steps and keep theirs.
"""

from __future__ import annotations

import atexit
import contextlib
import inspect
import os
import sys
import time
import weakref
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist

from keepstep.common.agreement import KeyValueStore
from keepstep.common.untrusted_peers import cut_untrusted_peers
from keepstep.frameworks.pytorch.device import CPU, check_at_first_use
from keepstep.frameworks.pytorch.flight_recorder import answer_questions
from keepstep.frameworks.pytorch.step_counter import count_steps
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.pytorch import (
    CPU_COLLECTIVES,
    FLIGHT_RECORDER,
    GROUP_GUARD,
    MISSING_GPUS,
    TIMEOUTS,
)
from keepstep.system.accelerators.vendors import VENDORS
from keepstep.system.process_tree import parse_process_stat

NEVER = timedelta(days=7)  # in milliseconds, it still fits into 32 bits
# They pass their own copy of PyTorch's default; Lightning passes the original.
TRAINERS = ("transformers", "deepspeed")
_groups_with_user_timeout: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()


def _default_timeouts() -> tuple[timedelta | None, ...]:
    return dist.constants.default_pg_timeout, dist.constants.default_pg_nccl_timeout


def note_timeout(group: Any, timeout: timedelta | None) -> None:
    """Remember whether the user has chosen the timeout. Call it while the group is created."""
    if not isinstance(group, dist.ProcessGroup):  # this rank is not a member
        return
    # transformers and DeepSpeed pass their own copy of PyTorch's default, so compare by value.
    is_trainers_default = timeout == dist.constants.default_pg_timeout and any(
        name in sys.modules for name in TRAINERS
    )
    # Compare by identity, because the user may have chosen an equal value.
    is_torch_default = any(timeout is default for default in _default_timeouts())
    if not is_trainers_default and not is_torch_default:
        _groups_with_user_timeout.add(group)


def lift_timeouts(device: torch.device) -> None:
    """Replace the default timeout of all present and future groups."""
    c10d: Any = dist.distributed_c10d
    TIMEOUTS.check(distributed_c10d=c10d)
    # Future groups read these two defaults.
    TIMEOUTS.replace(c10d, default_pg_timeout=NEVER, default_pg_nccl_timeout=NEVER)
    # NCCL's monitor aborts a rank whose watchdog is blocked for 8 minutes, and a CUDA call that
    # waits for a collective can block it. So turn the monitor off, unless the user has set a limit.
    if "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC" not in os.environ:
        os.environ.setdefault("TORCH_NCCL_ENABLE_MONITORING", "0")
    # Now change the groups that exist already.
    for group, (_, store) in c10d._world.pg_map.items():
        if group in _groups_with_user_timeout:
            continue
        for device_type in {"cpu", device.type}:
            # The group may have no backend for this device, or one without a timeout.
            with contextlib.suppress(AttributeError, RuntimeError):
                backend = group._get_backend(torch.device(device_type))
                # Replace only a default value. ``_groups_with_user_timeout`` may be incomplete,
                # because we do not see the creation of a group that is split off another.
                if backend.options._timeout in _default_timeouts():
                    backend._set_default_timeout(NEVER)
                    store.set_timeout(NEVER)  # the first collective waits there for rank 0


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
        gloo = cast(Any, dist.new_group(backend="gloo", group_desc="cpu"))._get_backend(CPU)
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


GLOO_POLL_S = 0.002
GLOO_LIMIT_S = 2.0


def _wait_for_gloo_threads() -> None:
    """Release the GIL until gloo's threads sleep, at most for GLOO_LIMIT_S.

    After a collective, such a thread frees the tensors, and needs the GIL to do so. If Python is
    shutting down by then, the process aborts, or hangs from Python 3.14 on.
    ``destroy_process_group`` does not wait for the threads while a model still uses the group.
    """
    deadline = time.monotonic() + GLOO_LIMIT_S
    previous_states: list[str] = []
    while (states := _read_gloo_thread_states()) and time.monotonic() < deadline:
        # Demand two equal readings without a running ("R") thread. One is not enough, because a
        # thread also sleeps while it waits for the GIL.
        if states == previous_states and "R" not in states:
            return
        previous_states = states
        time.sleep(GLOO_POLL_S)


def _read_gloo_thread_states() -> list[str]:
    """Return the Linux state of each of gloo's worker threads, such as "R" or "S"."""
    states = []
    for file in Path("/proc/self/task").glob("*/stat"):
        with contextlib.suppress(OSError):
            thread = parse_process_stat(file.read_bytes())
            if thread.name == b"pt_gloo_runloop":
                states.append(thread.state)
    return states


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

    They check that the rank has its GPUs, guard new process groups, count optimizer updates, and
    let gloo finish before the process ends.
    """
    atexit.register(_wait_for_gloo_threads)  # runs after all handlers that are registered later
    MISSING_GPUS.attempt(check_at_first_use)
    try:
        _guard_groups()
    except PatchMismatch as error:
        GROUP_GUARD.report_failure(error)
    count_steps()


_install_hooks()
