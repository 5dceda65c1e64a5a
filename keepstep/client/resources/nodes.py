"""The client's methods for nodes and the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote

from keepstep.client.errors import ApiError
from keepstep.client.resources.base import PAGE, BaseClient

if TYPE_CHECKING:
    from keepstep.schemas import Cluster, Invitation, Node, Status


class NodeClient(BaseClient):
    """Manages nodes and the cluster.

    ``node`` is a name or an id.

    ``reason`` goes into the node's history, with your user name.
    """

    def nodes(self) -> Sequence[Node]:
        """Return the nodes of the cluster, without their history."""
        return [*self._server.iter_items("/nodes", limit=PAGE)]

    def node(self, node: str) -> Node:
        """Return a node with its history."""
        return cast("Node", self._server.get(_node_path(node)))

    def cordon(self, node: str, reason: str) -> Node:
        """Keep new jobs off a node. Running jobs stay."""
        return self._post_node_action(node, "cordon", reason)

    def drain(self, node: str, reason: str, deadline_s: float | None = None) -> Node:
        """Cordon a node and request that its jobs move. When they have, its ``status`` is drained.

        ``deadline_s``: in how many seconds the machine goes away. Jobs that cannot move by then
        save and return to the queue.
        """
        return self._post_node_action(node, "drain", reason, deadline_s=deadline_s)

    def uncordon(self, node: str, reason: str, force: bool = False) -> Node:
        """Let a node take jobs again. ``force``: even though it has a fault."""
        return self._post_node_action(node, "uncordon", reason, force=force)

    def check_node(self, node: str, reason: str) -> Node:
        """Request an active check.

        When the node's ``pending_check`` is None again, ``last_check`` has the result.
        """
        return self._post_node_action(node, "check", reason)

    def clear_node(self, node: str, reason: str) -> Node:
        """End a node's conditions after a repair, and have it checked."""
        return self._post_node_action(node, "check", reason, clear=True)

    def _post_node_action(self, node: str, verb: str, reason: str, **fields: Any) -> Node:
        return cast(
            "Node", self._server.post(f"{_node_path(node)}/{verb}", {"reason": reason, **fields})
        )

    def status(self, hours: float = 24) -> Status:
        """Return what needs a person, what the last ``hours`` brought, and who holds the GPUs."""
        return cast("Status", self._server.get("/status", hours=hours))

    def cluster(self) -> Cluster:
        """Return the alarms of the cluster."""
        return cast("Cluster", self._server.get("/cluster"))

    def invite_nodes(self, expires_in_s: float = 3600) -> Invitation:
        """Return the line with which machines join the cluster. Only admins may."""
        return cast("Invitation", self._server.post("/join-tokens", {"expires_in_s": expires_in_s}))

    def reset_breaker(self, reason: str) -> Cluster:
        """Let KeepStep cordon nodes again after its circuit breaker has tripped."""
        return cast("Cluster", self._server.post("/cluster/reset-breaker", {"reason": reason}))


def _node_path(node: str) -> str:
    """Return the URL path of a node. Raises ApiError for a name that would lead elsewhere."""
    if node in ("", ".", "..") or "/" in node:
        detail = f"no node has the id or name {node!r}; `keepstep node list` lists them"
        raise ApiError(
            {"title": "Not found", "status": 404, "code": "node_not_found", "detail": detail}
        )
    return f"/nodes/{quote(node, safe='')}"
