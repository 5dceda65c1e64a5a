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
from keepstep.accelerators.vendors import VISIBILITY
from keepstep.common.formatting.units import format_bytes
from keepstep.common.validation.secret_detection import find_secrets
from orchestrator.adapters.ray.cluster.local_gpus import usable_gpus
from workers.health.child_client import ChildCallError, ProbeProcess

INVENTORY_S = 120  # a first import of torch from a network disk is slow
SETTINGS = re.compile("|".join(("(TORCH_)?[NR]CCL_", *VISIBILITY)))
OFFERS_GPUS = re.compile(r"--static_resource_list=(.*,)?GPU,[1-9]")  # an argument of Ray's raylet
ANONYMOUS = {"", "root", "user", "localhost"}  # these reveal nothing, and are words of messages too
SHORTEST_SECRET = 6  # hiding values such as "1" would garble the report


def find_gpus() -> tuple[dict[str, Any], list[DetectedGpu] | None]:
    """Return the result of ``workers.health.gpu_inventory``, and its GPUs."""
    # They would print paths in the home folder.
    with closing(ProbeProcess({"PYTHONWARNINGS": "ignore"})) as child:
        child.send("gpu_inventory.inventory")
        try:
            found = child.result(INVENTORY_S)
        except (ChildCallError, ChildProcessError, TimeoutError) as error:
            found = {
                "versions": {},
                "variable": "",
                "gpus": [],
                "error": f"the search failed: {error}",
            }
    if found["gpus"] is None:
        return found, None
    names = usable_gpus(found["variable"], os.environ, len(found["gpus"])) or []
    return found, [
        DetectedGpu(name, **gpu) for name, gpu in zip(names, found["gpus"], strict=False)
    ]


def cluster_has_gpus() -> bool:
    """Return whether a Ray node on this machine offers GPUs.

    They look idle between its jobs, and while ranks restart.
    """
    return any(
        OFFERS_GPUS.match(word)
        for process in psutil.process_iter(["cmdline"])
        for word in process.info["cmdline"] or ()
    )


def describe_machine(versions: Mapping[str, str | None], gpus: list[DetectedGpu]) -> dict[str, str]:
    shm = shutil.disk_usage("/dev/shm")
    locked = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    secret = find_secrets(os.environ)
    settings = [
        f"{name}={'<secret>' if name in secret else value}"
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
        "locked memory": "unlimited" if locked == resource.RLIM_INFINITY else format_bytes(locked),
        "RDMA devices": ", ".join(
            sorted(path.name for path in Path("/sys/class/infiniband").glob("*"))
        )
        or "none",
        "settings": " ".join(settings) or "none",
    }


def redact_private_data(text: str) -> str:
    """Replace secrets from the environment, long keys, home folders, and the names of the user and
    the host.
    """
    for secret in sorted(
        (os.environ[name] for name in find_secrets(os.environ)), key=len, reverse=True
    ):
        text = text.replace(secret, "<secret>") if len(secret) >= SHORTEST_SECRET else text
    words = {
        os.path.expanduser("~").rstrip("/"): "~",
        platform.node(): "<host>",
        platform.node().partition(".")[0]: "<host>",
    }
    with suppress(KeyError, OSError):  # a container's user may have no name
        words[getpass.getuser()] = "<user>"
    for word in sorted(words.keys() - ANONYMOUS, key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(word)}(?![^\W_])", words[word], text)
    return re.sub(r"\b[0-9a-f]{64}\b", "<secret>", re.sub(r"/home/[^/\s]+", "~", text))
