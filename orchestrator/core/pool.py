"""The room and the labels of all nodes as arrays, which match 1000 jobs with 1000 nodes in 0.1 s. PURE.

A domain is a set of nodes that agree in the labels ``Selector.same``, such as the H100 nodes of one rack. A job's nodes are in one domain.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from orchestrator.core.node_labels import Labels, Selector, label
from orchestrator.core.resources import ROUNDING, Need, Room, scarcest_first
from workers.contract.messages import NodePlace

Mask = NDArray[np.bool_]
Numbers = NDArray[np.intp]


@dataclass(frozen=True)
class NodeRoom:
    """The total and free resources of a node that accepts jobs."""

    id: str
    total: Room
    free: Room
    name: str = field(default="", compare=False)
    labels: Labels = field(default_factory=dict)


class Pool:
    """Columns are nodes, ordered by id. Rows are resources, the scarcest first."""

    def __init__(self, nodes: Sequence[NodeRoom]) -> None:
        self.nodes = sorted(nodes, key=lambda node: node.id)
        self._columns = {node.id: column for column, node in enumerate(self.nodes)}
        self._rows = scarcest_first({name for node in nodes for name in node.total})
        self._total = self._table([node.total for node in self.nodes])
        self._free = self._table([node.free for node in self.nodes])
        self._open = np.ones(len(nodes), bool)  # False: reserved for a job that has waited long
        # Caches, since many jobs have the same needs.
        self._values: dict[tuple[str, ...], tuple[list[tuple[str, ...]], Numbers]] = {}
        self._matching: dict[Selector, Mask] = {}
        self._large: dict[Need, Mask] = {}
        self._largest: dict[bool, dict[Selector, Room]] = {True: {}, False: {}}

    def copy(self) -> Pool:
        other = copy.copy(self)
        other._free, other._open, other._largest = self._free.copy(), self._open.copy(), {True: {}, False: {}}
        return other

    def take(self, need: Need, count: int, avoided: Collection[str] = (), spares: int = 0) -> list[str] | None:
        """Reserve room on ``count`` nodes of one domain and return their ids, or None if too few have room.

        Prefers the nodes with the least room left (best fit), then lower ids. Chooses ``avoided`` nodes last. Prefers a domain that also
        has room for ``spares``."""
        fitting = self._open & self._fitting(need)
        for selector in need.selector.choices():
            if self._most(fitting, selector) >= count:
                return self._take(need, self._choose(fitting, selector, count, self._mask(avoided), spares))
        return None

    def take_some(self, need: Need, count: int, barred: Collection[str]) -> list[str]:
        """Like ``take``, but reserve fewer nodes if too few have room, and never ``barred`` ones."""
        fitting = self._open & self._fitting(need) & ~self._mask(barred)
        count = min(count, self._most(fitting, need.selector))
        return self._take(need, self._choose(fitting, need.selector, count, ~fitting, 0)) if count > 0 else []

    def give_back(self, need: Need, ids: Iterable[str]) -> None:
        """Free room on these nodes, as far as they are in the pool."""
        self._free[:, self._mask(ids)] += self._table([need.room])
        self._largest[True].clear()

    def places(self, ids: Sequence[str], first_index: int) -> tuple[NodePlace, ...]:
        nodes = (self.nodes[self._columns[node_id]] for node_id in ids)
        return tuple(NodePlace(index, node.id, node.name, node.labels.get("rack", "")) for index, node in enumerate(nodes, first_index))

    def keep(self, need: Need, count: int) -> None:
        """Reserve all nodes on which a job of ``count`` nodes could run."""
        self._open &= ~self._usable(need, count)

    def usable(self, need: Need, count: int) -> set[str]:
        """Return the ids of all nodes on which a job of ``count`` nodes could run."""
        return {self.nodes[column].id for column in np.flatnonzero(self._usable(need, count)).tolist()}

    def matching(self, selector: Selector) -> int:
        """Return how many nodes have the right labels."""
        return int(np.count_nonzero(self._matches(selector)))

    def large_enough(self, need: Need) -> int:
        """Return how many nodes have the right labels, and are large enough when idle."""
        return int(np.count_nonzero(self._able(need)))

    def able(self, need: Need) -> int:
        """Like ``large_enough``, but in one domain."""
        return self._most(self._able(need), need.selector)

    def fitting(self, need: Need) -> int:
        """Return how many nodes of one domain have enough free now, including reserved ones."""
        return self._most(self._fitting(need), need.selector)

    def largest(self, selector: Selector, *, free: bool) -> Room:
        """Return the largest total or free room of a matching node, compared by the scarcest resource first."""
        known = self._largest[free]
        if selector not in known:
            table = (self._free if free else self._total)[:, self._matches(selector)]
            known[selector] = dict(zip(self._rows, table[:, np.lexsort(table[::-1])[-1]].tolist(), strict=True))
        return known[selector]

    @cached_property
    def label_names(self) -> set[str]:
        return {name for node in self.nodes for name in node.labels}

    def values(self, name: str) -> dict[str, int]:
        """Return how many nodes have each value of a label."""
        values, numbers = self._numbered((name,))
        return {value: count for (value,), count in zip(values, np.bincount(numbers).tolist(), strict=True) if value}

    def _choose(self, fitting: Mask, selector: Selector, count: int, avoided: Mask, spares: int) -> Numbers:
        """Rank the nodes, and return those of the domain that first reaches ``count``. One must be that large."""
        columns = np.flatnonzero(fitting)
        ranked = columns[np.lexsort((*self._free[::-1, columns], avoided[columns]))]  # the last key counts most; ties keep the order of ids
        values, numbers = self._numbered(selector.same)
        if len(values) == 1:
            return ranked[:count]
        domains = numbers[ranked]
        sizes = np.bincount(domains)
        roomy = np.flatnonzero(np.bincount(domains[~avoided[ranked]]) >= count + spares)
        candidates = roomy if len(roomy) else np.flatnonzero(sizes >= count)
        complete_at = np.argsort(domains, kind="stable")[(np.cumsum(sizes) - sizes)[candidates] + count - 1]
        return np.asarray(ranked[domains == domains[complete_at.min()]][:count])

    def _take(self, need: Need, columns: Numbers) -> list[str]:
        self._free[:, columns] -= self._table([need.room])
        self._largest[True].clear()
        return [self.nodes[column].id for column in columns.tolist()]

    def _most(self, nodes: Mask, selector: Selector) -> int:
        """Return the most of these nodes that are in one domain."""
        values, numbers = self._numbered(selector.same)
        return int(np.count_nonzero(nodes) if len(values) < 2 else np.bincount(numbers[nodes], minlength=1).max())

    def _usable(self, need: Need, count: int) -> Mask:
        able, (values, numbers) = self._able(need), self._numbered(need.selector.same)
        return able & (np.bincount(numbers[able], minlength=len(values)) >= count)[numbers]

    def _able(self, need: Need) -> Mask:
        if need not in self._large:
            self._large[need] = self._hold(self._total, need)
        return self._large[need]

    def _fitting(self, need: Need) -> Mask:
        return self._hold(self._free, need)

    def _matches(self, selector: Selector) -> Mask:
        if selector not in self._matching:
            mask = np.ones(len(self.nodes), bool)
            for name in selector.names:
                values, numbers = self._numbered((name,))
                mask &= np.array([selector.allows(name, value) for (value,) in values], bool)[numbers]
            self._matching[selector] = mask
        return self._matching[selector]

    def _numbered(self, names: tuple[str, ...]) -> tuple[list[tuple[str, ...]], Numbers]:
        """Return the combinations of values that these labels have, and for each node the number of its combination."""
        if names not in self._values:
            seen: dict[tuple[str, ...], int] = {}
            numbers = [seen.setdefault(tuple([label(node.labels, name) for name in names]), len(seen)) for node in self.nodes]
            self._values[names] = list(seen), np.array(numbers, np.intp)
        return self._values[names]

    def _mask(self, ids: Iterable[str]) -> Mask:
        mask = np.zeros(len(self.nodes), bool)
        mask[[self._columns[node_id] for node_id in ids if node_id in self._columns]] = True
        return mask

    def _table(self, rooms: Sequence[Room]) -> NDArray[np.float64]:
        return np.array([[room.get(name, 0.0) for room in rooms] for name in self._rows], float).reshape(len(self._rows), len(rooms))

    def _hold(self, table: NDArray[np.float64], need: Need) -> Mask:
        """Return the nodes that match, and have enough of everything in ``table``."""
        mask = self._matches(need.selector)
        for name, amount in need.amounts:
            if amount:
                mask = mask & (name in self._rows and table[self._rows.index(name)] >= amount - ROUNDING)
        return mask
