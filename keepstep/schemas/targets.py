"""Answers about the targets of notifications."""

from __future__ import annotations

from typing_extensions import TypedDict

from keepstep.schemas.formats import Time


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
