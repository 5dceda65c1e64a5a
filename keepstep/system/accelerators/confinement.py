"""Keeps a job's variables from selecting GPUs that the job was not given.

PURE. A script can still change its own environment.

``job_env`` has the variables from the job's spec. ``agent_env`` is the environment of the job's
agent on a node, in which Ray lists the job's GPUs. The keys of ``NO_GPUS`` are the vendors'
variables for such a list, like CUDA_VISIBLE_DEVICES. Its values select no GPU.
"""

from __future__ import annotations

from collections.abc import Mapping

from keepstep.system.accelerators.vendors import NO_GPUS, NUMBERING, VISIBILITY, listed_gpus

GPU_VARIABLES = frozenset({*VISIBILITY, *NUMBERING})
# With these, the numbers of the job's GPUs would mean other GPUs.
_RENUMBERING = GPU_VARIABLES - NO_GPUS.keys()
# These select GPUs for Intel's runtimes and OpenCL, which have no row in ``VENDORS``.
_OTHER_SELECTORS = ("ONEAPI_DEVICE_SELECTOR", "ZE_AFFINITY_MASK", "GPU_DEVICE_ORDINAL")
_NO_GPU_VALUES = ("", "-1")


def assigned_gpus(gpu_count: int, agent_env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that list the GPUs that Ray gave to a job's agent."""
    if not gpu_count:
        return dict(NO_GPUS)  # Ray hides no GPU from an actor that has none
    # Sort each list: Ray's order is random, so a local rank would get another GPU in each attempt.
    # Sorting by length first puts "10" after "9".
    return {
        name: ",".join(sorted(agent_env[name].split(","), key=lambda gpu: (len(gpu), gpu)))
        for name in NO_GPUS
        if name in agent_env
    }


def confine_variables(
    job_env: Mapping[str, str], gpu_count: int, agent_env: Mapping[str, str]
) -> dict[str, str]:
    """Return a job's variables, changed so that they choose only among its own GPUs."""
    # Drop the variables that could reach other GPUs, and that we cannot translate.
    ignored = _RENUMBERING | (agent_env.keys() & _OTHER_SELECTORS)
    confined = {name: value for name, value in job_env.items() if name not in ignored}
    assigned = assigned_gpus(gpu_count, agent_env)
    # If Ray has listed no GPUs, the job sees all of them anyway, so its lists stay as they are.
    if assigned:
        own_gpus = _split_gpu_list(listed_gpus(assigned))
        for name in confined.keys() & NO_GPUS.keys():
            chosen_gpus = _choose_gpus(_split_gpu_list(confined[name]), own_gpus)
            confined[name] = ",".join(chosen_gpus) or NO_GPUS[name]
    return confined


def confinement_caveat(job_env: Mapping[str, str], gpu_count: int) -> str:
    """Return a warning for the submitter if KeepStep will override one of the job's GPU variables.

    Return an empty text if all of them will work as written.
    """
    positions = set(map(str, range(gpu_count)))
    for name, value in job_env.items():
        # ``NUMBERING`` has the values that we want anyway, such as CUDA_DEVICE_ORDER=PCI_BUS_ID.
        if name in _RENUMBERING and value != NUMBERING.get(name):
            return (
                f"KeepStep ignores {name}, because it could select the GPUs of other jobs. "
                f"Use {' or '.join(NO_GPUS)}"
            )
        if name in NO_GPUS and not positions.issuperset(_split_gpu_list(value)):
            return (
                f"{name} only chooses among the job's own GPUs, counted from 0. "
                f"For more than {gpu_count}, raise resources.gpus_per_node"
            )
    return ""


def _split_gpu_list(listed: str) -> list[str]:
    return [name for name in map(str.strip, listed.split(",")) if name not in _NO_GPU_VALUES]


def _choose_gpus(wanted: list[str], own_gpus: list[str]) -> list[str]:
    """Return those of the job's own GPUs that a variable asks for.

    ``wanted`` has either names from ``own_gpus``, or positions in that list. If none of them fits,
    return all own GPUs, because the job would otherwise train on the CPU.
    """
    if set(wanted) <= set(own_gpus):
        return wanted
    by_position = {str(position): gpu for position, gpu in enumerate(own_gpus)}
    return [by_position[position] for position in wanted if position in by_position] or own_gpus
