"""Finds out whether a cluster runs our versions of KeepStep, Ray and Python."""

from __future__ import annotations

import os
import re
import subprocess
import sys

from orchestrator.adapters.ray.cluster.cluster_record import own_version
from orchestrator.adapters.ray.session import CONNECT_S, call_with_timeout, connect
from orchestrator.errors import Unavailable
from workers.system.node_tasks import start_on_node

LIMIT_S = 60.0
_VERSION_KEY = b"version"  # in Ray's store: of the KeepStep that has made a namespace's actors
_VERSIONS = re.compile(r"Ray: (\S+)\s+Python: (\S+)")  # in Ray's error: the cluster's, then ours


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
            from orchestrator.adapters.ray.cluster.cluster_record import own_version
        except ImportError:
            return "unknown"
        return own_version()

    for node in ray.nodes():
        if node["Alive"] and "node:__internal_head__" in node["Resources"]:
            return str(ray.get(start_on_node(node["NodeID"], read)))
    raise Unavailable("ray: the cluster's head is not ready; try again")


def find_version_mismatch(address: str) -> str | None:
    """Return how the cluster at ``address`` differs from this machine; None if it accepts us.

    Raises Unavailable.
    """
    # A process can connect only once. So this module, as a program, tries and prints Ray's error.
    command = [sys.executable, "-P", "-m", __name__, address]
    try:
        process = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Unavailable(f"ray: no answer within {LIMIT_S:g} s") from None
    if process.returncode == 0:
        return None
    # Ray's error about a mismatch names the cluster's versions, then ours. Other errors don't.
    versions = [
        f"Ray {ray} on Python {python}" for ray, python in _VERSIONS.findall(process.stdout)
    ]
    if len(versions) != 2:
        raise Unavailable(" ".join((process.stdout or process.stderr).split())[-300:])
    theirs, ours = versions
    return f"{address} runs {theirs}, but this machine has {ours}"


if __name__ == "__main__":
    try:
        connect(sys.argv[1], {})
    except Exception as error:
        print(error, flush=True)
        os._exit(1)  # a thread may still wait for Ray
