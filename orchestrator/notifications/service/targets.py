"""Adds, lists, tests and removes the targets of notifications.

Operators manage all targets, and other users those for their own jobs. The target named SETTING
stands for the server's setting ``webhook_url``.
"""

from __future__ import annotations

import base64
import secrets
from collections.abc import Sequence
from dataclasses import replace

from orchestrator.accounts.model.permissions import ALL_PROJECTS, Permission
from orchestrator.accounts.principal import ScopedService
from orchestrator.clock import WallClock
from orchestrator.database.vault import FernetVault
from orchestrator.errors import ForbiddenError, Locked, NotFoundError, RefusedError, Unavailable
from orchestrator.notifications.rules.messages import TEST, Notification
from orchestrator.notifications.rules.targets import (
    CLUSTER_EVENTS,
    SETTING,
    SETTING_EVENTS,
    WEBHOOKS,
    NotificationTarget,
    url_scheme,
)
from orchestrator.notifications.service import senders
from orchestrator.notifications.store import SqlOutbox
from orchestrator.status.rules.report import link_to
from workers.system.background import BoundedExecutor

SEND_S = 25.0  # for one message; the client waits 30 s for the result of a test
MAX_CALLS_PER_TARGET = 4  # at a time, including those that hang
LOCKED_REMEDY = (
    "restart the server with its original key (KEEPSTEP_SECRETS_KEY or secrets.key), "
    "or remove the target and add it again"
)


class TargetService(ScopedService):
    """Manages and tests the targets of notifications.

    ``webhook_url``: the setting. ``public_url``: how links begin.

    Every method can raise Unavailable, and those that take a name NotFoundError
    ``target_not_found``.
    """

    def __init__(
        self,
        outbox: SqlOutbox,
        vault: FernetVault,
        clock: WallClock,
        webhook_url: str | None,
        public_url: str = "",
    ) -> None:
        self._outbox = outbox
        self._vault = vault
        self._clock = clock
        self._webhook_url = webhook_url
        self._public_url = public_url.rstrip("/")
        # By target, so that one that hangs uses up no threads of others.
        self._calls: dict[int | None, BoundedExecutor] = {}

    def save_setting(self) -> None:
        """Save the target that stands for ``webhook_url``, or remove it if that is unset."""
        target = None
        if self._webhook_url is not None:
            service = url_scheme(self._webhook_url)
            now = self._clock.now()
            target = NotificationTarget(
                SETTING, ALL_PROJECTS, SETTING_EVENTS, service, sealed=None, created_at=now
            )
        self._outbox.save_setting_target(target)

    def all(self) -> list[NotificationTarget]:
        """Return the targets that the principal may manage, by name."""
        return [
            target
            for target in self._outbox.targets()
            if self.principal.may(Permission.OPERATE) or target.user == self.principal.user
        ]

    def waiting(self) -> dict[int | None, int]:
        """Return by target id how many notifications wait, if any do."""
        return self._outbox.waiting()

    def add(
        self, name: str, project: str | None, url: str, events: Sequence[str]
    ) -> tuple[NotificationTarget, str | None]:
        """Add a target for a project, or without one for the principal's own jobs.

        Return it, and its signing secret if it is a webhook. Raises RefusedError, ForbiddenError.
        """
        self.principal.audit(target=name, project=project or "")
        if project is not None and not self.principal.may(Permission.OPERATE):
            raise ForbiddenError(
                "only operators may add a target for a project; "
                "leave out `project` to hear about your own jobs"
            )
        cluster_events = [event for event in events if event in CLUSTER_EVENTS]
        if cluster_events and project != ALL_PROJECTS:
            raise RefusedError(
                "bad_target",
                f"{cluster_events[0]} is about the whole cluster; "
                "remove it, or use a target for the project *",
                "events",
            )
        if name == SETTING:
            raise RefusedError(
                "bad_target",
                f"{SETTING} stands for the server's setting; choose another name",
                "name",
            )
        try:
            senders.check_url(url)
        except senders.DeliveryError as error:
            raise RefusedError("bad_target", str(error), "url") from None
        secret = (
            f"whsec_{base64.b64encode(secrets.token_bytes(32)).decode()}"
            if url_scheme(url) in WEBHOOKS
            else None
        )
        # The URL is encrypted too, because most services put their token into it.
        values = {"url": url, "secret": secret} if secret else {"url": url}
        try:
            sealed = self._vault.seal(values)
        except Locked as error:
            raise Unavailable(f"the URL cannot be encrypted: {error}") from error
        target = NotificationTarget(
            name,
            project or ALL_PROJECTS,
            events=tuple(dict.fromkeys(map(str, events))),
            service=url_scheme(url),
            sealed=sealed,
            created_at=self._clock.now(),
            user=None if project else self.principal.user,
        )
        self.principal.audit(
            detail=f"service = {target.service}, events = {', '.join(target.events) or 'all'}"
        )
        self._outbox.add_target(target)
        return target, secret

    def remove(self, name: str) -> None:
        """Remove a target. Raises RefusedError."""
        target = self._require_target(name)
        if name == SETTING:
            raise RefusedError(
                "target_is_setting",
                f"{SETTING} is a setting; to end it, remove KEEPSTEP_WEBHOOK_URL and restart the "
                "server",
            )
        self._calls.pop(target.id, None)
        self._outbox.remove_target(name)

    def test(self, name: str) -> str:
        """Send a test notification now. Return why that failed, or an empty text."""
        text = f"This is a test of the target {name}, sent by {self.principal.actor}."
        problem = ""
        try:
            self.send(self._require_target(name), [Notification(self._clock.now(), TEST, text)])
        except senders.DeliveryError as error:
            problem = str(error)
        self.principal.audit(detail=problem or "sent")
        return problem

    def send(self, target: NotificationTarget, notifications: Sequence[Notification]) -> None:
        """Try once to send notifications as one message, within SEND_S. Raises DeliveryError."""
        calls = self._calls.setdefault(target.id, BoundedExecutor(MAX_CALLS_PER_TARGET))
        notifications = [
            replace(one, text=f"{one.text} {self._public_url}{link_to(one.node, one.job_id)}")
            for one in notifications
        ]
        try:
            # Only the setting's target has nothing sealed.
            values = self._vault.open(target.sealed) if target.sealed else {}
            url = values.get("url", self._webhook_url)
            secret = values.get("secret")
            calls.wait(senders.send_message, notifications, url, secret, limit_s=SEND_S)
        except Locked as error:
            raise senders.DeliveryError(
                f"its secrets cannot be decrypted: {error}; {LOCKED_REMEDY}"
            ) from None
        except TimeoutError:
            raise senders.DeliveryError(
                f"the target did not finish its answer within {SEND_S:g} s"
            ) from None

    def _require_target(self, name: str) -> NotificationTarget:
        target = next((target for target in self.all() if target.name == name), None)
        if target is None:
            raise NotFoundError(
                "target_not_found",
                f"target {name!r} does not exist; see `keepstep project target list`",
            )
        self.principal.audit(project=target.project)
        return target
