"""What a node has and what a job needs, as amounts by the name of the resource. PURE."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from orchestrator.core.node_labels import GPU_TYPE, Selector
from orchestrator.core.spec_sections import Resources

CPUS, GPUS, MEMORY = "cpus", "gpus", "memory_gb"  # memory in GiB (2^30 bytes)
ROUNDING = 1e-6  # tolerance for sums of fractional cores

Room = Mapping[str, float]  # a missing name counts as 0


def room(cpus: float, gpus: float, memory_gb: float) -> Room:
    return {CPUS: cpus, GPUS: gpus, MEMORY: memory_gb}


def without(have: Room, used: Room) -> Room:
    return {name: amount - used.get(name, 0.0) for name, amount in have.items()}


def least(one: Room, other: Room) -> Room:
    return {name: max(0.0, min(amount, other.get(name, 0.0))) for name, amount in one.items()}


def holds(have: Room, need: Room) -> bool:
    return all(have.get(name, 0.0) + ROUNDING >= amount for name, amount in need.items())


def scarcest_first(names: Iterable[str]) -> list[str]:
    """Sort the names of resources: devices, cores, memory."""
    return sorted(names, key=lambda name: (name == MEMORY, name == CPUS, name))


def in_words(have: Room, need: Room) -> str:
    """Return "2 CPUs, 1 GPU and 6.2 GiB of memory", with GPUs only if ``need`` has some.

    Memory other than the needed amount is rounded down, so too little never looks like enough."""
    memory = have[MEMORY] if have[MEMORY] == need[MEMORY] else math.floor(10 * (have[MEMORY] + ROUNDING)) / 10
    gpus = f", {counted(have[GPUS], 'GPU')}" if need[GPUS] else ""
    return f"{counted(have[CPUS], 'CPU')}{gpus} and {memory:g} GiB of memory"


def counted(amount: float, noun: str) -> str:
    return f"{amount:g} {noun}{'' if amount == 1 else 's'}"


@dataclass(frozen=True)
class Need:
    """What a job needs of each node. Hashable, because many jobs have the same needs and share the answers."""

    amounts: tuple[tuple[str, float], ...]
    selector: Selector

    @property
    def room(self) -> Room:
        return dict(self.amounts)

    def on(self, selector: Selector) -> Need:
        return self if selector is self.selector else replace(self, selector=selector)


def need_per_node(resources: Resources) -> Need:
    """Return what the job needs on each node. It may mix GPU types only if it lists several."""
    one_type = resources.gpus_per_node and len({name.lower() for name in resources.gpu_type}) < 2
    same = dict.fromkeys(filter(None, (GPU_TYPE if one_type else None, resources.same_label)))
    labels = tuple((name, frozenset({value})) for name, value in resources.node_labels.items())
    amounts = room(resources.cpus_per_node, resources.gpus_per_node, resources.memory_gb)
    return Need(tuple(amounts.items()), Selector(resources.gpu_type, labels, tuple(same)))
