"""Capacity and labels of all nodes as arrays, which match 1000 jobs with 1000 nodes in 0.1 s.

PURE. A domain is a set of nodes that agree in the labels ``NodeSelector.same``, such as the H100
nodes of one rack. A job's nodes are in one domain.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from orchestrator.core.model.node_labels import GPU_TYPE, NodeLabels, NodeSelector, get_label
from orchestrator.core.model.resources import (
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


class NodePool:
    """The capacity and labels of all nodes, as arrays.

    In a capacity table, columns are nodes, ordered by id. Rows are resources, the scarcest first. A
    mask has one bool per node. The tables are ``_total``, ``_free`` (now) and ``_coming`` (what
    jobs are about to free, less what is claimed).
    """

    def __init__(self, nodes: Sequence[NodeCapacity]) -> None:
        self.nodes = sorted(nodes, key=lambda node: node.id)
        self._columns = {node.id: column for column, node in enumerate(self.nodes)}
        names = [node.name for node in nodes if node.name]
        self._has_siblings = len(set(names)) < len(names)  # some machine has several workers
        self._resource_names = sort_scarcest_first({name for node in nodes for name in node.total})
        self._total = self._build_table([node.total for node in self.nodes])
        self._free = self._build_table([node.free for node in self.nodes])
        # What jobs are about to free, less what is claimed.
        self._coming = np.zeros_like(self._free)
        self.gpus_by_type: Counter[str] = Counter()
        for node in nodes:
            if node.total.get(GPUS):
                self.gpus_by_type[get_label(node.labels, GPU_TYPE)] += int(node.total[GPUS])
        # The rest are caches, since many jobs have the same needs.
        self._label_groups: dict[tuple[str, ...], tuple[list[tuple[str, ...]], IndexArray]] = {}
        self._vectors: dict[NodeRequirements, tuple[float, ...]] = {}
        self._thresholds: dict[NodeRequirements, tuple[CapacityTable, NodeMask]] = {}
        self._matching_masks: dict[NodeSelector, NodeMask] = {}
        self._large_enough_masks: dict[NodeRequirements, NodeMask] = {}
        self._largest_free: dict[NodeSelector, Capacity] = {}
        self._largest_total: dict[NodeSelector, Capacity] = {}

    def __contains__(self, node_id: str) -> bool:
        return node_id in self._columns

    def snapshot(self) -> NodePool:
        """Return a copy in which capacity can be taken and freed without changing this pool."""
        other = copy.copy(self)
        other._free = self._free.copy()
        other._coming = self._coming.copy()
        other._largest_free = {}
        other._largest_total = {}
        return other

    def outlook(self) -> NodePool:
        """Return a copy in which leaving jobs have left, and claims have got their capacity."""
        other = self.snapshot()
        other._free += other._coming
        other._coming[:] = 0.0
        return other

    def nodes_with_capacity(
        self,
        requirements: NodeRequirements,
        barred: Collection[str] = (),
        kept: CapacityTable | None = None,
    ) -> NodeMask:
        """Return the nodes on which ``requirements`` fits now without touching claimed capacity.

        ``barred``: ids of nodes to leave out. ``kept``: capacity that must stay free for
        reservations.
        """
        # Only claims count here. Capacity that is about to be freed is not usable yet.
        usable = self._free + np.minimum(self._coming, 0.0)
        if kept is not None:
            usable = np.minimum(usable, self._free - kept)
        nodes = self._mask_sufficient(usable, requirements)
        return nodes & ~self.mask(barred) if barred else nodes

    def take(
        self,
        requirements: NodeRequirements,
        count: int,
        avoided: Collection[str] = (),
        spares: int = 0,
        among: NodeMask | None = None,
        machines: Collection[str] = (),
        warm: Collection[str] = (),
    ) -> list[str] | None:
        """Take capacity on ``count`` nodes of one domain. Return their ids, or None if too few fit.

        ``among``: the nodes to choose from, from ``nodes_with_capacity``. The criteria, in order:

        1. nodes that are not ``avoided``, 2. spreading the job over machines, 3. ``warm`` nodes,
        4. the least capacity left (best fit), 5. lower ids.

        ``machines``: the name of each node that the job already has. A domain goes first that also
        has capacity for ``spares``.
        """
        fitting = self.nodes_with_capacity(requirements) if among is None else among
        # Each sort key has one value per node, and lower is better.
        sort_keys: list[NodeMask | IndexArray] = []
        warm_first_keys = [~self.mask(warm)] if warm else []
        # Some machine has several nodes. Add a key that spreads the job over machines, in the order
        # that the other criteria give.
        if self._has_siblings:
            other_criteria = self._stack_above_free([self.mask(avoided), *warm_first_keys])
            sort_keys.append(self._count_siblings(fitting, other_criteria, machines))
        sort_keys += warm_first_keys
        ranking_table = self._stack_above_free(sort_keys) if sort_keys else None
        # A job that may mix GPU types first tries to get a single type.
        for selector in requirements.selector.choices():
            if self.count_in_largest_domain(fitting, selector) >= count:
                columns = self._choose_columns(
                    fitting, selector, count, self.mask(avoided), spares, ranking_table
                )
                ids = self._get_ids(columns)
                self._add_capacity(
                    self._free, ((requirements, node_id) for node_id in ids), sign=-1.0
                )
                return ids
        return None

    def _stack_above_free(self, sort_keys: list[NodeMask | IndexArray]) -> CapacityTable:
        """Return one row for each sort key, then the rows of the free capacity."""
        rows = np.vstack([*sort_keys, self._free])
        return rows.astype(np.float64, copy=False)

    def give_back(self, seats: Iterable[tuple[NodeRequirements, str]]) -> None:
        """Free capacity for each pair of need and node id. Ignore nodes outside the pool."""
        self._add_capacity(self._free, seats, sign=1.0)

    def expect_free(self, requirements: NodeRequirements, ids: Iterable[str]) -> None:
        """Note that capacity on these nodes becomes free soon, or is no longer claimed."""
        self._add_capacity(self._coming, ((requirements, node_id) for node_id in ids), sign=1.0)

    def claim(self, requirements: NodeRequirements, ids: Iterable[str]) -> None:
        """Keep capacity on these nodes from everyone, including capacity that is not free yet."""
        self._add_capacity(self._coming, ((requirements, node_id) for node_id in ids), sign=-1.0)

    def split_by_domain(
        self, nodes: NodeMask, selector: NodeSelector, count: int
    ) -> list[list[str]]:
        """Return the ids of these nodes, for each domain that has at least ``count`` of them."""
        _, domain_of_node = self._group_by_labels(selector.same)
        domain_sizes = np.bincount(domain_of_node[nodes])
        return [
            self._get_ids(np.flatnonzero(nodes & (domain_of_node == domain)))
            for domain in np.flatnonzero(domain_sizes >= count)
        ]

    def find_closest_to_fitting(
        self, requirements: NodeRequirements, count: int, barred: Collection[str]
    ) -> list[str]:
        """Return the ids of ``count`` nodes of one domain that lack least for ``requirements``.

        The list is empty if too few nodes are large enough, even when idle.
        """
        eligible = self._mask_large_enough(requirements) & ~self.mask(barred)
        if self.count_in_largest_domain(eligible, requirements.selector) < count:
            return []
        # For each resource (row) and node (column): how much more would have to be free.
        lacking = np.maximum(np.array(self.vector(requirements))[:, None] - self._free, 0.0)
        # Only eligible nodes are ranked, so ``avoided=~eligible`` avoids none of them.
        columns = self._choose_columns(
            eligible, requirements.selector, count, avoided=~eligible, spares=0, by=lacking
        )
        return self._get_ids(columns)

    def capacity_to_keep(
        self, now: NodePool, requirements: NodeRequirements, ids: Sequence[str]
    ) -> CapacityTable:
        """Return what must stay free in the pool ``now`` for a later start of ``requirements``.

        This pool is the outlook at that start, and ``ids`` are the nodes that the job will use.
        """
        needed = np.array(self.vector(requirements))[:, None]
        freed_meanwhile = self._free - now._free
        return np.maximum(needed - freed_meanwhile, 0.0) * self.mask(ids)

    def vector(self, requirements: NodeRequirements) -> tuple[float, ...]:
        """Return how much of each resource ``requirements`` takes on one node, row by row."""
        amounts = self._vectors.get(requirements)
        if amounts is None:
            amounts = tuple(
                float(requirements.capacity.get(name, 0.0)) for name in self._resource_names
            )
            self._vectors[requirements] = amounts
        return amounts

    def free_on(self, node_id: str) -> list[float]:
        """Return how much of each resource a node has free, in the order of the rows."""
        return list(self._free[:, self._columns[node_id]].tolist())

    def node(self, node_id: str) -> NodeCapacity:
        return self.nodes[self._columns[node_id]]

    def gpu_type(self, node_id: str) -> str:
        return get_label(self.node(node_id).labels, GPU_TYPE)

    def places(self, ids: Sequence[str], first_index: int) -> tuple[NodePlace, ...]:
        """Return these nodes as the places of an attempt, numbered from ``first_index``."""
        nodes = map(self.node, ids)
        return tuple(node.as_place(index) for index, node in enumerate(nodes, first_index))

    def find_usable_nodes(self, requirements: NodeRequirements, count: int) -> set[str]:
        """Return the ids of all nodes on which a job of ``count`` nodes could run."""
        return {
            node_id
            for domain in self.split_by_domain(
                self._mask_large_enough(requirements), requirements.selector, count
            )
            for node_id in domain
        }

    def count_matching(self, selector: NodeSelector) -> int:
        """Return how many nodes have the right labels."""
        return int(np.count_nonzero(self._mask_matching(selector)))

    def count_large_enough(self, requirements: NodeRequirements) -> int:
        """Return how many nodes have the right labels, and are large enough when idle."""
        return int(np.count_nonzero(self._mask_large_enough(requirements)))

    def count_large_enough_in_domain(self, requirements: NodeRequirements) -> int:
        """Like ``count_large_enough``, but in one domain."""
        return self.count_in_largest_domain(
            self._mask_large_enough(requirements), requirements.selector
        )

    def count_fitting(self, requirements: NodeRequirements) -> int:
        """Return how many nodes of one domain have enough free now, including reserved ones."""
        return self.count_in_largest_domain(
            self._mask_sufficient(self._free, requirements), requirements.selector
        )

    def largest_capacity(self, selector: NodeSelector, *, free: bool) -> Capacity:
        """Return the ``free`` or else the total capacity of the matching node that has the most.

        Nodes are compared by the scarcest resource first.
        """
        cached = self._largest_free if free else self._largest_total
        if selector not in cached:
            table = self._free if free else self._total
            matching = table[:, self._mask_matching(selector)]
            best_column = np.lexsort(matching[::-1])[-1]  # for lexsort, the last row counts most
            amounts = matching[:, best_column].tolist()
            cached[selector] = dict(zip(self._resource_names, amounts, strict=True))
        return cached[selector]

    @cached_property
    def label_names(self) -> set[str]:
        return {name for node in self.nodes for name in node.labels}

    def count_label_values(self, name: str) -> dict[str, int]:
        """Return how many nodes have each value of a label."""
        values, group_of_node = self._group_by_labels((name,))
        return {
            value: count
            for (value,), count in zip(values, np.bincount(group_of_node).tolist(), strict=True)
            if value
        }

    def _count_siblings(
        self, fitting: NodeMask, by: CapacityTable, machines: Collection[str]
    ) -> IndexArray:
        """Return for each fitting node how many nodes of its machine the job would have before it.

        Sorting by that count spreads a job over machines. The job takes nodes in the order of the
        sort keys ``by``, whose first row counts most. ``machines``: the name of each node that it
        has.
        """
        taken = Counter(machines)
        counts = np.zeros(len(self.nodes), np.intp)
        columns = np.flatnonzero(fitting)
        for column in columns[np.lexsort(by[::-1, columns])].tolist():
            name = self.nodes[column].name
            counts[column] = taken[name]
            taken[name] += 1
        return counts

    def _choose_columns(
        self,
        fitting: NodeMask,
        selector: NodeSelector,
        count: int,
        avoided: NodeMask,
        spares: int,
        by: CapacityTable | None = None,
    ) -> IndexArray:
        """Return the columns of the ``count`` best fitting nodes of one domain.

        Nodes rank by the rows of ``by``, the lowest first, and ``avoided`` ones last. The default
        is their free capacity. Along that ranking, the domain wins that first has ``count`` nodes.
        At least one must be that large. Domains with room for ``spares`` go first.
        """
        columns = np.flatnonzero(fitting)
        by = self._free if by is None else by
        # The last key counts most; ties keep the order of ids.
        ranked = columns[np.lexsort((*by[::-1, columns], avoided[columns]))]
        domain_labels, domain_of_node = self._group_by_labels(selector.same)
        if len(domain_labels) == 1:
            return ranked[:count]
        domains = domain_of_node[ranked]
        sizes = np.bincount(domains)
        sizes_without_avoided = np.bincount(domains[~avoided[ranked]])
        with_spares = np.flatnonzero(sizes_without_avoided >= count + spares)
        candidates = with_spares if len(with_spares) else np.flatnonzero(sizes >= count)
        # Find the position in the ranking at which each candidate has its last needed node. The
        # stable sort lists the positions domain by domain, and keeps each domain's in their order.
        positions_by_domain = np.argsort(domains, kind="stable")
        domain_starts = np.cumsum(sizes) - sizes
        complete_at = positions_by_domain[domain_starts[candidates] + count - 1]
        best_domain = domains[complete_at.min()]
        return np.asarray(ranked[domains == best_domain][:count])

    def _add_capacity(
        self, table: CapacityTable, allocations: Iterable[tuple[NodeRequirements, str]], sign: float
    ) -> None:
        """For each pair of need and node id, add the need times ``sign`` to that node in ``table``.

        Nodes that are not in the pool are ignored.
        """
        changes = [
            (self._columns[node_id], self.vector(requirements))
            for requirements, node_id in allocations
            if node_id in self._columns
        ]
        if changes:
            columns, amounts = zip(*changes, strict=True)
            # Unlike ``+=``, ``add.at`` adds each amount even if a node occurs several times.
            np.add.at(table.T, list(columns), sign * np.array(amounts))
            self._largest_free.clear()

    def _get_ids(self, columns: IndexArray) -> list[str]:
        return [self.nodes[column].id for column in columns.tolist()]

    def count_in_largest_domain(self, nodes: NodeMask, selector: NodeSelector) -> int:
        """Return the largest number of these nodes that share a domain."""
        domain_labels, domain_of_node = self._group_by_labels(selector.same)
        if len(domain_labels) < 2:
            return int(np.count_nonzero(nodes))
        return int(np.bincount(domain_of_node[nodes], minlength=1).max())

    def _mask_large_enough(self, requirements: NodeRequirements) -> NodeMask:
        """Return the nodes that have the right labels, and are large enough when idle."""
        if requirements not in self._large_enough_masks:
            self._large_enough_masks[requirements] = self._mask_sufficient(
                self._total, requirements
            )
        return self._large_enough_masks[requirements]

    def _mask_matching(self, selector: NodeSelector) -> NodeMask:
        """Return the nodes whose labels the selector accepts."""
        if selector not in self._matching_masks:
            mask = np.ones(len(self.nodes), bool)
            for name in selector.label_names:
                # Ask the selector once for each value of the label, not for each node.
                values, group_of_node = self._group_by_labels((name,))
                is_allowed = np.array([selector.allows(name, value) for (value,) in values], bool)
                mask &= is_allowed[group_of_node]
            self._matching_masks[selector] = mask
        return self._matching_masks[selector]

    def _group_by_labels(self, names: tuple[str, ...]) -> tuple[list[tuple[str, ...]], IndexArray]:
        """Group the nodes that agree in these labels.

        Return the label values of each group, and for each node the number of its group.
        """
        if names not in self._label_groups:
            group_numbers: dict[tuple[str, ...], int] = {}
            group_of_node = []
            for node in self.nodes:
                values = tuple([get_label(node.labels, name) for name in names])
                group_of_node.append(group_numbers.setdefault(values, len(group_numbers)))
            self._label_groups[names] = list(group_numbers), np.array(group_of_node, np.intp)
        return self._label_groups[names]

    def mask(self, ids: Iterable[str]) -> NodeMask:
        """Return the mask of the nodes with these ids. Ignore ids that are not in the pool."""
        mask = np.zeros(len(self.nodes), bool)
        mask[[self._columns[node_id] for node_id in ids if node_id in self._columns]] = True
        return mask

    def _build_table(self, capacities: Sequence[Capacity]) -> CapacityTable:
        """Return a table with one row per resource, and one column per item of ``capacities``."""
        names = self._resource_names
        rows = [[capacity.get(name, 0.0) for capacity in capacities] for name in names]
        return np.array(rows, float).reshape(len(names), len(capacities))  # 2D even if it is empty

    def _mask_sufficient(self, table: CapacityTable, requirements: NodeRequirements) -> NodeMask:
        """Return the nodes that have the right labels, and enough of everything in ``table``."""
        cached = self._thresholds.get(requirements)
        if cached is None:
            # A resource that is not needed must not rule out a node, even if its amount is
            # negative.
            least = [
                amount - ROUNDING if amount else -np.inf for amount in self.vector(requirements)
            ]
            all_exist = all(
                name in self._resource_names for name, amount in requirements.amounts if amount
            )
            cached = (
                np.array(least).reshape(-1, 1),
                self._mask_matching(requirements.selector) & all_exist,
            )
            self._thresholds[requirements] = cached
        minimums, matching = cached
        return np.asarray(np.logical_and.reduce(table >= minimums) & matching)
