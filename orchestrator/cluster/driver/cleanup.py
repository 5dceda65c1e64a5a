"""Cleans up after groups on nodes without working agents.

Each node runs one cleanup task at a time, for all waiting groups, oldest first. A task starts a
process that imports Ray, so one task per group and try would overload a busy node.

If a node's raylet and agent die together, they leave "orphans": processes, shared memory and files
of groups that Ray may no longer know. KeepStep searches the node for them 15 s after it rejoins,
then every 10 minutes.

A group's key is ``<job>.<attempt>``. A cleanup kills its processes and removes its folders. A
"site" names the processes and shared memory that one Ray node can reach. The nodes of a local
cluster share one site.
"""

import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future
from typing import Any

from workers.system.background import start_thread
from workers.system.processes import leftover_groups
from workers.system.ray_workers import list_cleanup_sites, start_on_node

POLL_INTERVAL_S = 0.05
BATCH = 20  # groups per task; some have processes that take seconds to end
KEPT_RESULTS = 200  # of one node; a caller that returns for an older one gets a new cleanup
SurvivingPids = dict[str, list[int]]  # group or cleanup site: pids that survived SIGKILL


class CleanupQueue:
    """The cleanups of one node.

    ``begin`` starts a task for some groups. ``result`` returns its survivors by group, or None
    while it runs, and raises if it failed. Not thread-safe.
    """

    def __init__(
        self, begin: Callable[[list[str]], Any], result: Callable[[Any], SurvivingPids | None]
    ) -> None:
        self._begin_task = begin
        self._poll_task = result
        self._waiting: dict[str, None] = {}  # an ordered set
        self._task: Any = None  # the running one
        self._keys_in_task: list[str] = []  # empty while no task runs
        # Results that no caller has taken yet.
        self._finished: dict[str, list[int] | Exception] = {}

    def request(self, key: str) -> None:
        """Queue a group.

        A result that came after its caller's timeout is kept for the next call, so a slow node
        makes progress.
        """
        if key not in self._finished and key not in self._keys_in_task:
            self._waiting.setdefault(key)

    def poll(self, key: str) -> list[int] | None:
        """Advance the queue, and return the pids that survived SIGKILL in the group ``key``.

        Return None if that group's cleanup has not finished. A result is returned only once. Raises
        what the cleanup task raised.
        """
        if self._keys_in_task:
            self._collect_task()
        if not self._keys_in_task and self._waiting:
            keys = list(self._waiting)[:BATCH]
            self._task = self._begin_task(keys)
            self._keys_in_task = keys
            for begun in keys:
                del self._waiting[begun]
        result = self._finished.pop(key, None)
        # Some callers never return for their result.
        while len(self._finished) > KEPT_RESULTS:
            oldest = next(iter(self._finished))
            del self._finished[oldest]
        if isinstance(result, Exception):
            raise result
        return result

    def _collect_task(self) -> None:
        """If the running task has ended, keep its result or its error for each of its groups."""
        try:
            survivors = self._poll_task(self._task)
        except Exception as error:
            self._finished |= dict.fromkeys(self._keys_in_task, error)
        else:
            if survivors is None:
                return
            self._finished |= survivors
        self._task = None
        self._keys_in_task = []


class ClusterCleanup:
    """The cleanups of all nodes. ``begin(site, keys)`` and ``result``: see ``CleanupQueue``."""

    def __init__(
        self, begin: Callable[[str, list[str]], Any], result: Callable[[Any], SurvivingPids | None]
    ) -> None:
        self._begin_task = begin
        self._poll_task = result
        self._queues: dict[str, CleanupQueue] = {}
        self._lock = threading.Lock()

    def sweep(
        self, key: str, sites: Collection[str], limit_s: float
    ) -> tuple[SurvivingPids, list[str]]:
        """Clean up the group ``<job>.<attempt>`` on these nodes.

        Return pids that survived SIGKILL, by site, and the late nodes. Late nodes did not finish
        within ``limit_s``. Their tasks continue, and the next call for this group waits for the
        same tasks.
        """
        deadline = time.monotonic() + limit_s
        with self._lock:
            for site in sites:
                self._get_queue(site).request(key)
        survivors = SurvivingPids()
        unfinished_sites = list(sites)
        while True:
            with self._lock:
                results = {site: self._get_queue(site).poll(key) for site in unfinished_sites}
            survivors |= {site: pids for site, pids in results.items() if pids}
            unfinished_sites = [site for site, pids in results.items() if pids is None]
            if not unfinished_sites or time.monotonic() > deadline:
                return survivors, unfinished_sites
            time.sleep(POLL_INTERVAL_S)

    def _get_queue(self, site: str) -> CleanupQueue:
        if site not in self._queues:
            self._queues[site] = CleanupQueue(
                lambda keys: self._begin_task(site, keys), self._poll_task
            )
        return self._queues[site]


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
