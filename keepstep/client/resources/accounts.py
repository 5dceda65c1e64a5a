"""The client's methods for users, tokens, projects and the audit log."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, cast

from keepstep.client.resources.base import PAGE, BaseClient, resource_path

if TYPE_CHECKING:
    from keepstep.schemas import (
        AuditEntry,
        ChangedUser,
        NewToken,
        NewUser,
        Project,
        Token,
        User,
    )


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
