"""Finds out whether a cluster runs our version of KeepStep. Ray checks its own, and Python's."""

from __future__ import annotations

from orchestrator.cluster.processes.cluster_record import own_version
from orchestrator.cluster.session import CONNECT_S, call_with_timeout
from orchestrator.errors import Unavailable
from workers.system.ray_workers import start_on_node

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
