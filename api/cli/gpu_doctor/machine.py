"""Describes this machine for a bug report, and keeps private things out of that report.

Only a child process touches the GPUs.
"""

from __future__ import annotations

import getpass
import os
import platform
import re
import resource
import shutil
from collections.abc import Mapping
from contextlib import closing, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil

from api.cli.gpu_doctor.checks import DetectedGpu
from keepstep.common.formatting.units import format_bytes
from keepstep.common.validation.secret_detection import find_secrets
from keepstep.system.accelerators.vendors import VISIBILITY
from orchestrator.cluster.processes.local_gpus import usable_gpus
from workers.health.child_client import ChildCallError, ProbeProcess

INVENTORY_S = 120  # a first import of torch from a network disk is slow
SETTINGS = re.compile("|".join(("(TORCH_)?[NR]CCL_", *VISIBILITY)))
OFFERS_GPUS = re.compile(r"--static_resource_list=(.*,)?GPU,[1-9]")  # an argument of Ray's raylet
ANONYMOUS = {"", "root", "user", "localhost"}  # these reveal nothing, and are words of messages too
SHORTEST_SECRET = 6  # hiding values such as "1" would garble the report


def find_gpus() -> tuple[dict[str, Any], list[DetectedGpu] | None]:
    """Ask a child process for this machine's GPUs.

    Return the raw result of ``workers.health.gpu_inventory``, and the GPUs in it. These are None if
    PyTorch is missing or supports no GPUs.
    """
    # Python's warnings would print paths in the home folder.
    with closing(ProbeProcess({"PYTHONWARNINGS": "ignore"})) as child:
        child.send("gpu_inventory.inventory")
        try:
            inventory = child.result(INVENTORY_S)
        except (ChildCallError, ChildProcessError, TimeoutError) as error:
            inventory = {
                "versions": {},
                "variable": "",
                "gpus": [],
                "error": f"the search failed: {error}",
            }
    if inventory["gpus"] is None:
        return inventory, None
    # PyTorch numbers the visible GPUs from 0. Get their ids in the variable that lists them, such
    # as CUDA_VISIBLE_DEVICES.
    names = usable_gpus(inventory["variable"], os.environ, len(inventory["gpus"])) or []
    return inventory, [
        DetectedGpu(name, **gpu) for name, gpu in zip(names, inventory["gpus"], strict=False)
    ]


def cluster_has_gpus() -> bool:
    """Return whether a Ray node on this machine offers GPUs, judging by the raylet's arguments.

    Such GPUs look idle between jobs and while ranks restart, but a job may take them at any time.
    """
    return any(
        OFFERS_GPUS.match(word)
        for process in psutil.process_iter(["cmdline"])
        for word in process.info["cmdline"] or ()
    )


def describe_machine(versions: Mapping[str, str | None], gpus: list[DetectedGpu]) -> dict[str, str]:
    """Return the facts about this machine that head the report, by their labels."""
    shm = shutil.disk_usage("/dev/shm")
    lock_limit, _hard_limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    rdma_devices = sorted(path.name for path in Path("/sys/class/infiniband").glob("*"))
    secret_names = find_secrets(os.environ)
    settings = [
        f"{name}={'<secret>' if name in secret_names else value}"
        for name, value in sorted(os.environ.items())
        if SETTINGS.match(name)
    ]
    return {
        "KeepStep": version("keepstep"),
        "Python": platform.python_version(),
        **{name: text or "not found" for name, text in versions.items()},
        "kernel": f"{platform.release()} {platform.machine()}",
        **{
            f"GPU {gpu.id}": gpu.name + (f", {format_bytes(gpu.memory)}" if gpu.memory else "")
            for gpu in gpus
        },
        "shared memory": f"{format_bytes(shm.free)} of {format_bytes(shm.total)} free",
        "locked memory": "unlimited"
        if lock_limit == resource.RLIM_INFINITY
        else format_bytes(lock_limit),
        "RDMA devices": ", ".join(rdma_devices) or "none",
        "settings": " ".join(settings) or "none",
    }


def redact_private_data(text: str) -> str:
    """Replace secrets from the environment, long keys, home folders, and the names of the user and
    the host.
    """
    secrets = [os.environ[name] for name in find_secrets(os.environ)]
    for secret in sorted(secrets, key=len, reverse=True):  # a long one may contain a short one
        if len(secret) >= SHORTEST_SECRET:
            text = text.replace(secret, "<secret>")
    replacements = {
        os.path.expanduser("~").rstrip("/"): "~",
        platform.node(): "<host>",
        platform.node().partition(".")[0]: "<host>",
    }
    with suppress(KeyError, OSError):  # a container's user may have no name
        replacements[getpass.getuser()] = "<user>"
    # ``ANONYMOUS`` names, such as root, reveal nothing and stay.
    for word in sorted(replacements.keys() - ANONYMOUS, key=len, reverse=True):
        # Match only where no letter or digit touches the word.
        text = re.sub(rf"(?<![^\W_]){re.escape(word)}(?![^\W_])", replacements[word], text)
    text = re.sub(r"/home/[^/\s]+", "~", text)
    # A run of 64 hex digits may be a token or a key.
    return re.sub(r"\b[0-9a-f]{64}\b", "<secret>", text)
