"""Finds this machine's GPUs and the Python that can train on them, and describes both.

Only child processes touch the GPUs. The description is for bug reports, so it has nothing private.
"""

import getpass
import json
import os
import platform
import re
import resource
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from importlib.metadata import version
from pathlib import Path

import psutil

from api.cli.gpu_doctor.checks import DetectedGpu, Inventory
from api.cli.gpu_doctor.jobs import SCRIPTS
from keepstep.common.formatting import format_bytes
from keepstep.common.secrets import find_secrets
from keepstep.system.accelerators.vendors import AMD, NVIDIA, VENDORS, VISIBILITY
from orchestrator.cluster.processes.local_gpus import usable_gpus
from workers.health.child_client import IsolatedProbe
from workers.health.monitor import idle_gpus

INVENTORY_S = 120  # a first import of torch from a network disk is slow
SETTINGS = re.compile("|".join(("(TORCH_)?[NR]CCL_", *VISIBILITY)))
OFFERS_GPUS = re.compile(r"--static_resource_list=(.*,)?GPU,[1-9]")  # an argument of Ray's raylet
ANONYMOUS = {"", "root", "user", "localhost"}  # these reveal nothing, and are words of messages too
SHORTEST_SECRET = 6  # hiding values such as "1" would garble the report


def find_inventory(venv: Path | None) -> Inventory:
    """Describe the first Python whose PyTorch sees a GPU, or else the first that has PyTorch.

    Without ``venv``, try the Pythons on the PATH, and then KeepStep's own.
    """
    folder = None if venv is None else str(venv.absolute() / "bin")
    pythons = [shutil.which(name, path=folder) for name in ("python", "python3")]
    if venv is None:
        pythons.append(sys.executable)
    # Like a job, take only the first of the two names in a folder.
    python_by_folder: dict[str, str] = {}
    for python in filter(None, pythons):
        python_by_folder.setdefault(os.path.dirname(python), python)
    in_use_by_uuid = _ask_driver()
    inventories = []
    for python in python_by_folder.values():
        inventories.append(_ask_python(python, in_use_by_uuid))
        if inventories[-1].gpus:
            return inventories[-1]
    no_python = Inventory(error=f"{folder} has no Python")
    return max(inventories, key=lambda inventory: bool(inventory.versions), default=no_python)


def _ask_driver() -> dict[str, bool]:
    """Return whether a program uses each GPU that NVML can judge, by UUID."""
    with closing(IsolatedProbe(INVENTORY_S)) as probe:
        reading = probe.read(INVENTORY_S, "probes.nvml.read_gpus")
    # These arguments ask for all GPUs, including those that allow only one process.
    idle_uuids = idle_gpus(reading, visible="", reserved=True)
    gpus = [gpu for gpu in reading.get("gpu", {}).values() if "uuid" in gpu and not gpu.get("mig")]
    return {str(gpu["uuid"]): gpu["uuid"] not in idle_uuids for gpu in gpus}


def _ask_python(python: str, in_use_by_uuid: dict[str, bool]) -> Inventory:
    command = [python, str(SCRIPTS / "inventory.py"), *in_use_by_uuid]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=INVENTORY_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        return Inventory(error=f"{python}: {error}")
    if done.returncode:
        return Inventory(error=f"{python}: {done.stderr.strip().rpartition('\n')[2]}")
    answer = json.loads(done.stdout.splitlines()[-1])
    variable = (AMD if answer["versions"]["HIP"] else NVIDIA).visible
    # PyTorch numbers the visible GPUs from 0. Get their ids in the variable that lists them.
    ids = usable_gpus(variable, os.environ, len(answer["gpus"])) or []
    gpus = [
        DetectedGpu(
            gpu_id, gpu["name"], gpu["memory"], in_use_by_uuid.get(gpu["uuid"], gpu["in_use"])
        )
        for gpu_id, gpu in zip(ids, answer["gpus"], strict=False)
    ]
    versions = {name: text for name, text in answer["versions"].items() if text}
    error_text = f"{python}: {answer['error'] or 'its PyTorch sees none'}"
    return Inventory(answer["venv"], versions, variable, gpus, error_text)


def cluster_has_gpus() -> bool:
    """Return whether a Ray node on this machine offers GPUs, judging by the raylet's arguments.

    Such GPUs look idle between jobs and while ranks restart, but a job may take them at any time.
    """
    return any(
        OFFERS_GPUS.match(word)
        for process in psutil.process_iter(["cmdline"])
        for word in process.info["cmdline"] or ()
    )


def describe_machine(inventory: Inventory) -> dict[str, str]:
    """Return the facts about this machine that head the report, by their labels."""
    shm = shutil.disk_usage("/dev/shm")
    lock_limit, _hard_limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    rdma_devices = sorted(path.name for path in Path("/sys/class/infiniband").glob("*"))
    driver_files = [Path("/sys/module", vendor.kernel_module, "version") for vendor in VENDORS]
    secret_names = find_secrets(os.environ)
    settings = [
        f"{name}={'<secret>' if name in secret_names else value}"
        for name, value in sorted(os.environ.items())
        if SETTINGS.match(name)
    ]
    return {
        "KeepStep": version("keepstep"),
        "Python": platform.python_version(),
        "environment of the jobs": inventory.venv or "not found",
        **inventory.versions,
        "driver": ", ".join(file.read_text().strip() for file in driver_files if file.exists())
        or "not found",
        "kernel": f"{platform.release()} {platform.machine()}",
        **{
            f"GPU {gpu.id}": gpu.name + (f", {format_bytes(gpu.memory)}" if gpu.memory else "")
            for gpu in inventory.gpus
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
