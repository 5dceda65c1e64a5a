"""Cleans up after groups on nodes without working agents.

Each node runs one cleanup task at a time, for all waiting groups, oldest first. A task starts a
process that imports Ray, so one task per group and try would overload a busy node.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection
from typing import Any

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
        self._begin = begin
        self._result = result
        self._waiting: dict[str, None] = {}  # an ordered set
        self._task: tuple[Any, list[str]] | None = None
        # Results that no caller has taken yet.
        self._finished: dict[str, list[int] | Exception] = {}

    def request(self, key: str) -> None:
        """Queue a group.

        A result that came after its caller's timeout is kept for the next call, so a slow node
        makes progress.
        """
        if key not in self._finished and (self._task is None or key not in self._task[1]):
            self._waiting.setdefault(key)

    def poll(self, key: str) -> list[int] | None:
        """Return, once, the pids that survived SIGKILL; None: not finished yet.

        Raises what the task raised.
        """
        if self._task is not None:
            task, keys = self._task
            try:
                survivors = self._result(task)
            except Exception as error:
                self._finished |= dict.fromkeys(keys, error)
                self._task = None
            else:
                if survivors is not None:
                    self._finished |= survivors
                    self._task = None
        if self._task is None and self._waiting:
            keys = list(self._waiting)[:BATCH]
            self._task = self._begin(keys), keys
            for begun in keys:
                del self._waiting[begun]
        result = self._finished.pop(key, None)
        while len(self._finished) > KEPT_RESULTS:
            del self._finished[next(iter(self._finished))]
        if isinstance(result, Exception):
            raise result
        return result


class ClusterCleanup:
    """The cleanups of all nodes. ``begin(site, keys)`` and ``result``: see ``CleanupQueue``."""

    def __init__(
        self, begin: Callable[[str, list[str]], Any], result: Callable[[Any], SurvivingPids | None]
    ) -> None:
        self._begin = begin
        self._result = result
        self._nodes: dict[str, CleanupQueue] = {}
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
                self._node(site).request(key)
        survivors = SurvivingPids()
        late = list(sites)
        while True:
            with self._lock:
                results = {site: self._node(site).poll(key) for site in late}
            survivors |= {site: pids for site, pids in results.items() if pids}
            late = [site for site, pids in results.items() if pids is None]
            if not late or time.monotonic() > deadline:
                return survivors, late
            time.sleep(POLL_INTERVAL_S)

    def _node(self, site: str) -> CleanupQueue:
        if site not in self._nodes:
            self._nodes[site] = CleanupQueue(lambda keys: self._begin(site, keys), self._result)
        return self._nodes[site]
