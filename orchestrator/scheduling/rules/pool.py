"""Capacity and labels of all nodes as arrays, which match 1000 jobs with 1000 nodes in 0.1 s.

PURE. A domain is a set of nodes that agree in the labels ``NodeSelector.same``, such as the H100
nodes of one rack. A job's nodes are in one domain.
"""

import copy
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from orchestrator.nodes.model.node import GPU_TYPE, NodeLabels, NodeSelector, get_label
from orchestrator.scheduling.model import (
    GPUS,
    ROUNDING,
    Capacity,
    NodeRequirements,
    sort_scarcest_first,
)
from workers.contract.messages import NodePlace

NodeMask = NDArray[np.bool_]
IndexArray = NDArray[np.intp]
CapacityTable = NDArray[np.float64]


@dataclass(frozen=True)
class NodeCapacity:
    """The total and free resources of a node that accepts jobs."""

    id: str
    total: Capacity
    free: Capacity
    name: str = field(default="", compare=False)
    labels: NodeLabels = field(default_factory=dict)

    def as_place(self, index: int) -> NodePlace:
        return NodePlace(index, self.id, self.name, self.labels.get("rack", ""))


class _LabelGroups(NamedTuple):
    """The groups of nodes that agree in some labels."""

    values: list[tuple[str, ...]]  # of those labels, for each group
    of_node: IndexArray  # for each node, the index of its group


class NodePool:
    """The capacity and labels of all nodes, as arrays.

    In a capacity table, columns are nodes, ordered by id. Rows are resources, the scarcest first. A
    mask has one bool per node. Methods that change capacity ignore nodes outside the pool.
    """

    def __init__(self, nodes: Sequence[NodeCapacity]) -> None:
        self.nodes = sorted(nodes, key=lambda node: node.id)
        self._columns = {node.id: column for column, node in enumerate(self.nodes)}
        names = [node.name for node in nodes if node.name]
        self._has_siblings = len(set(names)) < len(names)  # some machine has several workers
        self._resource_names = sort_scarcest_first({name for node in nodes for name in node.total})
        self._total = self._build_table([node.total for node in self.nodes])
        self._free = self._build_table([node.free for node in self.nodes])
        self._soon_free = np.zeros_like(self._free)  # what jobs are about to leave
        self._claimed = np.zeros_like(self._free)  # what belongs to waiting jobs
        self.gpus_by_type: Counter[str] = Counter()
        for node in nodes:
            if node.total.get(GPUS):
                self.gpus_by_type[get_label(node.labels, GPU_TYPE)] += int(node.total[GPUS])
        # Many jobs have the same needs. These three read nothing that changes.
        self.vector = cache(self._build_vector)
        self.matching_nodes = cache(self._find_matching_nodes)
        self._label_groups = cache(self._group_by_labels)

    def node(self, node_id: str) -> NodeCapacity:
        return self.nodes[self._columns[node_id]]

    def places(self, ids: Sequence[str], first_index: int) -> tuple[NodePlace, ...]:
        """Return these nodes as the places of an attempt, numbered from ``first_index``."""
        nodes = map(self.node, ids)
        return tuple(node.as_place(index) for index, node in enumerate(nodes, first_index))

    def mask(self, ids: Iterable[str]) -> NodeMask:
        """Return the mask of the nodes with these ids."""
        mask = np.zeros(len(self.nodes), bool)
        mask[[self._columns[node_id] for node_id in ids if node_id in self._columns]] = True
        return mask

    def ids(self, nodes: NodeMask) -> list[str]:
        return [self.nodes[column].id for column in np.flatnonzero(nodes).tolist()]

    # copies

    def outlook(self) -> NodePool:
        """Return a copy in which leaving jobs have left, and claims have got their capacity."""
        return self._copy_with(self._free + self._soon_free - self._claimed)

    def emptied(self) -> NodePool:
        """Return a copy in which all nodes are idle."""
        return self._copy_with(self._total.copy())

    def _copy_with(self, free: CapacityTable) -> NodePool:
        other = copy.copy(self)
        other._free = free
        other._soon_free = np.zeros_like(free)
        other._claimed = np.zeros_like(free)
        return other

    # changes of capacity

    def occupy(self, requirements: NodeRequirements, ids: Iterable[str]) -> None:
        self._add(self._free, -self.vector(requirements), ids)

    def give_back(self, requirements: NodeRequirements, ids: Iterable[str]) -> None:
        self._add(self._free, self.vector(requirements), ids)

    def expect_free(self, requirements: NodeRequirements, ids: Iterable[str]) -> None:
        self._add(self._soon_free, self.vector(requirements), ids)

    def claim(self, requirements: NodeRequirements, ids: Iterable[str]) -> None:
        """Keep capacity on these nodes from everyone, including capacity that is not free yet."""
        self._add(self._claimed, self.vector(requirements), ids)

    def drop_claim(self, requirements: NodeRequirements, ids: Iterable[str]) -> None:
        self._add(self._claimed, -self.vector(requirements), ids)

    def _add(self, table: CapacityTable, amounts: CapacityTable, ids: Iterable[str]) -> None:
        for node_id in ids:
            if node_id in self._columns:
                table[:, self._columns[node_id]] += amounts

    # which nodes fit

    def nodes_with_capacity(
        self,
        requirements: NodeRequirements,
        barred: Collection[str] = (),
        reserved: CapacityTable | float = 0.0,
    ) -> NodeMask:
        """Return the nodes on which ``requirements`` fits now without touching claimed capacity.

        ``barred``: ids of nodes to leave out. ``reserved``: capacity that must stay free.
        """
        # A claim counts first on the capacity that is about to be freed.
        kept = np.maximum(self._claimed - self._soon_free, reserved)
        return self._find_sufficient(self._free - kept, requirements) & ~self.mask(barred)

    def large_enough_nodes(self, requirements: NodeRequirements) -> NodeMask:
        """Return the nodes that have the right labels, and are large enough when idle."""
        return self._find_sufficient(self._total, requirements)

    def free_enough_nodes(self, requirements: NodeRequirements) -> NodeMask:
        """Return the nodes on which ``requirements`` would fit now if nothing were claimed."""
        return self._find_sufficient(self._free, requirements)

    def count_in_largest_domain(self, nodes: NodeMask, selector: NodeSelector) -> int:
        """Return the largest number of these nodes that share a domain."""
        domains = self._label_groups(selector.same).of_node[nodes]
        return int(np.bincount(domains, minlength=1).max())

    def can_ever_fit(self, requirements: NodeRequirements, count: int) -> bool:
        """Return whether a job of ``count`` nodes would fit if all nodes were idle."""
        large = self.large_enough_nodes(requirements)
        return self.count_in_largest_domain(large, requirements.selector) >= count

    def free_on(self, node_id: str) -> CapacityTable:
        """Return how much of each resource a node has free, in the order of the rows."""
        return self._free[:, self._columns[node_id]]

    def largest_capacity(self, selector: NodeSelector, *, free: bool) -> Capacity:
        """Return the ``free`` or else the total capacity of the matching node that has the most.

        Nodes are compared by the scarcest resource first. It is empty if no node matches.
        """
        table = (self._free if free else self._total)[:, self.matching_nodes(selector)]
        return dict(zip(self._resource_names, max(table.T.tolist(), default=()), strict=False))

    def count_label_values(self, name: str) -> dict[str, int]:
        """Return how many nodes have each value of a label."""
        groups = self._label_groups((name,))
        counts = zip(groups.values, np.bincount(groups.of_node).tolist(), strict=True)
        return {value: count for (value,), count in counts if value}

    def splits_nodes(self, label: str) -> bool:
        """Return whether the nodes differ in this label."""
        return len(self._label_groups((label,)).values) > 1

    # choosing nodes

    def take(
        self,
        requirements: NodeRequirements,
        count: int,
        avoided: Collection[str] = (),
        spares: int = 0,
        among: NodeMask | None = None,
        machines: Collection[str] = (),
        warm: Collection[str] = (),
    ) -> list[str]:
        """Take capacity on ``count`` nodes of one domain. Return their ids; none if too few fit.

        ``among``: the nodes to choose from, from ``nodes_with_capacity``. The criteria, in order:

        1. nodes that are not ``avoided``, 2. spreading the job over machines, 3. ``warm`` nodes,
        4. the least capacity left (best fit), 5. lower ids.

        ``machines``: the name of each node that the job already has. A domain goes first that also
        has capacity for ``spares``.
        """
        fitting = self.nodes_with_capacity(requirements) if among is None else among
        ranked = self._rank(fitting, [self.mask(avoided), ~self.mask(warm), *self._free])
        if self._has_siblings:
            ranked = self._spread_over_machines(ranked, machines, avoided)
        chosen: list[str] = []
        # A job that may mix GPU types first tries to get a single type.
        for selector in requirements.selector.choices():
            preferred = (node_id for node_id in ranked if node_id not in avoided)
            with_spares = self.choose_domain(preferred, selector, count + spares)
            chosen = with_spares[:count] or self.choose_domain(ranked, selector, count)
            if chosen:
                break
        self.occupy(requirements, chosen)
        return chosen

    def choose_domain(self, ranked: Iterable[str], selector: NodeSelector, count: int) -> list[str]:
        """Return the first ``count`` of these ids that share a domain; none if there are fewer."""
        domain_of_node = self._label_groups(selector.same).of_node
        by_domain: defaultdict[int, list[str]] = defaultdict(list)
        for node_id in ranked:
            domain = by_domain[domain_of_node[self._columns[node_id]]]
            domain.append(node_id)
            if len(domain) == count:
                return domain
        return []

    def find_closest_to_fitting(
        self, requirements: NodeRequirements, count: int, barred: Collection[str]
    ) -> list[str]:
        """Return the ids of ``count`` nodes of one domain that lack least for ``requirements``.

        The list is empty if too few nodes are large enough, even when idle.
        """
        eligible = self.large_enough_nodes(requirements) & ~self.mask(barred)
        lacking = np.maximum(self.vector(requirements)[:, None] - self._free, 0.0)
        return self.choose_domain(self._rank(eligible, [*lacking]), requirements.selector, count)

    def capacity_to_keep(
        self, later: NodePool, requirements: NodeRequirements, ids: Sequence[str]
    ) -> CapacityTable:
        """Return what must stay free on these nodes, so that ``requirements`` fits ``later``."""
        freed_meanwhile = later._free - self._free
        missing = np.maximum(self.vector(requirements)[:, None] - freed_meanwhile, 0.0)
        return missing * self.mask(ids)

    def _rank(self, nodes: NodeMask, keys: Sequence[NodeMask | CapacityTable]) -> list[str]:
        """Return the ids of the ``nodes``, sorted by ``keys``, which have one value per node."""
        # For ``lexsort``, the last key counts most. The columns break ties.
        order = np.lexsort([np.arange(len(self.nodes)), *reversed(keys)])
        return [self.nodes[column].id for column in order[nodes[order]].tolist()]

    def _spread_over_machines(
        self, ranked: list[str], machines: Collection[str], avoided: Collection[str]
    ) -> list[str]:
        """Move each node back by how many nodes of its machine the job would have before it."""
        taken = Counter(machines)
        siblings = {}
        for node_id in ranked:
            machine = self.node(node_id).name
            siblings[node_id] = taken[machine]
            taken[machine] += 1
        return sorted(ranked, key=lambda node_id: (node_id in avoided, siblings[node_id]))

    # arrays

    def _find_sufficient(self, table: CapacityTable, requirements: NodeRequirements) -> NodeMask:
        """Return the nodes that have the right labels, and enough of everything in ``table``."""
        nodes = self.matching_nodes(requirements.selector)
        for name, amount in requirements.amounts:
            # A resource that is not needed rules out no node, even if it is overbooked.
            if not amount:
                continue
            if name not in self._resource_names:
                return self.mask(())
            nodes = nodes & (table[self._resource_names.index(name)] >= amount - ROUNDING)
        return nodes

    def _find_matching_nodes(self, selector: NodeSelector) -> NodeMask:
        """Return the nodes whose labels the selector accepts."""
        mask = np.ones(len(self.nodes), bool)
        for name in selector.label_names:
            groups = self._label_groups((name,))
            is_allowed = np.array(
                [selector.allows(name, value) for (value,) in groups.values], bool
            )
            mask &= is_allowed[groups.of_node]
        return mask

    def _group_by_labels(self, names: tuple[str, ...]) -> _LabelGroups:
        indexes: dict[tuple[str, ...], int] = {}
        of_node = []
        for node in self.nodes:
            values = tuple([get_label(node.labels, name) for name in names])
            of_node.append(indexes.setdefault(values, len(indexes)))
        return _LabelGroups(list(indexes), np.array(of_node, np.intp))

    def _build_vector(self, requirements: NodeRequirements) -> CapacityTable:
        """Return how much of each resource ``requirements`` takes on one node, row by row."""
        return self._build_table([requirements.capacity])[:, 0]

    def _build_table(self, capacities: Sequence[Capacity]) -> CapacityTable:
        """Return a table with one row per resource, and one column per item of ``capacities``."""
        names = self._resource_names
        rows = [[capacity.get(name, 0.0) for capacity in capacities] for name in names]
        return np.array(rows, float).reshape(len(names), len(capacities))  # 2D even if it is empty
