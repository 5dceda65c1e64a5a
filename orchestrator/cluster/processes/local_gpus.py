"""Divides the GPUs of this machine among the nodes of the embedded cluster. PURE.

Ray numbers the GPUs of each node from 0, and translates the numbers with the raylet's list of
visible GPUs. Without such a list, all nodes would use the same GPUs.
"""

from collections.abc import Mapping

from keepstep.system.accelerators.vendors import AMD, NVIDIA

CUDA = NVIDIA.visible
HIP = AMD.visible
(ROCR,) = AMD.also_visible


def usable_gpus(variable: str, env: Mapping[str, str], found: int) -> list[str] | None:
    """Return the GPUs that the cluster may use, as the environment ``variable`` names them.

    ``variable``: CUDA_VISIBLE_DEVICES or HIP_VISIBLE_DEVICES. A list in ``env`` wins. Without one,
    all GPUs are usable, and ``found`` is how many the driver reports. Return None if the machine
    shows no sign of GPUs, so that nodes can only pretend to have some.
    """
    # AMD's runtime reads NVIDIA's variable too.
    names = (HIP, CUDA) if variable == HIP else (variable,)
    for name in names:
        if name in env:
            return _parse_gpu_list(env[name])
    if variable == HIP and ROCR in env:  # HIP numbers the GPUs that this lower layer shows
        return [str(number) for number in range(len(_parse_gpu_list(env[ROCR])))]
    return [str(number) for number in range(found)] or None


def _parse_gpu_list(value: str) -> list[str]:
    """Return the distinct GPUs in a value such as that of CUDA_VISIBLE_DEVICES."""
    names = []
    for entry in value.split(","):
        name = entry.strip()
        # Drivers ignore a list from its first invalid entry on. Slurm sets NoDevFiles.
        if name in ("", "NoDevFiles") or name.startswith("-"):
            break
        names.append(name)
    return list(dict.fromkeys(names))


def equal_share(usable: list[str] | None, nodes: int) -> int:
    """Return the most GPUs that each node can have."""
    return len(usable or ()) // max(1, nodes)


def explain_gpu_shortage(usable: list[str] | None, nodes: int, gpus_per_node: int) -> str | None:
    """Return why the nodes cannot each have GPUs of their own; None if they can."""
    if usable is None or nodes * gpus_per_node <= len(usable):
        return None
    available = f"only {len(usable)} (GPU {', '.join(usable)})" if usable else "none"
    return (
        f"gpus-per-node: the local nodes need {nodes} x {gpus_per_node} GPUs, "
        f"but KeepStep may use {available} on this machine, and nodes cannot share one. "
        f"Choose a lower `--nodes` or `--gpus-per-node`, or make more GPUs visible with {CUDA} or "
        f"{HIP}"
    )


def gpus_of_node(usable: list[str] | None, number: int, gpus_per_node: int) -> str:
    """Return the list of visible GPUs for a node. ``number`` counts from 1.

    If ``usable`` is None, the machine has no GPUs, and the node gets made-up numbers.
    """
    first = (number - 1) * gpus_per_node
    end = number * gpus_per_node
    return ",".join(map(str, range(first, end)) if usable is None else usable[first:end])
