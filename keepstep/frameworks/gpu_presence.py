"""Makes sure that a rank has the GPUs that it was given, because frameworks fall back to the CPU.

If some are missing, a new process asks the driver, with the GPUs as the agent assigned them. Only
if that fails too is the node at fault.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import re
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

from keepstep.accelerators.error_texts import NODE_LACKS_GPUS, GpuFault
from keepstep.accelerators.faults import find_fault
from keepstep.accelerators.vendors import VENDORS, VISIBILITY, GpuVendor
from keepstep.frameworks.registry import BASES, base_framework

GIVEN = "KEEPSTEP_GPUS"
DRIVER_S = 60.0  # without persistence mode, a healthy driver needs seconds for each GPU
NO_DEVICE = "error 100:"  # in CUDA and HIP
_NO_DRIVER = (
    "The rank finds no GPU driver. Set resources.gpus_per_node to 0, or use a node with GPUs. "
    "On a machine without GPUs, `keepstep up --gpus-per-node` only pretends to have them"
)
_UNSUITED = (
    "Install a GPU build of {framework} that suits the node's driver, "
    "or set resources.gpus_per_node to 0"
)


class GpusMissing(RuntimeError):
    """The framework sees fewer GPUs than the rank was given."""


class GpuAssignment(NamedTuple):
    """The GPUs of a job on one node.

    ``visible``: the variables that list them, before the job's ``env`` and its script change any.
    """

    gpus: int
    visible: dict[str, str]


def encode_gpu_assignment(gpus: int, env: Mapping[str, str]) -> dict[str, str]:
    """Return the variable from which ranks learn what they were given."""
    return {GIVEN: json.dumps(GpuAssignment(gpus, _visibility_variables(env)))} if gpus else {}


def read_gpu_assignment() -> GpuAssignment | None:
    """Return the GPUs that the job has on this node.

    Return None in a job without GPUs, and in a process that is not a rank, such as a launcher or
    a data loader's worker.
    """
    in_rank = (
        GIVEN in os.environ
        and "KEEPSTEP_SHM" in os.environ
        and multiprocessing.parent_process() is None
    )
    return GpuAssignment(*json.loads(os.environ[GIVEN])) if in_rank else None


def _visibility_variables(env: Mapping[str, str]) -> dict[str, str]:
    return {name: env[name] for name in VISIBILITY if name in env}


def require_gpus(
    framework: str, seen: int, reason: Callable[[], str] = str, shares: int = 1
) -> None:
    """Raise GpusMissing if the framework sees too few GPUs.

    ``reason``: its own words for that. ``shares``: it takes 1/shares of them.
    """
    given = read_gpu_assignment()
    if given is None or seen >= max(1, given.gpus // shares):
        return
    chosen = {
        name: value
        for name, value in _visibility_variables(os.environ).items()
        if value != given.visible.get(name)
    }
    # The user wants fewer GPUs, or none.
    if chosen and (seen or any(value.strip() in ("", "-1") for value in chosen.values())):
        return
    sees = f"{framework} sees {seen} GPUs, but resources.gpus_per_node is {given.gpus}"
    problem = find_node_problem()
    if problem:
        raise GpusMissing(f"{problem}. {sees}")
    # It leaves some out, or only loads data for another framework.
    if seen or not _trains_with(framework):
        return
    remedy = _UNSUITED.format(framework=framework) if _ask_drivers() else _NO_DRIVER
    if chosen:
        remedy = (
            f"Check {', '.join(chosen)}, which your job changes from {given.visible} to {chosen}"
        )
    raise GpusMissing(f"{sees}. {remedy}\n{reason()}".strip())


def _trains_with(title: str) -> bool:
    """Return whether the job names this framework, or the script has started its run with it."""
    name, row = next((name, row) for name, row in BASES.items() if row.title == title)
    return (
        base_framework(os.environ.get("KEEPSTEP_FRAMEWORK") or name) == name
        or str(row.adapter).partition(":")[0] in sys.modules
    )


def find_node_problem() -> str:
    """Return why the node does not provide the rank's GPUs. Empty if it does, or has no driver."""
    given = read_gpu_assignment()
    if given is None or not (answers := _ask_drivers()):
        return ""
    counts = [int(answer) for answer in answers if answer.isdecimal()]
    if counts:
        return (
            f"{NODE_LACKS_GPUS}: it finds only {max(counts)} of {given.gpus} GPUs"
            if max(counts) < given.gpus
            else ""
        )
    found = find_fault(f"CUDA {answers[0]}")
    # Its own libraries.
    of_the_job = (
        found is not None and found.fault is GpuFault.USER and not answers[0].startswith(NO_DEVICE)
    )
    return "" if of_the_job else f"{NODE_LACKS_GPUS} with {answers[0]}"


@cache
def _ask_drivers() -> list[str]:
    given = read_gpu_assignment()
    assert given is not None
    env = {
        name: value for name, value in os.environ.items() if name not in VISIBILITY
    } | given.visible
    return [answer for vendor in VENDORS if (answer := _ask(vendor, env))]


def _ask(vendor: GpuVendor, env: dict[str, str]) -> str:
    library, *functions = vendor.driver
    loaded = re.search(
        rf"/\S*/{re.escape(library)}\S*$",
        Path("/proc/self/maps").read_text(errors="replace"),
        re.MULTILINE,
    )
    program = Path(__file__).parents[1] / "accelerators" / "driver_probe.py"
    # A framework may bring its own.
    command = [sys.executable, "-IS", str(program), loaded[0] if loaded else library, *functions]
    try:
        return subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=DRIVER_S, check=False
        ).stdout.strip()
    except subprocess.TimeoutExpired:
        return f"no answer within {DRIVER_S:.0f} s"
    except OSError:  # no process could start, which says nothing about GPUs
        return ""
