"""Keeps a job's variables from selecting GPUs that the job was not given.

PURE. A script can still change its own environment.
"""

from __future__ import annotations

from collections.abc import Mapping

from keepstep.accelerators.vendors import NO_GPUS, NUMBERING, VISIBILITY, listed_gpus

GPU_VARIABLES = frozenset({*VISIBILITY, *NUMBERING})
# With these, the numbers of the job's GPUs would mean other GPUs.
_RENUMBERING = GPU_VARIABLES - NO_GPUS.keys()
# Of Intel and OpenCL, which have no vendor's row.
_OTHER_SELECTORS = ("ONEAPI_DEVICE_SELECTOR", "ZE_AFFINITY_MASK", "GPU_DEVICE_ORDINAL")
_NONE = ("", "-1")


def assigned_gpus(gpus: int, node: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that list the ``gpus`` GPUs of a job.

    ``node``: the environment of its agent.
    """
    if not gpus:
        return dict(NO_GPUS)  # Ray hides no GPU from an actor that has none
    # Ray's order is random, so a local rank would get another GPU in each attempt.
    return {
        name: ",".join(sorted(node[name].split(","), key=lambda gpu: (len(gpu), gpu)))
        for name in NO_GPUS
        if name in node
    }


def confine_variables(
    of_job: Mapping[str, str], gpus: int, node: Mapping[str, str]
) -> dict[str, str]:
    """Return a job's variables, changed so that they choose only among its own GPUs."""
    ignored = _RENUMBERING | (node.keys() & _OTHER_SELECTORS)
    confined = {name: value for name, value in of_job.items() if name not in ignored}
    assigned = assigned_gpus(gpus, node)
    if assigned:  # else the job sees all GPUs anyway
        own = _split(listed_gpus(assigned))
        for name in confined.keys() & NO_GPUS.keys():
            confined[name] = ",".join(_choose(_split(confined[name]), own)) or NO_GPUS[name]
    return confined


def confinement_caveat(of_job: Mapping[str, str], gpus: int) -> str:
    """Return what the submitter should know if a variable will not have the effect that it asks
    for; else an empty text.
    """
    positions = set(map(str, range(gpus)))
    for name, value in of_job.items():
        if name in _RENUMBERING and value != NUMBERING.get(name):
            return (
                f"KeepStep ignores {name}, because it could select the GPUs of other jobs. "
                f"Use {' or '.join(NO_GPUS)}"
            )
        if name in NO_GPUS and not positions.issuperset(_split(value)):
            return (
                f"{name} only chooses among the job's own GPUs, counted from 0. "
                f"For more than {gpus}, raise resources.gpus_per_node"
            )
    return ""


def _split(listed: str) -> list[str]:
    return [name for name in map(str.strip, listed.split(",")) if name not in _NONE]


def _choose(wanted: list[str], own: list[str]) -> list[str]:
    """``wanted``: names of own GPUs, or else positions among them.

    If none fits, return all, or the job would train on the CPU.
    """
    if set(wanted) <= set(own):
        return wanted
    by_position = {str(position): gpu for position, gpu in enumerate(own)}
    return [by_position[position] for position in wanted if position in by_position] or own
