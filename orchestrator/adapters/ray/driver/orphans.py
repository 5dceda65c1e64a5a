"""Finds orphans: processes, shared memory and temporary files of groups that Ray may no longer
know.

If a node's raylet and agent die together, nothing cleans up there. KeepStep searches the node 15 s
after it rejoins, then every 10 minutes.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from concurrent.futures import Future

from workers.system.background import start_thread
from workers.system.node_tasks import list_cleanup_sites, start_on_node
from workers.system.processes import leftover_groups

# After a node joins; gives agents of ended groups time to clean up themselves.
FIRST_SEARCH_S = 15.0
SEARCH_INTERVAL_S = 600.0
NODE_CHECK_INTERVAL_S = 5.0


class OrphanFinder:
    """Searches all nodes for orphans of ``owner``, the installation whose name is in their folders.

    Needs ``session.connect``.

    ``here``: the whole cluster runs on this machine. Then a thread searches, because the Ray worker
    of a task would stay for good.
    """

    def __init__(self, owner: str, here: bool) -> None:
        self._owner = owner
        self._here = here
        self._found: set[str] = set()
        self._due: dict[str, float] = {}  # cleanup site: monotonic time of its next search
        self._searches: list[Future[set[str]]] = []
        self._next_check = 0.0

    def groups(self, spared: Collection[str]) -> set[str]:
        """Return the groups (``<job>.<attempt>``) with known orphans.

        Starts searches that are due, without waiting for them.

        ``spared``: those of warm-ups, which no database knows.
        """
        for search in [search for search in self._searches if search.done()]:
            self._searches.remove(search)
            if search.exception() is None:  # else the node has left
                self._found.update(search.result())
        if time.monotonic() >= self._next_check:
            self._next_check = time.monotonic() + NODE_CHECK_INTERVAL_S
            self._start_searches()
        self._found.difference_update(spared)
        return set(self._found)

    def removed(self, key: str) -> None:
        self._found.discard(key)

    def _start_searches(self) -> None:
        now = time.monotonic()
        nodes = list_cleanup_sites()
        self._due = {site: self._due.get(site, now + FIRST_SEARCH_S) for site in nodes}
        for site, node in nodes.items():
            if self._due[site] <= now:
                self._due[site] = now + SEARCH_INTERVAL_S
                self._searches.append(self._search(node))

    def _search(self, node: str) -> Future[set[str]]:
        if self._here:
            return start_thread(leftover_groups, self._owner)
        return start_on_node(node, leftover_groups, self._owner).future()  # type: ignore[no-any-return]
