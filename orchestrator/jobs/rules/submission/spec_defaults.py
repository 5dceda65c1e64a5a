"""Chooses what a job spec leaves out: its name, its strategy, and its ranks, cores and memory.

PURE. The last three follow from its GPUs.

Invariants
- A value that the user gave always stays.
- The stored spec has all values, so neither a new node nor a new release changes a job.
- Jobs whose GPUs fit on a node together also fit with their cores and memory, if that node has 1
  core and 2 GiB per GPU.

A launcher is a program such as torchrun at the start of the command.
``resources.left_open`` names the resources that the user has left out.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Sequence
from itertools import dropwhile
from pathlib import PurePosixPath
from typing import Any

from pydantic import ValidationError

from keepstep.common.validation.invisible_characters import is_hidden
from keepstep.frameworks.registry import FRAMEWORKS, find_strategy
from keepstep.launcher.command.command_line import SHELL, find_python_program, is_python
from keepstep.launcher.command.translation import (
    BadCommand,
    is_launcher,
    parse_launch,
    rank_command,
)
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError, list_field_errors
from orchestrator.jobs.spec.job_spec import JOB_ID, JobSpec
from orchestrator.jobs.spec.sections import (
    DEFAULT_CPUS,
    DEFAULT_MEMORY_GB,
    FOLLOW_GPUS,
    MAX_CPUS,
    Resources,
)
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.scheduling.model.resources import node_requirements

# This share of a node's cores and memory stays free for jobs without GPUs, and at least the default
# size of one such job.
RESERVED_SHARE = 0.1
_ASSIGNMENT = re.compile(r"\w+=")


def list_unset_fields(spec: JobSpec) -> tuple[str, ...]:
    """Return the dotted names of the fields that the server chooses."""
    names = [] if spec.name else ["name"]
    if "framework" not in spec.model_fields_set:
        names.append("framework")
    if spec.needs_strategy or (spec.strategy == "auto" and "strategy" not in spec.model_fields_set):
        names.append("strategy")
    return (*names, *(f"resources.{name}" for name in spec.resources.left_open))


def apply_defaults(spec: JobSpec, nodes: Sequence[Node]) -> JobSpec:
    """Return the spec with a value for each field that the user has left to KeepStep.

    Raises InvalidSpecError if no valid number of ranks fits it.
    """
    if not spec.name:
        spec = spec.model_copy(update={"name": derive_name(spec.command)})
    if spec.needs_strategy:
        # Take the framework's first strategy that can span several processes.
        strategy = next(
            each for each in FRAMEWORKS[spec.framework].strategies if not each.one_process
        )
        spec = spec.model_copy(update={"strategy": strategy.name})
    if not spec.resources.left_open:
        return spec
    cpus, memory_gb = _share_of_node(spec.resources, nodes)
    defaults = {
        "processes_per_node": _count_ranks(spec, spec.command),
        "cpus_per_node": cpus,
        "memory_gb": memory_gb,
    }
    try:
        # The user's values override the defaults. Validate again, because the result may break a
        # limit.
        resources = Resources.model_validate(
            defaults | spec.resources.model_dump(exclude_unset=True)
        )
    except ValidationError as error:
        problems = [
            FieldError(f"resources.{problem.field}", problem.message)
            for problem in list_field_errors(error, Resources)
        ]
        raise InvalidSpecError(*problems) from error
    return spec.model_copy(update={"resources": resources})


def reopen_resources(spec: JobSpec, chosen: Collection[str]) -> JobSpec:
    """Return a stored spec without its ``chosen`` resources, so that a retry chooses them again."""
    given = {name: value for name, value in spec.resources if f"resources.{name}" not in chosen}
    return spec.model_copy(update={"resources": Resources.model_validate(given)})


def chosen_values(spec: JobSpec, chosen: Collection[str]) -> dict[str, Any]:
    """Return the values that KeepStep has chosen for a job, by dotted name, to show to the user.

    ``chosen`` names the fields that the user has left out. For a job without GPUs, the result omits
    resources that just have their fixed default.
    """
    values = {"name": spec.name, "framework": spec.framework, "strategy": spec.strategy}
    constants = Resources()
    for name in FOLLOW_GPUS:
        value = getattr(spec.resources, name)
        if spec.resources.gpus_per_node or value != getattr(constants, name):
            values[f"resources.{name}"] = value
    return {name: value for name, value in values.items() if name in chosen}


def derive_name(command: Sequence[str]) -> str:
    """Return a job name for a command: that of its script or module, or else of its program.

    It is "job" if that would not be a valid name.
    """
    # A shell command is SHELL followed by one word, its script.
    if tuple(command[:-1]) == SHELL:
        command = _find_main_words(command[-1]) or command
    # ``rank_command`` looks through a leading launcher, at what each rank runs.
    program = find_python_program(rank_command("pytorch", command))
    if program is not None and program.kind == "module":
        name = program.argv[0]
    else:
        scripts = [word for word in command if word.endswith((".py", ".sh"))]
        name = PurePosixPath(scripts[0] if scripts else command[0]).stem
    name = name[:200].strip()
    # A job's name must not be only dots, have a slash or invisible characters, or look like a job
    # id.
    is_invalid = (
        not name.strip(".") or "/" in name or JOB_ID.fullmatch(name) or any(map(is_hidden, name))
    )
    return "job" if is_invalid else name


def _find_main_words(script: str) -> list[str]:
    """Return a shell command's words, starting at `python` if it has that.

    Skip leading NAME=value words: they may hold secrets.
    """
    words = list(dropwhile(_ASSIGNMENT.match, script.replace(";", " ").split()))
    return list(dropwhile(lambda word: not is_python(word), words)) or words


def _count_ranks(spec: JobSpec, command: Sequence[str]) -> int:
    """Return the default number of ranks per node.

    That is what a launcher in the command asks for, or else one per GPU if the strategy works so.
    Any program but Python gets one, because a shell script may start its own.
    """
    gpus = spec.resources.gpus_per_node
    try:
        launch = parse_launch(spec.framework, command)
        asked = launch.per_node(spec.resources.nodes, gpus) if launch else None
    except BadCommand as error:
        raise InvalidSpecError(FieldError("command", str(error)[:500])) from None
    if asked is not None:
        return asked
    if find_strategy(spec.framework, spec.strategy).rank_per_gpu and (
        launch or _is_python_rank(command)
    ):
        return max(1, gpus)
    return 1


def _is_python_rank(command: Sequence[str]) -> bool:
    """Return whether the command runs Python code directly, and not a launcher like torchrun."""
    program = find_python_program(command)
    if program is None:
        return command[0].endswith(".py")
    return not is_launcher(program)


def _share_of_node(resources: Resources, nodes: Sequence[Node]) -> tuple[float, float]:
    """Return the default cores and GiB per node: the share of a node that goes with the job's GPUs.

    The smallest share counts, so that the job fits on every node that has its GPUs.
    """
    gpus = resources.gpus_per_node
    if not gpus:
        return DEFAULT_CPUS, DEFAULT_MEMORY_GB
    selector = node_requirements(resources).selector
    suitable = [
        node
        for node in nodes
        if node.gpus >= gpus and node.cpus > 0 and selector.accepts(node.labels)
    ]
    # Nodes that have left show what an autoscaler will bring back.
    suitable = [node for node in suitable if node.state is NodeState.READY] or suitable
    if not suitable:
        return gpus * DEFAULT_CPUS, gpus * DEFAULT_MEMORY_GB
    cpus = min(_share_for_gpus(node.cpus, gpus, node.gpus, DEFAULT_CPUS) for node in suitable)
    memory_gb = min(
        _share_for_gpus(node.memory_gb, gpus, node.gpus, DEFAULT_MEMORY_GB) for node in suitable
    )
    return min(cpus, MAX_CPUS), memory_gb


def _share_for_gpus(amount: float, gpus: int, node_gpus: int, least: float) -> float:
    """Return the part of a node's ``amount`` (cores or memory) that goes with ``gpus`` GPUs.

    It is rounded down, but never below ``least``, which a job without GPUs gets.
    """
    shared = amount - max(RESERVED_SHARE * amount, least)
    return max(least, math.floor(shared * gpus / node_gpus))
