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


class NodePool:
    """The capacity and labels of all nodes, as arrays.

    Columns are nodes, ordered by id. Rows are resources, the scarcest first.
    """

    def __init__(self, nodes: Sequence[NodeCapacity]) -> None:
        self.nodes = sorted(nodes, key=lambda node: node.id)
        self._columns = {node.id: column for column, node in enumerate(self.nodes)}
        names = [node.name for node in nodes if node.name]
        self._has_siblings = len(set(names)) < len(names)  # some machine has several workers
        self._rows = sort_scarcest_first({name for node in nodes for name in node.total})
        self._total = self._table([node.total for node in self.nodes])
        self._free = self._table([node.free for node in self.nodes])
        # What jobs are about to free, less what is claimed.
        self._coming = np.zeros_like(self._free)
        # Caches, since many jobs have the same needs.
        self._values: dict[tuple[str, ...], tuple[list[tuple[str, ...]], IndexArray]] = {}
        self.gpus_by_type: Counter[str] = Counter()
        for node in (node for node in nodes if node.total.get(GPUS)):
            self.gpus_by_type[get_label(node.labels, GPU_TYPE)] += int(node.total[GPUS])
        self._vectors: dict[NodeRequirements, tuple[float, ...]] = {}
        self._demands: dict[NodeRequirements, tuple[CapacityTable, NodeMask]] = {}
        self._matching: dict[NodeSelector, NodeMask] = {}
        self._large: dict[NodeRequirements, NodeMask] = {}
        self._largest: dict[bool, dict[NodeSelector, Capacity]] = {True: {}, False: {}}

    def __contains__(self, node_id: str) -> bool:
        return node_id in self._columns

    def snapshot(self) -> NodePool:
        other = copy.copy(self)
        other._free, other._coming, other._largest = (
            self._free.copy(),
            self._coming.copy(),
            {True: {}, False: {}},
        )
        return other

    def outlook(self) -> NodePool:
        """Return a copy in which leaving jobs have left, and claims have got their capacity."""
        other = self.snapshot()
        other._free += other._coming
        other._coming[:] = 0.0
        return other

    def nodes_with_capacity(
        self,
        need: NodeRequirements,
        barred: Collection[str] = (),
        kept: CapacityTable | None = None,
    ) -> NodeMask:
        """Return the nodes that have unclaimed capacity now, besides ``kept``."""
        free = self._free + np.minimum(self._coming, 0.0)
        nodes = self._hold(free if kept is None else np.minimum(free, self._free - kept), need)
        return nodes & ~self.mask(barred) if barred else nodes

    def take(
        self,
        need: NodeRequirements,
        count: int,
        avoided: Collection[str] = (),
        spares: int = 0,
        among: NodeMask | None = None,
        preferred: Collection[str] = (),
        machines: Collection[str] = (),
        warm: Collection[str] = (),
    ) -> list[str] | None:
        """Reserve capacity on ``count`` nodes of one domain and return their ids, or None if too
        few have enough.

        Prefers the nodes with the least capacity left (best fit), then lower ids. Chooses
        ``avoided`` nodes last. Prefers a domain that also has capacity for ``spares``. ``among``:
        from ``nodes_with_capacity``. ``preferred`` nodes come before the best fit, and so does
        spreading the job over machines. ``machines``: the name of each node that it already has.
        ``warm`` nodes beat only the best fit.
        """
        fitting = self.nodes_with_capacity(need) if among is None else among
        first: list[NodeMask | IndexArray] = [~self.mask(preferred)] if preferred else []
        cold = [~self.mask(warm)] if warm else []
        if self._has_siblings:
            first.append(
                self._count_siblings(
                    fitting, np.vstack([self.mask(avoided), *first, *cold, self._free]), machines
                )
            )
        first += cold
        by = np.vstack([*first, self._free], dtype=np.float64) if first else None
        for selector in need.selector.choices():
            if self.most(fitting, selector) >= count:
                ids = self._ids(
                    self._choose(
                        fitting, selector, count, self.mask(avoided), 0 if preferred else spares, by
                    )
                )
                self._add(self._free, ((need, node_id) for node_id in ids), -1.0)
                return ids
        return None

    def give_back(self, seats: Iterable[tuple[NodeRequirements, str]]) -> None:
        """Free capacity on these nodes, as far as they are in the pool."""
        self._add(self._free, seats, 1.0)

    def expect(self, need: NodeRequirements, ids: Iterable[str]) -> None:
        """Note that capacity on these nodes becomes free soon, or is no longer claimed."""
        self._add(self._coming, ((need, node_id) for node_id in ids), 1.0)

    def claim(self, need: NodeRequirements, ids: Iterable[str]) -> None:
        """Keep capacity on these nodes from everyone, including capacity that is not free yet."""
        self._add(self._coming, ((need, node_id) for node_id in ids), -1.0)

    def domains(self, nodes: NodeMask, selector: NodeSelector, count: int) -> list[list[str]]:
        """Return the ids of these nodes, for each domain that has at least ``count`` of them."""
        numbers = self._numbered(selector.same)[1]
        return [
            self._ids(np.flatnonzero(nodes & (numbers == each)))
            for each in np.flatnonzero(np.bincount(numbers[nodes]) >= count)
        ]

    def nearest(self, need: NodeRequirements, count: int, barred: Collection[str]) -> list[str]:
        """Return the ``count`` nodes of one domain that lack the least for ``need``; none if too
        few are large enough.
        """
        able = self._able(need) & ~self.mask(barred)
        if self.most(able, need.selector) < count:
            return []
        lacking = np.maximum(np.array(self.vector(need))[:, None] - self._free, 0.0)
        return self._ids(self._choose(able, need.selector, count, ~able, 0, lacking))

    def needed_of(self, now: NodePool, need: NodeRequirements, ids: Sequence[str]) -> CapacityTable:
        """Return how much of the capacity that is free ``now`` must stay free, so that ``need``
        loses nothing on these nodes of an outlook.
        """
        return np.maximum(
            np.array(self.vector(need))[:, None] - (self._free - now._free), 0.0
        ) * self.mask(ids)

    def vector(self, need: NodeRequirements) -> tuple[float, ...]:
        """Return the amounts in the order of the rows."""
        found = self._vectors.get(need)
        if found is None:
            found = self._vectors[need] = tuple(
                float(need.capacity.get(name, 0.0)) for name in self._rows
            )
        return found

    def free_on(self, node_id: str) -> list[float]:
        """Like ``vector``, for the free capacity of a node."""
        return list(self._free[:, self._columns[node_id]].tolist())

    def node(self, node_id: str) -> NodeCapacity:
        return self.nodes[self._columns[node_id]]

    def gpu_type(self, node_id: str) -> str:
        return get_label(self.node(node_id).labels, GPU_TYPE)

    def places(self, ids: Sequence[str], first_index: int) -> tuple[NodePlace, ...]:
        nodes = map(self.node, ids)
        return tuple(
            NodePlace(index, node.id, node.name, node.labels.get("rack", ""))
            for index, node in enumerate(nodes, first_index)
        )

    def usable(self, need: NodeRequirements, count: int) -> set[str]:
        """Return the ids of all nodes on which a job of ``count`` nodes could run."""
        return {
            node_id
            for domain in self.domains(self._able(need), need.selector, count)
            for node_id in domain
        }

    def matching(self, selector: NodeSelector) -> int:
        """Return how many nodes have the right labels."""
        return int(np.count_nonzero(self._matches(selector)))

    def large_enough(self, need: NodeRequirements) -> int:
        """Return how many nodes have the right labels, and are large enough when idle."""
        return int(np.count_nonzero(self._able(need)))

    def large_enough_in_domain(self, need: NodeRequirements) -> int:
        """Like ``large_enough``, but in one domain."""
        return self.most(self._able(need), need.selector)

    def fitting(self, need: NodeRequirements) -> int:
        """Return how many nodes of one domain have enough free now, including reserved ones."""
        return self.most(self._hold(self._free, need), need.selector)

    def largest(self, selector: NodeSelector, *, free: bool) -> Capacity:
        """Return the largest total or free capacity of a matching node, compared by the scarcest
        resource first.
        """
        known = self._largest[free]
        if selector not in known:
            table = (self._free if free else self._total)[:, self._matches(selector)]
            known[selector] = dict(
                zip(self._rows, table[:, np.lexsort(table[::-1])[-1]].tolist(), strict=True)
            )
        return known[selector]

    @cached_property
    def label_names(self) -> set[str]:
        return {name for node in self.nodes for name in node.labels}

    def values(self, name: str) -> dict[str, int]:
        """Return how many nodes have each value of a label."""
        values, numbers = self._numbered((name,))
        return {
            value: count
            for (value,), count in zip(values, np.bincount(numbers).tolist(), strict=True)
            if value
        }

    def _count_siblings(
        self, fitting: NodeMask, by: CapacityTable, machines: Collection[str]
    ) -> IndexArray:
        """Return for each fitting node how many nodes of its machine the job would have before it,
        if it takes them in the order ``by``.
        """
        taken = Counter(machines)
        counts = np.zeros(len(self.nodes), np.intp)
        columns = np.flatnonzero(fitting)
        for column in columns[np.lexsort(by[::-1, columns])].tolist():
            name = self.nodes[column].name
            counts[column] = taken[name]
            taken[name] += 1
        return counts

    def _choose(
        self,
        fitting: NodeMask,
        selector: NodeSelector,
        count: int,
        avoided: NodeMask,
        spares: int,
        by: CapacityTable | None = None,
    ) -> IndexArray:
        """Rank the nodes ``by`` their free capacity, and return those of the domain that first
        reaches ``count``.

        One must be that large.
        """
        columns = np.flatnonzero(fitting)
        by = self._free if by is None else by
        # The last key counts most; ties keep the order of ids.
        ranked = columns[np.lexsort((*by[::-1, columns], avoided[columns]))]
        values, numbers = self._numbered(selector.same)
        if len(values) == 1:
            return ranked[:count]
        domains = numbers[ranked]
        sizes = np.bincount(domains)
        with_spares = np.flatnonzero(np.bincount(domains[~avoided[ranked]]) >= count + spares)
        candidates = with_spares if len(with_spares) else np.flatnonzero(sizes >= count)
        complete_at = np.argsort(domains, kind="stable")[
            (np.cumsum(sizes) - sizes)[candidates] + count - 1
        ]
        return np.asarray(ranked[domains == domains[complete_at.min()]][:count])

    def _add(
        self, table: CapacityTable, seats: Iterable[tuple[NodeRequirements, str]], sign: float
    ) -> None:
        known = [
            (self._columns[node_id], self.vector(need))
            for need, node_id in seats
            if node_id in self._columns
        ]
        if known:
            columns, amounts = zip(*known, strict=True)
            np.add.at(table.T, list(columns), sign * np.array(amounts))
            self._largest[True].clear()

    def _ids(self, columns: IndexArray) -> list[str]:
        return [self.nodes[column].id for column in columns.tolist()]

    def most(self, nodes: NodeMask, selector: NodeSelector) -> int:
        """Return the largest number of these nodes that share a domain."""
        values, numbers = self._numbered(selector.same)
        return int(
            np.count_nonzero(nodes)
            if len(values) < 2
            else np.bincount(numbers[nodes], minlength=1).max()
        )

    def _able(self, need: NodeRequirements) -> NodeMask:
        if need not in self._large:
            self._large[need] = self._hold(self._total, need)
        return self._large[need]

    def _matches(self, selector: NodeSelector) -> NodeMask:
        if selector not in self._matching:
            mask = np.ones(len(self.nodes), bool)
            for name in selector.names:
                values, numbers = self._numbered((name,))
                mask &= np.array([selector.allows(name, value) for (value,) in values], bool)[
                    numbers
                ]
            self._matching[selector] = mask
        return self._matching[selector]

    def _numbered(self, names: tuple[str, ...]) -> tuple[list[tuple[str, ...]], IndexArray]:
        """Return the combinations of values that these labels have, and for each node the number of
        its combination.
        """
        if names not in self._values:
            seen: dict[tuple[str, ...], int] = {}
            numbers = [
                seen.setdefault(tuple([get_label(node.labels, name) for name in names]), len(seen))
                for node in self.nodes
            ]
            self._values[names] = list(seen), np.array(numbers, np.intp)
        return self._values[names]

    def mask(self, ids: Iterable[str]) -> NodeMask:
        mask = np.zeros(len(self.nodes), bool)
        mask[[self._columns[node_id] for node_id in ids if node_id in self._columns]] = True
        return mask

    def _table(self, capacities: Sequence[Capacity]) -> CapacityTable:
        return np.array(
            [[capacity.get(name, 0.0) for capacity in capacities] for name in self._rows], float
        ).reshape(len(self._rows), len(capacities))

    def _hold(self, table: CapacityTable, need: NodeRequirements) -> NodeMask:
        """Return the nodes that match, and have enough of everything in ``table``."""
        known = self._demands.get(need)
        if known is None:
            least = np.array(
                [amount - ROUNDING if amount else -np.inf for amount in self.vector(need)]
            ).reshape(-1, 1)
            exists = all(name in self._rows for name, amount in need.amounts if amount)
            known = self._demands[need] = least, self._matches(need.selector) & exists
        return np.asarray(np.logical_and.reduce(table >= known[0]) & known[1])
