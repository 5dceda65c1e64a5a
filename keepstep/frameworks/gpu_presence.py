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

from keepstep.frameworks.registry import BASES, base_framework
from keepstep.protocol.rank_config import IN_PLACE_VARIABLE
from keepstep.system.accelerators.error_texts import NODE_LACKS_GPUS, GpuFault
from keepstep.system.accelerators.vendors import VENDORS, VISIBILITY, GpuVendor, find_fault

GIVEN = "KEEPSTEP_GPUS"
DRIVER_S = 60.0  # without persistence mode, a healthy driver needs seconds for each GPU
NO_DEVICE = "error 100:"  # in CUDA and HIP
_NO_DRIVER = (
    "The rank finds no GPU driver. Set resources.gpus_per_node to 0, or use a node with GPUs. "
    "On a machine without GPUs, `keepstep up --gpus-per-node` only pretends to have them"
)
_WRONG_BUILD = (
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
    # ``GIVEN`` is set only in jobs with GPUs. A launcher has it too, but lacks KEEPSTEP_SHM. A data
    # loader's worker has both, but is a child of ``multiprocessing``.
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
    """Raise GpusMissing if the framework sees too few GPUs, unless the user wants that.

    ``seen`` is the number of GPUs that it sees. ``reason`` returns its own explanation. It is
    expected to see only one of ``shares`` equal shares of the job's GPUs on this node.
    """
    assignment = read_gpu_assignment()
    if assignment is None or seen >= max(1, assignment.gpus // shares):
        return
    # The variables like CUDA_VISIBLE_DEVICES that the job has changed since the agent set them.
    overridden = {
        name: value
        for name, value in _visibility_variables(os.environ).items()
        if value != assignment.visible.get(name)
    }
    hides_all_gpus = any(value.strip() in ("", "-1") for value in overridden.values())
    if overridden and (seen or hides_all_gpus):
        return  # the user wants fewer GPUs, or none
    mismatch = f"{framework} sees {seen} GPUs, but resources.gpus_per_node is {assignment.gpus}"
    problem = find_node_problem()
    if problem:
        raise GpusMissing(f"{problem}. {mismatch}")
    # The node is fine, so it is only an error if the framework that trains sees no GPU at all. A
    # framework may leave some GPUs out, or only load data for another one.
    # `keepstep launch` gives a script the machine's GPUs without knowing whether it wants them.
    if seen or IN_PLACE_VARIABLE in os.environ or not _trains_with(framework):
        return
    remedy = _WRONG_BUILD.format(framework=framework) if _ask_drivers() else _NO_DRIVER
    if overridden:
        remedy = (
            f"Check {', '.join(overridden)}, "
            f"which your job changes from {assignment.visible} to {overridden}"
        )
    raise GpusMissing(f"{mismatch}. {remedy}\n{reason()}".strip())


def _trains_with(title: str) -> bool:
    """Return whether the job may train with this framework.

    That is so if the job names this framework or none at all, or if the script has started its run
    with it, which imports the module of the framework's adapter. ``title`` is the framework's name
    in a sentence, such as "PyTorch". A trainer counts as the framework that it runs on.
    """
    name, framework_spec = next(
        (name, framework_spec)
        for name, framework_spec in BASES.items()
        if framework_spec.title == title
    )
    return (
        base_framework(os.environ.get("KEEPSTEP_FRAMEWORK") or name) == name
        or framework_spec.adapter.partition(":")[0] in sys.modules
    )


def find_node_problem() -> str:
    """Return why the node does not provide the rank's GPUs. Empty if it does, or has no driver."""
    assignment = read_gpu_assignment()
    if assignment is None:
        return ""
    # Each installed driver answers with its number of GPUs, or with an error text.
    answers = _ask_drivers()
    if not answers:
        return ""
    counts = [int(answer) for answer in answers if answer.isdecimal()]
    if counts:
        if max(counts) >= assignment.gpus:
            return ""
        return f"{NODE_LACKS_GPUS}: it finds only {max(counts)} of {assignment.gpus} GPUs"
    driver_error = answers[0]
    # No driver could count. The table of known errors matches a text only after "CUDA".
    match = find_fault(f"CUDA {driver_error}")
    is_user_error = match is not None and match.fault is GpuFault.USER
    # The job's own libraries cause a user error, so the node is fine. The exception is "no device":
    # we have asked for the assigned GPUs, so the job cannot have hidden them.
    if is_user_error and not driver_error.startswith(NO_DEVICE):
        return ""
    return f"{NODE_LACKS_GPUS} with {driver_error}"


@cache
def _ask_drivers() -> list[str]:
    """Return the answer of each installed GPU driver: a number of GPUs, or an error text.

    They see the GPUs as the agent has assigned them, whatever the job has changed since.
    """
    assignment = read_gpu_assignment()
    assert assignment is not None
    env = {name: value for name, value in os.environ.items() if name not in VISIBILITY}
    env.update(assignment.visible)
    return [answer for vendor in VENDORS if (answer := _ask_driver(vendor, env))]


def _ask_driver(vendor: GpuVendor, env: dict[str, str]) -> str:
    """Run ``driver_probe`` in a new process, and return its output. Empty without that driver."""
    library, *functions = vendor.driver
    # A framework may bring its own copy of the library, so prefer the one that we have loaded.
    loaded = re.search(
        rf"/\S*/{re.escape(library)}\S*$",
        Path("/proc/self/maps").read_text(errors="replace"),
        re.MULTILINE,
    )
    program = Path(__file__).parents[1] / "system" / "accelerators" / "driver_probe.py"
    library_path = loaded.group() if loaded else library
    # With -IS, Python ignores the job's PYTHONPATH and packages, which the probe does not need.
    command = [sys.executable, "-IS", str(program), library_path, *functions]
    try:
        return subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=DRIVER_S, check=False
        ).stdout.strip()
    except subprocess.TimeoutExpired:
        return f"no answer within {DRIVER_S:.0f} s"
    except OSError:  # no process could start, which says nothing about GPUs
        return ""
