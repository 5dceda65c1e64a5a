"""Finds orphans: processes, shared memory and temporary files of groups that Ray may no longer
know.

If a node's raylet and agent die together, nothing cleans up there. KeepStep searches the node 15 s
after it rejoins, then every 10 minutes.
"""

from __future__ import annotations

import time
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
        self._orphaned_groups: set[str] = set()
        self._next_search_at: dict[str, float] = {}  # by cleanup site; monotonic
        self._searches: list[Future[set[str]]] = []
        self._next_node_check_at = 0.0

    def groups(self) -> set[str]:
        """Return the groups (``<job>.<attempt>``) with known orphans.

        Starts searches that are due, without waiting for them.
        """
        for search in [search for search in self._searches if search.done()]:
            self._searches.remove(search)
            if search.exception() is None:  # else the node has left
                self._orphaned_groups.update(search.result())
        if time.monotonic() >= self._next_node_check_at:
            self._next_node_check_at = time.monotonic() + NODE_CHECK_INTERVAL_S
            self._start_searches()
        return set(self._orphaned_groups)

    def removed(self, key: str) -> None:
        self._orphaned_groups.discard(key)

    def _start_searches(self) -> None:
        """Start a search on each node for which one is due, and forget the nodes that have left.

        Nodes that share processes and shared memory form one site, which needs only one search.
        """
        now = time.monotonic()
        nodes = list_cleanup_sites()
        self._next_search_at = {
            site: self._next_search_at.get(site, now + FIRST_SEARCH_S) for site in nodes
        }
        for site, node in nodes.items():
            if self._next_search_at[site] <= now:
                self._next_search_at[site] = now + SEARCH_INTERVAL_S
                self._searches.append(self._start_search(node))

    def _start_search(self, node: str) -> Future[set[str]]:
        if self._here:
            return start_thread(leftover_groups, self._owner)
        return start_on_node(node, leftover_groups, self._owner).future()  # type: ignore[no-any-return]
