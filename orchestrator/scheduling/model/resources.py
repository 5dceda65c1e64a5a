"""What a node has and what a job needs, as amounts by the name of the resource. PURE."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

from keepstep.common.formatting.units import format_quantity
from orchestrator.jobs.spec.sections import Resources
from orchestrator.nodes.model.labels import GPU_TYPE, NodeSelector

# Memory in GiB (2^30 bytes).
CPUS = "cpus"
GPUS = "gpus"
MEMORY = "memory_gb"
ROUNDING = 1e-6  # tolerance for sums of fractional cores

Capacity = Mapping[str, float]  # a missing name counts as 0


def make_capacity(cpus: float, gpus: float, memory_gb: float) -> Capacity:
    return {CPUS: cpus, GPUS: gpus, MEMORY: memory_gb}


def subtract_capacity(have: Capacity, used: Capacity) -> Capacity:
    return {name: amount - used.get(name, 0.0) for name, amount in have.items()}


def has_capacity(have: Capacity, need: Capacity) -> bool:
    """Return whether ``have`` has enough of every resource for ``need``."""
    return all(have.get(name, 0.0) + ROUNDING >= amount for name, amount in need.items())


def sort_scarcest_first(names: Iterable[str]) -> list[str]:
    """Sort the names of resources: devices, cores, memory."""
    return sorted(names, key=lambda name: (name == MEMORY, name == CPUS, name))


def describe_capacity(have: Capacity, need: Capacity) -> str:
    """Return "2 CPUs, 1 GPU and 6.2 GiB of memory", with GPUs only if ``need`` has some.

    Memory other than the needed amount is rounded down, so too little never looks like enough."""
    memory = have[MEMORY]
    if memory != need[MEMORY]:
        # Round down to one decimal. ROUNDING keeps a float such as 6.1999999 from becoming 6.1.
        memory = math.floor(10 * (memory + ROUNDING)) / 10
    gpus = f", {format_quantity(have[GPUS], 'GPU')}" if need[GPUS] else ""
    return f"{format_quantity(have[CPUS], 'CPU')}{gpus} and {memory:g} GiB of memory"


@dataclass(frozen=True)
class NodeRequirements:
    """What a job needs of each node.

    Hashable, because many jobs have the same needs and share the answers.
    """

    amounts: tuple[tuple[str, float], ...]
    selector: NodeSelector

    def __hash__(self) -> int:
        return self._hash

    def __reduce__(self) -> tuple[object, ...]:
        # Without the hash, which differs between processes.
        return NodeRequirements, (self.amounts, self.selector)

    @cached_property
    def _hash(self) -> int:
        return hash((self.amounts, self.selector))

    @cached_property
    def capacity(self) -> Capacity:
        return dict(self.amounts)

    @cached_property
    def gpus(self) -> float:
        return self.capacity.get(GPUS, 0.0)

    def with_selector(self, selector: NodeSelector) -> NodeRequirements:
        return self if selector is self.selector else replace(self, selector=selector)


def node_requirements(resources: Resources) -> NodeRequirements:
    """Return what the job needs on each node. It may mix GPU types only if it lists several."""
    return _build_requirements(
        resources.cpus_per_node,
        resources.gpus_per_node,
        resources.memory_gb,
        resources.gpu_type,
        tuple(resources.node_labels.items()),
        resources.same_label,
    )


@lru_cache(maxsize=10_000)  # equal needs are then the same object, which makes them fast keys
def _build_requirements(
    cpus: float,
    gpus: int,
    memory_gb: float,
    gpu_types: tuple[str, ...],
    labels: tuple[tuple[str, str], ...],
    same_label: str | None,
) -> NodeRequirements:
    """Do the work of ``node_requirements``, with hashable arguments for the cache."""
    must_agree_in = []
    lists_several_types = len({name.lower() for name in gpu_types}) > 1
    if gpus and not lists_several_types:
        must_agree_in.append(GPU_TYPE)
    if same_label and same_label not in must_agree_in:
        must_agree_in.append(same_label)
    required_labels = tuple((name, frozenset({value})) for name, value in labels)
    selector = NodeSelector(gpu_types, required_labels, same=tuple(must_agree_in))
    return NodeRequirements(tuple(make_capacity(cpus, gpus, memory_gb).items()), selector)
