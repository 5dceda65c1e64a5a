"""What a coordinator learns about its nodes without the server: faults and shutdowns.

After a failure, ``read_faults`` asks the nodes' monitors, so that no rank restarts on a dead GPU.
The server's next poll may be seconds away, and a restart takes less.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

import ray

from workers.contract.health import NodeFault
from workers.contract.messages import GroupReport, NodePlace
from workers.contract.names import monitor_namespace, monitor_node_id
from workers.policy.model.group import Group
from workers.policy.model.observation import NodeShutdown
from workers.storage.records import require_mounted, write_last_report
from workers.system.background import BoundedExecutor, run_in_thread
from workers.system.clock import SteadyClock
from workers.system.shutdown_notices import TIMEOUT_S, connected_notices

_log = logging.getLogger(__name__)

LOOKUP_S = 2.0
READ_S = 3.0


async def read_faults(places: Sequence[NodePlace]) -> dict[int, NodeFault]:
    """Let these nodes' monitors poll now, and return the faults by node index.

    Never raises. A node counts as healthy if it has no monitor, or that does not answer in time.
    """
    if not ray.is_initialized():
        return {}
    try:
        calls = await run_in_thread(_call_monitors, places, limit_s=LOOKUP_S)
    except Exception as error:
        _log.warning("cannot find the nodes' monitors: %r", error)
        return {}
    answers = await asyncio.gather(
        *(asyncio.wait_for(call, READ_S) for _, call in calls), return_exceptions=True
    )
    return {
        index: answer
        for (index, _), answer in zip(calls, answers, strict=True)
        if isinstance(answer, NodeFault)
    }


def _call_monitors(places: Sequence[NodePlace]) -> list[tuple[int, ray.ObjectRef]]:
    """Return each node's index with the open call to its monitor."""
    index_by_id = {place.node_id: place.index for place in places}
    namespace = monitor_namespace(ray.get_runtime_context().namespace)
    calls = []
    for actor in ray.util.list_named_actors(all_namespaces=True):
        index = index_by_id.get(monitor_node_id(actor["name"]))
        if actor["namespace"] != namespace or index is None:
            continue
        try:
            monitor = ray.get_actor(actor["name"], namespace)
        except ValueError:  # it has just ended
            continue
        calls.append((index, monitor.read_fault.remote()))
    return calls


POLL_S = 1.0
WRITE_S = 10.0
RECENT_S = 15.0  # several heartbeats, even in the largest job


class ShutdownWatch:
    """Reads the nodes' shutdown notices, and confirms the end of the group.

    ``shutdowns``: by node id. Its methods only log errors, so call them again.
    """

    def __init__(self, clock: SteadyClock) -> None:
        self.shutdowns: dict[str, NodeShutdown] = {}
        self._clock = clock
        self._calls = BoundedExecutor(4)
        # Coordinators run on the head node.
        self._head_node_id = (
            ray.get_runtime_context().get_node_id() if ray.is_initialized() else None
        )

    async def read(self, group: Group) -> None:
        """Update ``shutdowns`` from the notices of the head and of the group's nodes."""
        if self._head_node_id is None:
            return
        node_ids = {self._head_node_id, *(place.node_id for place in group.members)}
        try:
            time_left = await self._calls.make(
                connected_notices().read, node_ids, limit_s=TIMEOUT_S
            )
        except Exception as error:
            _log.warning("Ray does not say which nodes shut down: %r", error)
            return
        now = self._clock.now()
        shutdowns = {}
        for node_id, left_s in time_left.items():
            new = NodeShutdown(now, deadline=now + left_s, is_head=node_id == self._head_node_id)
            shutdowns[node_id] = self.shutdowns.get(node_id, new)  # a known one keeps its times
        self.shutdowns = shutdowns

    async def report_progress(self, group: Group, save_idle_s: float | None) -> None:
        """Ask the nodes that shut down to keep waiting, if the final save has just progressed."""
        if save_idle_s is not None and save_idle_s < RECENT_S:
            with suppress(Exception):  # the next poll tries again
                await self._calls.make(
                    connected_notices().report_progress, group.spec.key, limit_s=TIMEOUT_S
                )

    async def confirm_end(self, group: Group, report: GroupReport) -> bool:
        """Tell the nodes that shut down that the group has ended. Returns whether that worked.

        The report goes to storage first, because the head may stop too.
        """
        try:
            await self._calls.make(_store_report, group, report, limit_s=WRITE_S)
        except Exception as error:  # the next attempt finds the checkpoint anyway
            _log.warning("the last report could not be written to storage: %r", error)
        try:
            await self._calls.make(
                connected_notices().confirm_end, group.spec.key, limit_s=TIMEOUT_S
            )
        except Exception as error:
            _log.warning("Ray did not accept the end of this group: %r", error)
            return False
        return True


def _store_report(group: Group, report: GroupReport) -> None:
    require_mounted(group.spec.storage_url, group.spec.owns_folder)
    write_last_report(group.spec.storage_url, report)
