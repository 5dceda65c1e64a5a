"""Undo what Ray changes in its workers, because ranks would inherit it.

Ray makes the kernel kill its workers first when memory runs out, and may lower their priority. The
raylet still has the normal values. The agent uses them too: with a higher score than its ranks, it
would be killed in their place.
"""

from __future__ import annotations

import contextlib
import os
import resource
from pathlib import Path

import psutil

from keepstep.system.accelerators.vendors import NVIDIA, detect_vendor

RAYLET_PID = "RAY_RAYLET_PID"  # Ray sets it in each worker


def find_raylet() -> int:
    """In a Ray worker, return the pid of its raylet."""
    return int(os.environ.get(RAYLET_PID) or os.getppid())


def copy_parent_settings() -> None:
    """Give this process the raylet's out-of-memory score, niceness and resource limits.

    What the kernel does not permit is skipped.
    """
    raylet = find_raylet()
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(
            Path(f"/proc/{raylet}/oom_score_adj").read_text()
        )
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, raylet))
    for name in filter(lambda name: name.startswith("RLIMIT_"), dir(resource)):
        limit = getattr(resource, name)
        with contextlib.suppress(OSError, ValueError):
            resource.prlimit(0, limit, resource.prlimit(raylet, limit))


def show_node_gpus(count: int) -> None:
    """List all ``count`` GPUs of this node in the environment, as Ray would if we held them.

    Nodes that share a machine have their own GPUs in the raylet's list. Ray may have cleared our
    copy of it.
    """
    variable = (detect_vendor() or NVIDIA).visible
    listed = psutil.Process(find_raylet()).environ().get(variable)
    gpus = listed.split(",") if listed else [str(number) for number in range(count)]
    os.environ[variable] = ",".join(gpus[:count])
