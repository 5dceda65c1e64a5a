"""Who may do what, as one table, and projects with their quotas. PURE.

The reference shows the comments of ``UserRole`` and ``Permission`` to users.
"""

from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Any

from orchestrator.costs.model import CostLimit
from orchestrator.nodes.model.node import matches_gpu_type

ALL_PROJECTS = "*"  # a member of this is a member of every project
FIRST_ADMIN = "admin"  # whoever holds the server's own token


class UserRole(StrEnum):
    VIEWER = "viewer"  # reads the jobs of their projects
    SUBMITTER = "submitter"  # runs jobs in their projects
    OPERATOR = "operator"  # also looks after the nodes, and reads and stops all jobs
    ADMIN = "admin"  # may do everything


class Permission(StrEnum):
    VIEW = "read jobs, their logs and files, and the nodes"
    STOP = "cancel, suspend and resume jobs"
    RUN = "submit, retry, change and delete jobs, and run commands in them"
    MONITOR = "read figures about all projects"
    OPERATE = "cordon, drain and check nodes, and manage all targets of notifications"
    ADMINISTER = "manage users and projects, and read the audit log"


class PermissionScope(Enum):
    OWN = auto()  # in the user's projects
    ALL = auto()


_P = Permission
TABLE: dict[UserRole, dict[Permission, PermissionScope]] = {
    UserRole.VIEWER: {_P.VIEW: PermissionScope.OWN},
    UserRole.SUBMITTER: {
        _P.VIEW: PermissionScope.OWN,
        _P.STOP: PermissionScope.OWN,
        _P.RUN: PermissionScope.OWN,
    },
    UserRole.OPERATOR: {
        _P.VIEW: PermissionScope.ALL,
        _P.STOP: PermissionScope.ALL,
        _P.RUN: PermissionScope.OWN,
        _P.OPERATE: PermissionScope.ALL,
    },
    UserRole.ADMIN: dict.fromkeys(Permission, PermissionScope.ALL),
}


def permitted_projects(
    role: UserRole, projects: frozenset[str], permission: Permission
) -> frozenset[str] | None:
    """Return the projects in which a user has a permission; None: in all.

    Whoever reads all projects may also monitor them.
    """
    if permission is Permission.MONITOR:
        views_all = permitted_projects(role, projects, Permission.VIEW) is None
        return None if views_all else frozenset()
    scope = TABLE[role].get(permission)
    if scope is None:
        return frozenset()
    return None if scope is PermissionScope.ALL or ALL_PROJECTS in projects else projects


@dataclass(frozen=True)
class UserRecord:
    name: str
    role: UserRole
    projects: tuple[str, ...]
    created_at: float


@dataclass(frozen=True)
class TokenRecord:
    """A token without its secret. Times are Unix seconds."""

    id: str
    user: str
    name: str
    created_at: float
    expires_at: float
    last_used_at: float | None = None


@dataclass(frozen=True)
class AuditRecord:
    """One change, or one attempt at it. ``user`` is verified, and empty for a failed login.

    ``status``: of the HTTP answer; None for KeepStep's own changes, and if the server stopped
    before it answered.
    """

    at: float
    user: str
    action: str
    target: str = ""
    project: str = ""
    reason: str = ""  # in the user's words
    detail: str = ""  # in KeepStep's
    address: str = ""
    token: str = ""  # its id
    status: int | None = None
    id: int | None = None  # assigned by the store, increasing


DEFAULT_PROJECT = "default"  # always exists
ANY_TYPE = "any"  # the quota for all GPU types that have none of their own


@dataclass(frozen=True)
class Project:
    """A project's quota, limits and access settings.

    ``quota``: guaranteed GPUs by type; empty: it has none. ``limit``: most GPUs at a time,
    including borrowed ones.

    ``weight``: its share of idle GPUs among the borrowers. ``paths``: the only folders and buckets
    that its jobs may name; empty: all that are no other project's. ``unix_user``: the account that
    its jobs run as; None: they use ``uid``.

    ``defaults``: fields for its new jobs, by dotted name. ``sealed_secrets``: each encrypted by
    itself, so that one can change without the key of the others.
    """

    name: str
    quota: dict[str, int] = field(default_factory=dict)
    limit: int | None = None
    weight: float = 1.0
    paths: tuple[str, ...] = ()
    unix_user: str | None = None
    cost_limit: CostLimit | None = None  # per month
    uid: int | None = None  # None until someone other than an admin may run code in it
    defaults: dict[str, Any] = field(default_factory=dict)
    sealed_secrets: dict[str, str] = field(default_factory=dict)

    def quota_name(self, gpu_type: str) -> str:
        """Return the key of ``quota`` that GPUs of this type count against.

        That is the longest name that matches, or else ``ANY_TYPE``.
        """
        matching = [
            name for name in self.quota if name != ANY_TYPE and matches_gpu_type(name, gpu_type)
        ]
        return max(matching, key=len, default=ANY_TYPE)

    def quota_in_words(self) -> str:
        """Return "16 GPUs", or "8 H100 GPUs and 4 other GPUs"."""
        quotas = sorted(
            (f"{name} ", count) for name, count in self.quota.items() if name != ANY_TYPE
        )
        if ANY_TYPE in self.quota:
            quotas.append(("other " if quotas else "", self.quota[ANY_TYPE]))
        parts = [f"{count} {kind}GPU{'' if count == 1 else 's'}" for kind, count in quotas]
        return " and ".join(parts) or "none"
