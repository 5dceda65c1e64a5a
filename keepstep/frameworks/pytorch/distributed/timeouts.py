"""Lets the job's limits end a wait in a collective, instead of PyTorch's default timeouts.

After 10 minutes, NCCL would abort ranks that wait for another's evaluation. No number can follow
the job's limits, because they move with each sign of progress. So groups get a timeout that never
comes first. Scripts without ``keepstep.start`` report no steps and keep theirs.
"""

from __future__ import annotations

import contextlib
import os
import sys
import weakref
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from keepstep.patches.pytorch import TIMEOUTS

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
