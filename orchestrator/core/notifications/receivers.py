"""Targets of notifications: which URLs are allowed, who gets what, and when to send again.

PURE.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from urllib.parse import unquote

from orchestrator.core.access.permissions import ALL_PROJECTS
from orchestrator.core.notifications.digests import keep_recent_episodes
from orchestrator.core.notifications.messages import NoticeEvent, Notification

FIRST_RETRY_S = 4.0
LONGEST_RETRY_S = 300.0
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

CLUSTER_EVENTS = (NoticeEvent.BREAKER_TRIPPED, NoticeEvent.BREAKER_RESET, NoticeEvent.NO_NODE_LEFT)
SETTING = "webhook_url"  # the name of the target that stands for this setting
SETTING_EVENTS = (
    NoticeEvent.JOB_FAILED,
    NoticeEvent.NEEDS_ACTION,
    NoticeEvent.NODE_CORDONED,
    NoticeEvent.NODE_DRAINING,
    NoticeEvent.NODE_UNCORDONED,
    NoticeEvent.NODE_LOST,
    NoticeEvent.RESUME_DIFFERS,
    NoticeEvent.LONG_PAUSE,
    NoticeEvent.SAVING_OVERDUE,
    NoticeEvent.DIVERGED,
    NoticeEvent.REPLICAS_DIFFER,
    NoticeEvent.SLOWDOWN,
    *CLUSTER_EVENTS,
)


@dataclass(frozen=True)
class DeliveryHealth:
    """How sending to a target went. Times are Unix seconds."""

    sent_at: float | None = None
    failed_at: float | None = None
    error: str = ""  # of the last failure; it stays after a success
    failures: int = 0  # in a row
    dropped: int = 0  # notifications that the target never got
    # When it last got each recent topic and episode; see ``digests``.
    heard: dict[str, float] = field(default_factory=dict)

    @property
    def retry_at(self) -> float | None:
        """When to try again after a failure, with a pause that doubles; None if none is pending."""
        if not self.failures or self.failed_at is None:
            return None
        doublings = min(self.failures - 1, 20)  # a huge exponent would overflow
        return self.failed_at + min(LONGEST_RETRY_S, FIRST_RETRY_S * 2.0**doublings)

    def is_due(self, now: float) -> bool:
        """Return whether to send now.

        A failure in the future means that the last leader had another clock.
        """
        if self.retry_at is None:
            return True
        is_pausing = (self.failed_at or 0.0) <= now < self.retry_at
        return not is_pausing


@dataclass(frozen=True)
class DeliveryResult:
    """One try to send.

    ``error``: empty if it worked. ``is_final``: the notification is dropped instead of sent again.
    """

    at: float
    error: str = ""
    is_final: bool = False

    def added_to(self, health: DeliveryHealth, keys: tuple[str, ...] = ()) -> DeliveryHealth:
        """Return the target's health after this try.

        ``keys`` name what the message was about: its topic, and its episodes (series of
        notifications that repeat each other). ``heard`` keeps when the target last got each key, so
        that repeats can be left out.
        """
        if not self.error:
            return replace(
                health,
                sent_at=self.at,
                failures=0,
                heard=keep_recent_episodes(health.heard, self.at) | dict.fromkeys(keys, self.at),
            )
        health = replace(health, failed_at=self.at, error=self.error)
        if self.is_final:  # the next notification starts without a pause
            return replace(health, failures=0, dropped=health.dropped + 1)
        return replace(health, failures=health.failures + 1)


@dataclass(frozen=True)
class NotificationReceiver:
    """A target of notifications. ``events``: empty for all.

    ``service``: the scheme of its URL. ``sealed``: its URL and signing secret; None for the
    setting.
    """

    name: str
    project: str
    events: tuple[str, ...]
    service: str
    sealed: str | None
    created_at: float
    health: DeliveryHealth = field(default_factory=DeliveryHealth)
    id: int | None = None  # assigned by the store, never used twice

    def wants(self, notification: Notification) -> bool:
        """Return whether a notification concerns this target's project and its chosen events."""
        concerns = self.project in (ALL_PROJECTS, notification.project, *notification.affected)
        return concerns and (not self.events or notification.event in self.events)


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
