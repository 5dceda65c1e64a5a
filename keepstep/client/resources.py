"""The connection of ``Client``, and its methods for nodes, accounts and notification targets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote

from typing_extensions import Self

from keepstep.client.discovery import ServerAddress, find_server
from keepstep.client.errors import HOW_TO_START, ApiError, BadInput
from keepstep.client.run_servers import TRY_AGAIN, EndedRunServer, find_live_server, find_named_run
from keepstep.client.transport import HttpTransport

if TYPE_CHECKING:
    from keepstep.schemas import (
        AuditEntry,
        ChangedUser,
        Cluster,
        Invitation,
        NewTarget,
        NewToken,
        NewUser,
        Node,
        Project,
        Status,
        Target,
        TargetTest,
        Token,
        User,
    )


PAGE = 200  # items of a list that are asked for at once


class BaseClient:
    """Finds the server, and connects at the first call.

    ``reason`` goes into the audit log with each change that you make.
    """

    def __init__(
        self,
        address: str | None = None,
        token: str | None = None,
        *,
        state_dir: Path | str | None = None,
        reason: str = "",
    ) -> None:
        self._lookup_arguments = state_dir, address, token
        self._reason = reason
        self._connected_to: ServerAddress | None = None
        self._transport: HttpTransport | None = None
        self._run = find_named_run(state_dir, address)
        self._ended_run: EndedRunServer | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. Another call opens a new one."""
        self._ended_run = None  # this ends its process
        self._disconnect()

    def _disconnect(self) -> None:
        if self._transport is not None:
            self._transport.close()
            self._transport = None

    @property
    def address(self) -> str:
        """URL of the server."""
        return self._server.address

    @property
    def _server(self) -> HttpTransport:
        """The connection to the server.

        Each call looks the server up again, because after a restart it may listen at another port.
        """
        server = self._find_server()
        if self._transport is None or server != self._connected_to:
            self._disconnect()
            self._transport = HttpTransport(
                *server, self._reason, TRY_AGAIN if self._run else HOW_TO_START
            )
            self._connected_to = server
        return self._transport

    def _find_server(self) -> ServerAddress:
        if self._run is None:
            return find_server(*self._lookup_arguments)
        if server := find_live_server(self._run):
            self._ended_run = None
            return server
        if self._ended_run is None or self._ended_run.launches != self._run.list_launches():
            self._ended_run = EndedRunServer(self._run)
        return self._ended_run.address

    @property
    def is_read_only(self) -> bool:
        """Whether the last call went to a run of `keepstep launch` that is not running."""
        return self._ended_run is not None


def resource_path(kind: str, name: str) -> str:
    """Return the path of a named object.

    Raises BadInput for a name that would lead to another route.
    """
    if name in ("", ".", "..") or "/" in name:
        raise BadInput(
            f"{name!r} is not a valid name; use lowercase letters, digits and . _ -", field="name"
        )
    return f"/{kind}/{quote(name, safe='')}"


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


class AccountClient(BaseClient):
    """Manages users, tokens and projects.

    Only an admin may manage users and projects, and read the audit log.
    """

    def me(self) -> User:
        """Return the user of this client's token."""
        return cast("User", self._server.get("/me"))

    def users(self) -> Sequence[User]:
        return [*self._server.iter_items("/users", limit=PAGE)]

    def add_user(
        self, name: str, role: str, projects: Sequence[str] = (), days: float = 365
    ) -> NewUser:
        """Add a user. The answer has their first token, which expires after ``days``."""
        return cast(
            "NewUser",
            self._server.post(
                "/users", {"name": name, "role": role, "projects": [*projects], "days": days}
            ),
        )

    def change_user(
        self, name: str, role: str | None = None, projects: Sequence[str] = ()
    ) -> ChangedUser:
        """Change a user's role, or replace their projects."""
        return cast(
            "ChangedUser",
            self._server.post(
                resource_path("users", name), {"role": role, "projects": [*projects]}
            ),
        )

    def remove_user(self, name: str) -> None:
        self._server.delete(resource_path("users", name))

    def tokens(self) -> Sequence[Token]:
        """Return your tokens, or those of all users if you are an admin."""
        return [*self._server.iter_items("/tokens", limit=PAGE)]

    def add_token(self, name: str, user: str | None = None, days: float = 365) -> NewToken:
        return cast(
            "NewToken", self._server.post("/tokens", {"name": name, "user": user, "days": days})
        )

    def revoke_token(self, token_id: str) -> None:
        self._server.delete(resource_path("tokens", token_id))

    def projects(self) -> Sequence[Project]:
        """Return all projects with their quota, use and queue."""
        return [*self._server.iter_items("/projects", limit=PAGE)]

    def set_project(self, name: str, **changes: Any) -> Project:
        """Create a project, or change its ``quota``, ``limit``, ``weight``, ``paths``,
        ``unix_user``, ``max_cost``, ``defaults`` or ``secrets``.

        The last two change only the entries that they name, and None removes one.
        """
        return cast(
            "Project", self._server.post(resource_path("projects", name), changes, idempotent=True)
        )

    def remove_project(self, name: str) -> None:
        self._server.delete(resource_path("projects", name))

    def audit(self, since: str | None = None, **filters: str | None) -> Iterator[AuditEntry]:
        """Yield the audit log, newest first.

        ``filters``: user, action, target, project. ``since``: a date or a full hour in UTC.
        """
        return self._server.iter_items("/audit", limit=PAGE, **{"from": since}, **filters)


class TargetClient(BaseClient):
    """Manages the targets of notifications.

    Operators and admins manage all targets, and other users those for their own jobs.
    """

    def targets(self) -> Sequence[Target]:
        """Return all targets, with when each last failed and why."""
        return [*self._server.iter_items("/targets", limit=PAGE)]

    def add_target(
        self, name: str, project: str | None, url: str, events: Sequence[str] = ()
    ) -> NewTarget:
        """Send the notifications of a project, of all ("*") or of your jobs (None) to ``url``.

        No ``events``: all. The answer has a webhook's signing secret.
        """
        return cast(
            "NewTarget",
            self._server.post(
                "/targets", {"name": name, "project": project, "url": url, "events": [*events]}
            ),
        )

    def test_target(self, name: str) -> TargetTest:
        """Send a test notification, and return whether the target accepted it."""
        return cast("TargetTest", self._server.post(f"{resource_path('targets', name)}/test"))

    def remove_target(self, name: str) -> None:
        self._server.delete(resource_path("targets", name))
