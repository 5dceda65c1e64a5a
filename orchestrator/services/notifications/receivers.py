"""What operators do with targets: add, list, change, test and remove them.

A target outlives the expiry of the token that added it, because alarms must not stop by themselves.

A target is a webhook, mailbox or chat that gets notifications. The one named SETTING stands for the
server's setting ``webhook_url``.
"""

from __future__ import annotations

import base64
import secrets
from collections.abc import Sequence
from dataclasses import replace

from orchestrator.adapters import senders
from orchestrator.adapters.db.repositories.notifications import SqlOutbox
from orchestrator.adapters.vault import FernetVault
from orchestrator.core.access.permissions import ALL_PROJECTS
from orchestrator.core.notifications.digests import NotificationDigest
from orchestrator.core.notifications.messages import TEST, Notification
from orchestrator.core.notifications.receivers import (
    CLUSTER_EVENTS,
    SETTING,
    WEBHOOKS,
    DeliveryResult,
    NotificationReceiver,
    url_scheme,
)
from orchestrator.errors import Locked, NotFoundError, RefusedError, Unavailable
from orchestrator.ports import WallClock
from orchestrator.principal import ScopedService
from workers.system.background import BoundedExecutor

SEND_S = 25.0  # for one notification; the client waits 30 s for the result of a test
MAX_CALLS_PER_TARGET = 4  # at a time, including those that hang
LOCKED_REMEDY = (
    "restart the server with its original key (KEEPSTEP_SECRETS_KEY or secrets.key), "
    "or remove the target and add it again"
)


class ReceiverService(ScopedService):
    """Manages and tests the targets of notifications. ``webhook_url``: the setting.

    Every method can raise Unavailable, and those that take a name NotFoundError
    ``target_not_found``.
    """

    def __init__(
        self, outbox: SqlOutbox, vault: FernetVault, clock: WallClock, webhook_url: str | None
    ) -> None:
        self._outbox = outbox
        self._vault = vault
        self._clock = clock
        self.webhook_url = webhook_url
        # By target, so that one that hangs uses up no threads of others.
        self._calls: dict[int | None, BoundedExecutor] = {}

    def all(self) -> list[NotificationReceiver]:
        return self._outbox.receivers()

    def waiting(self) -> dict[int | None, int]:
        """Return by target id how many notifications wait, if any do."""
        return self._outbox.waiting()

    def add(
        self, name: str, project: str, url: str, events: Sequence[str]
    ) -> tuple[NotificationReceiver, str | None]:
        """Add a target.

        Return it, and its signing secret if it is a webhook. Raises RefusedError.
        """
        self.principal.audit(target=name, project=project)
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
        receiver = NotificationReceiver(
            name,
            project,
            events=(),
            service=url_scheme(url),
            sealed=sealed,
            created_at=self._clock.now(),
        )
        receiver = self._with_events(receiver, events)
        self._outbox.add_target(receiver)
        return receiver, secret

    def change(self, name: str, events: Sequence[str]) -> NotificationReceiver:
        """Replace the events of a target. Raises RefusedError."""
        receiver = self._with_events(self._require_changeable(name), events)
        self._outbox.save_events(receiver)
        return receiver

    def remove(self, name: str) -> None:
        """Remove a target. Raises RefusedError."""
        self._calls.pop(self._require_changeable(name).id, None)
        self._outbox.remove_target(name)

    def test(self, name: str) -> DeliveryResult:
        """Send a test notification to a target now, bypassing its queue, and record the result.

        If the target is in a backoff after failed deliveries, a successful test ends that backoff.
        """
        receiver = self._require_target(name)
        project = None if receiver.project == ALL_PROJECTS else receiver.project
        notification = Notification(
            self._clock.now(),
            TEST,
            f"This is a test of the target {name}, sent by {self.principal.actor}.",
            project=project,
        )
        # A failed test must not count as a dropped notification in the target's health.
        result = replace(self.send(receiver, notification), is_final=False)
        # Any server may send a test, so saving it needs no leader's fence.
        self._outbox.save_result(receiver, NotificationDigest(notification), result, fence=None)
        self.principal.audit(detail=result.error or "sent")
        return result

    def send(self, receiver: NotificationReceiver, notification: Notification) -> DeliveryResult:
        """Try once to send a notification, for at most SEND_S."""
        try:
            url, secret = self._read_url_and_secret(receiver)
            # Each target has its own threads, so a target that hangs cannot block the others.
            self._calls.setdefault(receiver.id, BoundedExecutor(MAX_CALLS_PER_TARGET)).wait(
                senders.send_notification, notification, url, secret, limit_s=SEND_S
            )
        except senders.DeliveryError as error:
            return DeliveryResult(self._clock.now(), str(error), error.is_final)
        except TimeoutError:
            return DeliveryResult(
                self._clock.now(), f"the receiver did not finish its answer within {SEND_S:g} s"
            )
        return DeliveryResult(self._clock.now())

    def _read_url_and_secret(self, receiver: NotificationReceiver) -> tuple[str, str | None]:
        """Return a target's URL, and its signing secret if it has one. Raises DeliveryError."""
        if receiver.sealed is None:  # it stands for the server's setting
            if self.webhook_url is None:
                raise senders.DeliveryError(
                    "this server lacks KEEPSTEP_WEBHOOK_URL; set it on every server"
                )
            return self.webhook_url, None
        try:
            values = self._vault.open(receiver.sealed)
        except Locked as error:
            raise senders.DeliveryError(
                f"its secrets cannot be decrypted: {error}; {LOCKED_REMEDY}"
            ) from None
        return values["url"], values.get("secret")

    def _require_target(self, name: str) -> NotificationReceiver:
        receiver = next((receiver for receiver in self.all() if receiver.name == name), None)
        if receiver is None:
            raise NotFoundError(
                "target_not_found", f"target {name!r} does not exist; see `keepstep target list`"
            )
        self.principal.audit(project=receiver.project)
        return receiver

    def _require_changeable(self, name: str) -> NotificationReceiver:
        receiver = self._require_target(name)
        if name == SETTING:
            raise RefusedError(
                "target_is_setting",
                f"{SETTING} is a setting; to end it, remove KEEPSTEP_WEBHOOK_URL and restart the "
                "servers",
            )
        return receiver

    def _with_events(
        self, receiver: NotificationReceiver, events: Sequence[str]
    ) -> NotificationReceiver:
        """Return the target with these events. Raises RefusedError for one that it cannot get."""
        cluster_events = [event for event in events if event in CLUSTER_EVENTS]
        if cluster_events and receiver.project != ALL_PROJECTS:
            raise RefusedError(
                "bad_target",
                f"{cluster_events[0]} is about the whole cluster; "
                "remove it, or use a target for the project *",
                "events",
            )
        unique_events = tuple(dict.fromkeys(map(str, events)))
        self.principal.audit(
            detail=f"service = {receiver.service}, events = {', '.join(unique_events) or 'all'}"
        )
        return replace(receiver, events=unique_events)
