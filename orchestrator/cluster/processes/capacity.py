"""Finds this machine's name and load, and the cores and memory that this process may use in its
container, systemd unit or Slurm job.
"""

import hashlib
import os
import socket
import uuid
from pathlib import Path

import psutil

from keepstep.client.errors import SettingsError
from keepstep.system import resource_limits
from orchestrator.nodes.model.node import NAME_RULE, is_valid_name, name_of_host

MACHINE_ID = Path("/etc/machine-id")


def usable_cpus() -> int:
    """Return the whole cores that affinity and cgroups allow, at least 1."""
    limits = resource_limits.cpu_limits(resource_limits.find_cgroups(os.getpid(), "cpu"))
    return max(1, int(min([len(os.sched_getaffinity(0)), *limits])))


def usable_memory() -> int:
    """Return the bytes of memory that the machine and cgroups allow."""
    limits = resource_limits.memory_limits(resource_limits.find_memory_cgroups(os.getpid()))
    return min([int(psutil.virtual_memory().total), *limits])


def default_memory_gb() -> float:
    """Return the GiB of memory that jobs get unless the user sets an amount."""
    return 0.8 * usable_memory() / 2**30


def machine_name() -> str:
    """Return the host's name.

    A host without one of its own, such as "localhost", gets a name that survives reboots.
    """
    return name_of_host(socket.gethostname()) or f"node-{_hash_identity()}"


def check_name(name: str) -> str:
    """Return the value of ``--name``. Raises SettingsError."""
    if not is_valid_name(name):
        raise SettingsError(f"{name!r} cannot be the name of a node. {NAME_RULE}", field="--name")
    return name


def read_machine_id() -> str:
    """Return systemd's id of this machine; empty if it has none."""
    try:
        return MACHINE_ID.read_text(errors="replace").strip()
    except OSError:
        return ""


def _hash_identity() -> str:
    identity = read_machine_id() or str(uuid.getnode())
    return hashlib.sha256(identity.encode()).hexdigest()[:8]


BUSY = 2.0  # load average of the last minute, per core


def describe_overload() -> str | None:
    """Return a clause that says how busy this machine is; None: it is not."""
    cores = len(os.sched_getaffinity(0))
    load = os.getloadavg()[0]  # of the last minute
    if load < BUSY * cores:
        return None
    return f"this machine is busy (load {load:.0f} on {cores} cores)"
