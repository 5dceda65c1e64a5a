"""The driver: a separate process that talks to Ray for the server.

Ray aborts a connected process when another cluster starts at the same address, and it cannot leave
a lost cluster without waiting. So the server never loads Ray. It replaces this process when it dies
or hangs. The process ends with the server, when their socket closes.

It refuses a cluster that runs another version of KeepStep. Ray checks its own, and Python's.
"""

import gc
import logging
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from orchestrator import errors
from orchestrator.cluster import session
from orchestrator.cluster.backends import NodeBackend
from orchestrator.cluster.driver.client import ClusterAddress
from orchestrator.cluster.driver.monitors import RayMonitors
from orchestrator.cluster.processes.cluster_record import own_version
from orchestrator.cluster.session import CONNECT_S, call_with_timeout
from orchestrator.errors import Unavailable
from orchestrator.nodes.model.node import Node, NodeState
from workers.system.clock import SteadyClock
from workers.system.ray_workers import start_on_node

_log = logging.getLogger(__name__)

_VERSION_KEY = b"version"  # in Ray's store: of the KeepStep that has made a namespace's actors


def require_same_keepstep(namespace: str) -> None:
    """Raise Unavailable if the actors in ``namespace`` or the head run another version of KeepStep.

    Needs ``connect``. It calls no actor.
    """
    if not call_with_timeout(lambda: _claim_namespace(namespace), CONNECT_S):
        raise Unavailable(
            f"ray: the cluster runs another version of KeepStep than this one, {own_version()}. "
            "Its jobs are untouched. Run `keepstep down --save-jobs` with the cluster's version, "
            "then restart Ray with this version on every machine"
        )


def _claim_namespace(namespace: str) -> bool:
    """Record our version for the namespace's actors. Return False if another version is there."""
    import ray
    from ray.experimental import internal_kv

    ours = own_version()
    if internal_kv._internal_kv_get(_VERSION_KEY, namespace=namespace) == ours.encode():
        return True
    if ray.util.list_named_actors() or _read_head_version() != ours:
        return False
    internal_kv._internal_kv_put(_VERSION_KEY, ours, namespace=namespace)
    return True


def _read_head_version() -> str:
    import ray

    def read() -> str:  # nested, so that Ray sends its code: another version may lack it
        try:
            from orchestrator.cluster.processes.cluster_record import own_version
        except ImportError:
            return "unknown"
        return own_version()

    for node in ray.nodes():
        if node["Alive"] and "node:__internal_head__" in node["Resources"]:
            return str(ray.get(start_on_node(node["NodeID"], read)))
    raise Unavailable("ray: the cluster's head is not ready; try again")


THREADS = 64
# The modules of errors that the server can unpickle without Ray.
_PLAIN_ERROR_MODULES = ("builtins", errors.__name__)


class _ResponseSender:
    """Sends responses to the server, one at a time."""

    def __init__(self, server: Connection) -> None:
        self._server = server
        self._lock = threading.Lock()

    def send(self, number: int, succeeded: bool, value: object) -> None:
        with self._lock:
            self._server.send((number, succeeded, value))

    def wake(self) -> None:
        """Report that a group or a monitor has news."""
        self.send(0, succeeded=True, value=None)


def main() -> None:
    """Connect to Ray, and serve the server's requests on the socket with descriptor ``argv[1]``.

    The socket delivers a ClusterAddress, then (number, function name, args, kwargs). The
    response with the number 0 says whether the connection worked.
    """
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    server = Connection(int(sys.argv[1]))
    responses = _ResponseSender(server)
    try:
        cluster: ClusterAddress = server.recv()
        try:
            session.connect(cluster.address, cluster.variables, cluster.namespace)
            if not cluster.variables:  # the embedded cluster has its version in its record
                require_same_keepstep(cluster.namespace)
        except Exception as error:
            responses.send(0, succeeded=False, value=str(error))
            os._exit(1)
        adapters = _start_adapters(cluster, responses)
        gc.freeze()  # or each full collection would scan all modules again
        responses.send(0, succeeded=True, value=None)
        with ThreadPoolExecutor(THREADS, "call") as pool:
            while True:
                number, name, args, kwargs = server.recv()
                call = partial(attrgetter(name)(adapters), *args, **kwargs)
                pool.submit(_respond, responses, number, call)
    except EOFError, OSError:
        os._exit(0)  # a normal exit would wait for the cluster, which may be gone


def _start_adapters(cluster: ClusterAddress, responses: _ResponseSender) -> SimpleNamespace:
    """Create the parts that carry out requests, with their threads. Needs ``session.connect``."""
    # These import Ray, which needs the settings that ``connect`` has made.
    from orchestrator.cluster.driver.groups import RayGroups
    from orchestrator.cluster.driver.nodes import RayNodes

    # ``here`` is empty unless the whole cluster runs on this machine.
    is_local = bool(cluster.here)
    groups = RayGroups(responses.wake, cluster.namespace, here=is_local)
    nodes = RayNodes(SteadyClock())
    monitors = RayMonitors(lambda: nodes.listing, responses.wake, here=is_local)
    return SimpleNamespace(
        groups=groups, monitors=monitors, nodes=partial(_list_nodes_or_exit, nodes)
    )


def _list_nodes_or_exit(nodes: NodeBackend) -> tuple[Node, ...]:
    """Return the nodes.

    Ends this process if the node through which it connected has left: Ray would silently ignore its
    tasks.
    """
    import ray

    listed = nodes.nodes()
    own_node_id = ray.get_runtime_context().get_node_id()
    if all(node.id != own_node_id or node.state is NodeState.UNREACHABLE for node in listed):
        _log.warning(
            "this machine's node left the Ray cluster; "
            "this driver exits, and the server starts a new one"
        )
        os._exit(1)
    return listed


def _respond(responses: _ResponseSender, number: int, call: Callable[[], Any]) -> None:
    """Carry out a request, and send its result or its error to the server."""
    try:
        value = call()
        succeeded = True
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
        # Unpickling another error could make the server import Ray, so send only its text.
        if type(error).__module__ not in _PLAIN_ERROR_MODULES:
            _log.exception("a call failed")
            value = RuntimeError(f"{type(error).__name__}: {error}")
    try:
        responses.send(number, succeeded, value)
    except OSError:  # the server has ended
        os._exit(0)


if __name__ == "__main__":
    main()
