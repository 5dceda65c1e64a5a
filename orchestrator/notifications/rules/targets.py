"""Targets of notifications: which URLs are allowed, who gets what, and when to send again.

PURE.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from urllib.parse import unquote

from orchestrator.accounts.model.permissions import ALL_PROJECTS
from orchestrator.notifications.rules.messages import NoticeEvent, Notification

MESSAGE_INTERVAL_S = 60.0  # between two tries to send to one target
GIVE_UP_S = 86400.0
MAX_TARGETS = 200
MAX_URL = 2000  # characters

WEBHOOKS = ("https", "http")
MAIL = ("mailtos", "mailto")
# We list what is allowed, because Apprise also has schemes that act on the server's machine: dbus,
# syslog, macosx and more.
CHATS = (
    "slack",
    "discord",
    "workflows",
    "gchat",
    "mmosts",
    "mmost",
    "rockets",
    "rocket",
    "zulip",
    "matrixs",
    "matrix",
    "tgram",
    "ntfys",
    "ntfy",
)
# The same for its options: template, attach, pgppub and others read a local file, and could send
# the server's token away.
OPTIONS = (
    "to",
    "cc",
    "bcc",
    "from",
    "name",
    "reply",
    "smtp",
    "user",
    "pass",
    "mode",
    "verify",
    "token",
    "channel",
    "team",
    "botname",
    "thread",
    "topic",
    "priority",
    "image",
    "api-version",
    "pa",
    "route",
)

CLUSTER_EVENTS = (NoticeEvent.BREAKER_TRIPPED,)
SETTING = "webhook_url"  # the name of the target that stands for this setting
_NOT_FOR_SETTING = (
    NoticeEvent.JOB_SUCCEEDED,
    NoticeEvent.COST_WARNING,
    NoticeEvent.COST_LIMIT_REACHED,
)
SETTING_EVENTS = tuple(event for event in NoticeEvent if event not in _NOT_FOR_SETTING)


@dataclass(frozen=True)
class DeliveryHealth:
    """How sending to a target went. Times are Unix seconds."""

    sent_at: float | None = None
    failed_at: float | None = None
    error: str = ""  # of the last failure; it stays after a success
    dropped: int = 0  # notifications that the target never got

    @property
    def is_failing(self) -> bool:
        return (self.failed_at or 0.0) > (self.sent_at or 0.0)

    def is_due(self, now: float) -> bool:
        """Return whether the last try is long enough ago. The clock may have been set back."""
        tried_at = max(self.sent_at or 0.0, self.failed_at or 0.0)
        return abs(now - tried_at) >= MESSAGE_INTERVAL_S


@dataclass(frozen=True)
class NotificationTarget:
    """A webhook, mailbox or chat that gets notifications."""

    name: str
    project: str
    events: tuple[str, ...]  # empty for all
    service: str  # the scheme of its URL
    sealed: str | None  # its URL and signing secret; None for the setting
    created_at: float
    user: str | None = None  # it hears only about this user's jobs
    health: DeliveryHealth = DeliveryHealth()
    id: int | None = None  # assigned by the store, never used twice

    def wants(self, notification: Notification, node_projects: Collection[str]) -> bool:
        """Return whether it gets a notification. ``node_projects``: they have used its node."""
        return (
            self.project in (ALL_PROJECTS, notification.project, *node_projects)
            and self.user in (None, notification.user)
            and (not self.events or notification.event in self.events)
        )


def url_scheme(url: str) -> str:
    return url.partition("://")[0].lower()


def url_problem(url: str) -> str | None:
    """Return why a target may not have this URL; None if it may. The text never quotes the URL."""
    if len(url) > MAX_URL or not re.fullmatch(r"[!-~]+", url):
        return f"must have 1 to {MAX_URL} ASCII characters and no spaces; write a space as %20"
    if "://" not in url or url_scheme(url) not in (*WEBHOOKS, *MAIL, *CHATS):
        return (
            "must start with one of "
            f"{', '.join(f'{name}://' for name in (*WEBHOOKS, *MAIL, *CHATS))}"
        )
    if url_scheme(url) in WEBHOOKS:
        return None
    # Mail and chats go through Apprise, where some options read local files.
    _, *options = re.split("[?&;]", url)
    for number, option in enumerate(options, start=1):
        name, _, _ = option.partition("=")
        if option and unquote(name).lower() not in OPTIONS:
            return (
                f"option {number} is not allowed; remove it, or write ? & ; "
                f"in a password as %3F %26 %3B. Allowed: {', '.join(OPTIONS)}"
            )
    return None
