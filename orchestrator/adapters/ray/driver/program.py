"""The driver: a separate process that talks to Ray for the server.

Ray aborts a connected process when another cluster starts at the same address, and it cannot leave
a lost cluster without waiting. So the server never loads Ray. It replaces this process when it dies
or hangs. The process ends with the server, when their socket closes.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from orchestrator import errors
from orchestrator.adapters.ray import session
from orchestrator.adapters.ray.driver.client import ClusterAddress
from orchestrator.adapters.ray.driver.idle_workers import IdleWorkers
from orchestrator.adapters.ray.driver.monitors import RayMonitors
from orchestrator.adapters.ray.driver.requests import (
    AutoscaleRequest,
    DriverRequest,
    RayAdapters,
    RemoveGroupRequest,
)
from orchestrator.core.model.entities import Node, NodeState
from orchestrator.ports import NodeBackend
from workers.system.clock import SteadyClock

_log = logging.getLogger(__name__)
THREADS = 64
_PLAIN = ("builtins", errors.__name__)  # modules of errors that the server can unpickle without Ray


class _ResponseSender:
    """Sends responses to the server, one at a time."""

    def __init__(self, server: Connection) -> None:
        self._server = server
        self._lock = threading.Lock()

    def send(self, number: int, succeeded: bool, value: object) -> None:
        with self._lock:
            self._server.send((number, succeeded, value))

    def wake(self) -> None:
        """Report that a group has news."""
        self.send(0, True, None)


def main() -> None:
    """Serve the socket with descriptor ``argv[1]``.

    It delivers a ClusterAddress, then (number, DriverRequest).
    """
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    server = Connection(int(sys.argv[1]))
    responses = _ResponseSender(server)
    try:
        cluster: ClusterAddress = server.recv()
        try:
            session.connect(cluster.address, cluster.variables, cluster.namespace)
        except Exception as error:
            responses.send(0, False, str(error))
            os._exit(1)
        # These import Ray, which needs the settings that ``connect`` has made.
        from orchestrator.adapters.ray.driver.groups import RayGroups
        from orchestrator.adapters.ray.driver.nodes import RayNodes
        from orchestrator.adapters.ray.driver.warm_ups import RayWarmUps

        activity, job_ends = threading.Event(), threading.Event()  # see IdleWorkers
        groups = RayGroups(
            partial(_report_news, responses, activity),
            cluster.namespace,
            here=bool(cluster.here),
            warm=cluster.warm,
        )
        nodes = RayNodes(SteadyClock(), here=bool(cluster.here))
        monitors = RayMonitors(
            lambda: nodes.listing, activity, here=bool(cluster.here), warm=cluster.warm
        )
        if cluster.warm.frameworks:
            IdleWorkers(monitors.are_wanted, activity, job_ends)
        warm_ups = RayWarmUps(cluster.namespace, cluster.warm.frameworks)
        adapters = RayAdapters(groups, warm_ups, nodes, monitors, partial(_nodes, nodes))
        gc.freeze()  # or each full collection would scan all modules again
        responses.send(0, True, None)
        with ThreadPoolExecutor(THREADS, "call") as pool:
            while True:
                number, request = server.recv()
                pool.submit(_respond, responses, number, request, adapters)
                if isinstance(request, RemoveGroupRequest):
                    job_ends.set()
                if not request.is_frequent and not isinstance(request, AutoscaleRequest):
                    activity.set()
    except (EOFError, OSError):
        os._exit(0)  # a normal exit would wait for the cluster, which may be gone


def _report_news(responses: _ResponseSender, activity: threading.Event) -> None:
    responses.wake()
    activity.set()  # a coordinator may replace an agent


def _nodes(nodes: NodeBackend) -> tuple[Node, ...]:
    """Return the nodes.

    Ends this process if the node through which it connected has left: Ray would silently ignore its
    tasks.
    """
    import ray

    seen = nodes.nodes()
    own_node = ray.get_runtime_context().get_node_id()
    if all(node.id != own_node or node.state is NodeState.UNREACHABLE for node in seen):
        _log.warning(
            "this machine's node left the Ray cluster; "
            "this driver exits, and the server starts a new one"
        )
        os._exit(1)
    return seen


def _respond(
    responses: _ResponseSender, number: int, request: DriverRequest[Any], adapters: RayAdapters
) -> None:
    try:
        succeeded, value = True, request.run(adapters)
    except Exception as error:
        succeeded = False
        value = error
        if session.is_other_cluster(error):
            _log.warning(
                "another Ray cluster now uses this address; "
                "this driver exits, and the server starts a new one: %s",
                error,
            )
            os._exit(1)
        if type(error).__module__ not in _PLAIN:
            _log.exception("a call failed")
            value = RuntimeError(f"{type(error).__name__}: {error}")
    try:
        responses.send(number, succeeded, value)
    except OSError:
        os._exit(0)


if __name__ == "__main__":
    main()
