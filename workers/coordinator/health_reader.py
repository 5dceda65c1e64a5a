"""Asks the nodes' monitors for faults after a failure, so that no rank restarts on a dead GPU.

The server's next poll may be seconds away, and a restart takes less.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

import ray

from workers.contract.health import NodeFault
from workers.contract.messages import NodePlace
from workers.contract.names import monitor_namespace, monitor_node_id
from workers.system.background import run_in_thread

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
