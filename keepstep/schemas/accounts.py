"""Answers about users, tokens, projects, the audit log, and the targets of notifications."""

from __future__ import annotations

from typing import Any, Literal, TypedDict

from keepstep.schemas.formats import Time

UserRole = Literal["viewer", "submitter", "operator", "admin"]


class User(TypedDict):
    """A person or a program that may use KeepStep."""

    name: str
    role: UserRole
    projects: list[str]
    """`*` stands for all."""


class Token(TypedDict):
    """A token, without its secret."""

    id: str
    user: str
    name: str
    created_at: Time
    expires_at: Time
    last_used_at: Time | None
    """Exact to a minute. null if it was never used."""


class NewToken(Token):
    """A token that was just created."""

    token: str
    """The secret. KeepStep shows it only this once."""


class ChangedUser(User):
    """A user who was just changed."""

    warning: str
    """What their jobs can do beyond their role, or why these cannot run. Empty if their jobs are
    kept apart.
    """


class NewUser(ChangedUser):
    """A user who was just added."""

    token: str
    """The secret of their first token. KeepStep shows it only this once."""
    token_id: str
    expires_at: Time


class Project(TypedDict):
    """A project, and what its jobs use now."""

    name: str
    quota: dict[str, int]
    """Guaranteed GPUs by type. `any` covers all types without an entry. Empty if the project has no
    quota.
    """
    limit: int | None
    """The most GPUs at a time, including borrowed ones. null if there is no limit."""
    max_cost: float | None
    """The most that its jobs may cost in a month. null if it has no limit, or you are not in the
    project.
    """
    weight: float
    """Its share of idle GPUs, relative to other projects that borrow."""
    paths: list[str]
    """The only folders and buckets that its jobs may name. Empty if there is no such list, or if
    you may not view the project's jobs.
    """
    defaults: dict[str, Any]
    """Fields for its new jobs, by dotted name. Empty if you may not view the project's jobs."""
    secrets: list[str]
    """Names of the secrets that its new jobs get. Empty if you may not view the project's jobs."""
    unix_user: str | None
    """The Unix user that an admin has chosen for its jobs. It overrides `uid`."""
    uid: int | None
    """The user and group id of its jobs, if KeepStep runs as root. null while its jobs need
    none.
    """
    used: dict[str, int]
    """GPUs that its jobs hold, by the entry of `quota` that they count against."""
    borrowed: int
    """How many of these are beyond the quota."""
    running: int
    """Jobs that hold nodes."""
    waiting: int
    """Jobs in the queue."""
    warning: str
    """Empty unless the quotas of all projects promise more than the cluster has, or you have just
    set a secret that is too short to mask.
    """


class AuditEntry(TypedDict):
    """One change, or one attempt at it."""

    id: int
    at: Time
    user: str
    """The verified user. `keepstep` for automatic changes; empty for a failed login."""
    action: str
    """A stable name such as `JobCancel`."""
    target: str
    """The job, node, user, token, project or bundle."""
    project: str
    reason: str
    """Why, in the user's words."""
    detail: str
    """What happened, in KeepStep's words."""
    address: str
    """The network address that the request came from."""
    token_id: str
    """Empty for the server's own token."""
    status: int | None
    """The HTTP status of the answer. null for automatic changes, and if no answer was sent. Then
    the change may have happened.
    """


class Target(TypedDict):
    """A webhook, mailbox or chat that gets notifications. KeepStep never shows its URL."""

    name: str
    project: str
    """`*` stands for all."""
    user: str | None
    """It hears only about this user's jobs. null for the target of a project."""
    service: str
    """The scheme of its URL, such as `https`, `mailtos` or `slack`."""
    events: list[str]
    """The events that it gets. Empty: all."""
    created_at: Time
    waiting: int
    """Notifications that it has not received yet."""
    dropped: int
    """Notifications that it never received, because it refused them or failed for a day."""
    failing: bool
    """Whether the last try failed."""
    last_sent_at: Time | None
    """null if it has not received a notification yet."""
    last_failed_at: Time | None
    """null if it never failed."""
    last_error: str
    """Why it failed then. Empty if it never failed."""


class NewTarget(Target):
    """A target that was just added."""

    secret: str | None
    """Verifies the signatures of a webhook. KeepStep shows it only this once. null for mail and
    chat.
    """


class TargetTest(TypedDict):
    """The result of sending a test notification."""

    sent: bool
    """Whether the target accepted it."""
    error: str
    """Why it did not. Empty if it did."""
