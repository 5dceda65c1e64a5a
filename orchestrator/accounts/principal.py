"""Who asks, and what they may do."""

from copy import copy
from dataclasses import dataclass, field
from typing import Self

from orchestrator.accounts.model import (
    FIRST_ADMIN,
    Permission,
    TokenRecord,
    UserRole,
    permitted_projects,
)
from orchestrator.errors import ForbiddenError
from orchestrator.nodes.model.records import KEEPSTEP


@dataclass(frozen=True)
class Principal:
    """A verified user in one request. Equal principals may see the same.

    ``actor``: the name in histories. ``permission``: what the request needs for each job that it
    touches. ``token``: None for the server's own. ``facts``: fields for the request's entry in the
    audit log, which use cases fill in.
    """

    user: str
    actor: str = field(compare=False)
    role: UserRole = UserRole.VIEWER
    projects: frozenset[str] = frozenset()
    permission: Permission = field(default=Permission.VIEW, compare=False)
    token: TokenRecord | None = field(default=None, compare=False)
    facts: dict[str, str] | None = field(default=None, compare=False)

    @property
    def who(self) -> str:
        """The subject of a sentence in a job's history."""
        if self.user == KEEPSTEP:
            return "KeepStep"
        if self.token is None:  # several people may share the server's own token
            return "a user"
        return f"user {self.user}"

    @property
    def token_id(self) -> str | None:
        return None if self.token is None else self.token.id

    @property
    def is_admin(self) -> bool:
        return self.may(Permission.ADMINISTER)

    def list_permitted_projects(self, permission: Permission) -> frozenset[str] | None:
        """Return the projects in which the user has a permission; None: in all."""
        return permitted_projects(self.role, self.projects, permission)

    def may(self, permission: Permission, project: str | None = None) -> bool:
        """Return whether the user has a permission in a project, or (None) in any."""
        projects = self.list_permitted_projects(permission)
        if projects is None:  # in all projects
            return True
        return bool(projects) if project is None else project in projects

    def require(self, project: str | None = None) -> None:
        """Raise ForbiddenError unless the user has the request's permission in a project.

        With None, any project is enough.
        """
        if self.may(self.permission, project):
            return
        if project and self.may(self.permission):  # only in other projects
            raise ForbiddenError(
                f"user {self.user} is not in project {project}; "
                "an admin can change that with `keepstep user set`"
            )
        where = f" in project {project}" if project else ""
        raise ForbiddenError(
            f"user {self.user} has the role {self.role}, and may not "
            f"{self.permission}{where}; ask an admin"
        )

    def audit(self, **facts: str) -> None:
        """Set fields of this request's entry in the audit log, if it gets one."""
        if self.facts is not None:
            self.facts.update(facts)


SERVER = Principal(KEEPSTEP, KEEPSTEP, UserRole.ADMIN)  # for KeepStep's own work, such as retention


def first_admin(actor: str) -> Principal:
    return Principal(FIRST_ADMIN, actor, UserRole.ADMIN)


class ScopedService:
    """A service that acts for a principal, such as the user of a request.

    ``acting_for`` makes shallow copies. So keep changing state inside an object that the copies
    share, and don't rebind an attribute.
    """

    principal = SERVER

    def acting_for(self, principal: Principal) -> Self:
        """Return a copy that acts for ``principal``, as do the services in its attributes."""
        parts = {
            name: part.acting_for(principal)
            for name, part in vars(self).items()
            if isinstance(part, ScopedService)
        }
        bound = copy(self)
        vars(bound).update(parts, principal=principal)  # also works for a frozen dataclass
        return bound
