"""Manages the targets of notifications, and sends them what waits in the outbox.

- Operators manage all targets, and other users those for their own jobs. The target named SETTING
  stands for the server's setting ``webhook_url``.
- A target gets at most one message per minute: a webhook by httpx, mail and chat by Apprise. Each
  has a thread of its own, so a dead or slow one delays no other.
- A notification is removed only after its target has accepted it, so a crash can repeat one but not
  lose it.
- A URL is a secret, because most services put their token into it. So we pass on no text of a
  library or a target.
"""

import base64
import html
import json
import logging
import re
import secrets
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import httpx
from standardwebhooks import Webhook

from orchestrator.accounts.model import ALL_PROJECTS, Permission
from orchestrator.accounts.principal import ScopedService
from orchestrator.clock import WallClock
from orchestrator.database.vault import FernetVault
from orchestrator.errors import ForbiddenError, Locked, NotFoundError, RefusedError, Unavailable
from orchestrator.notifications.rules import (
    CLUSTER_EVENTS,
    GIVE_UP_S,
    MAIL,
    MESSAGE_INTERVAL_S,
    SETTING,
    SETTING_EVENTS,
    TEST,
    WEBHOOKS,
    Notification,
    NotificationTarget,
    merge_texts,
    url_problem,
    url_scheme,
)
from orchestrator.notifications.store import SqlOutbox
from orchestrator.status.rules import link_to
from workers.system.background import BoundedExecutor, background_loop, start_thread

_log = logging.getLogger(__name__)

TIMEOUT_S = 10.0
REJECTED_STATUSES = frozenset({400, 413, 422})  # a retry would only hold up other notifications
# Discord refuses more than 2000.
CHAT_CHARACTERS = 1500
SUBJECT_CHARACTERS = 120
# Users choose the names of jobs, and chat services read these characters as mentions and links.
HARMLESS = str.maketrans({"<": "‹", ">": "›", "[": "(", "]": ")", "@": "@\u200b"})
NO_APPRISE = (
    "mail and chat need the package apprise; "
    "run `pip install 'keepstep[notices]'` on the server, and restart it"
)


class DeliveryError(Exception):
    """The text says why, without secrets.

    ``is_final``: the target would never accept this message.
    """

    def __init__(self, text: str, is_final: bool = False) -> None:
        super().__init__(text)
        self.is_final = is_final


def check_url(url: str) -> None:
    """Validate a target's URL.

    Raises DeliveryError if a target must not have this URL, or no notification could ever reach
    it.
    """
    problem = url_problem(url)
    if problem is not None:
        raise DeliveryError(problem)
    if url_scheme(url) not in WEBHOOKS:
        # Apprise validates the URL of a mail or chat service when it parses it.
        _build_apprise(url)
        return
    try:
        host = httpx.URL(url).host
    except httpx.InvalidURL, ValueError:
        host = ""
    if not host:
        raise DeliveryError("has no valid host and port; write it as https://host/path")


def send_message(
    notifications: Sequence[Notification], url: str, secret: str | None = None
) -> None:
    """Send notifications, oldest first, as one message.

    ``secret`` signs it for a webhook. Raises DeliveryError. A target that answers slowly enough
    can block this forever.
    """
    _keep_urls_out_of_logs()
    try:
        if url_scheme(url) in WEBHOOKS:
            _post_to_webhook(notifications, url, secret)
        else:
            _send_with_apprise(merge_texts(notifications), url)
    except DeliveryError:
        raise
    except Exception as error:
        raise DeliveryError(f"the target cannot be reached ({type(error).__name__})") from None


def _keep_urls_out_of_logs() -> None:
    logging.getLogger("httpx").setLevel(logging.WARNING)
    logging.getLogger("urllib3").setLevel(logging.ERROR)
    logging.getLogger("apprise").propagate = False


def _describe_notification(notification: Notification) -> dict[str, Any]:
    at = datetime.fromtimestamp(notification.at, UTC).isoformat(timespec="milliseconds")
    return {
        "id": notification.id,
        "at": at.replace("+00:00", "Z"),
        "event": notification.event,
        "node": notification.node,
        "job_id": notification.job_id,
        "project": notification.project,
    }


def _post_to_webhook(notifications: Sequence[Notification], url: str, secret: str | None) -> None:
    """POST a message as JSON, with the headers of Standard Webhooks. Raises DeliveryError."""
    items = [_describe_notification(notification) for notification in notifications]
    # The webhooks of chat services read <...> as a mention or a link.
    text = html.escape(merge_texts(notifications), quote=False)
    body = json.dumps(items[0] | {"text": text, "items": items})
    # With the time, because ids repeat after a backup is restored.
    newest = notifications[-1]
    message_id = f"msg_{newest.id or 0}_{round(newest.at * 1000)}"
    now = datetime.now(UTC)
    headers = {
        "content-type": "application/json",
        "webhook-id": message_id,
        "webhook-timestamp": str(int(now.timestamp())),
    }
    if secret is not None:
        headers["webhook-signature"] = Webhook(secret).sign(message_id, now, body)
    # Only the status matters, so do not read the body of the answer.
    with httpx.stream("POST", url, content=body, headers=headers, timeout=TIMEOUT_S) as answer:
        if not answer.is_success:
            raise DeliveryError(
                f"the target answered with status {answer.status_code}",
                is_final=answer.status_code in REJECTED_STATUSES,
            )


def _build_apprise(url: str) -> Any:
    """Return an Apprise object with this one service. Raises DeliveryError."""
    try:
        import apprise
    except ImportError:
        raise DeliveryError(NO_APPRISE) from None
    _keep_urls_out_of_logs()
    asset = apprise.AppriseAsset(
        app_id="KeepStep",
        app_desc="KeepStep",
        async_mode=False,
        image_url_mask="",
        image_url_logo="",
        http_redirects=False,
    )
    try:
        # Don't use Apprise's ``add``. It would split the text into several URLs, which we have not
        # checked.
        service = apprise.Apprise.instantiate(url, asset=asset)
    except Exception:
        service = None
    if service is None:
        raise DeliveryError(
            f"is not a valid {url_scheme(url)}:// URL; "
            "compare it with Apprise's documentation for that service"
        )
    if len(service) > 1:  # if one of them failed, each retry would reach the others again
        raise DeliveryError(
            f"names {len(service)} recipients or channels, but a target has one; "
            "add a target for each, or use cc for mail"
        )
    service.socket_connect_timeout = TIMEOUT_S
    service.socket_read_timeout = TIMEOUT_S
    service.discovery = False  # with it, a Matrix server could name any other address
    return apprise.Apprise(service, asset=asset)


def _send_with_apprise(text: str, url: str) -> None:
    """Send a mail or a chat message. Raises DeliveryError."""
    if url_scheme(url) in MAIL:
        title = f"KeepStep: {text.splitlines()[0][:SUBJECT_CHARACTERS]}"
        body = text
    else:
        title = ""
        # Replace the characters that a chat would read as mentions or links.
        body = text.translate(HARMLESS)[:CHAT_CHARACTERS]
    with _build_apprise(url).notify(
        body, title, body_format="text", log_level=logging.DEBUG
    ) as result:
        if not result:
            raise DeliveryError(
                _describe_apprise_failure("\n".join(entry.message for entry in result.logs()))
            )


def _describe_apprise_failure(log: str) -> str:
    """Describe a failure, which Apprise explains only in its log."""
    http_status = re.search(r"error=(\d{3})\b", log)
    if http_status:
        return f"the service answered with status {http_status[1]}"
    smtp_code = re.search(r"\(([45]\d\d), b['\"]", log)
    if smtp_code:
        return (
            f"the mail server answered with code {smtp_code[1]}; "
            "check the login, the sender and the recipients"
        )
    if re.search("SSL|STARTTLS", log):
        return (
            "no encrypted connection was possible; "
            "check the service's certificate, and the port and mode in the URL"
        )
    if "connection error" in log.lower():
        return "the service cannot be reached; check the host and port in the URL"
    return "the service did not accept the notice; check the token and the recipients in the URL"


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
            check_url(url)
        except DeliveryError as error:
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
        except DeliveryError as error:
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
            calls.wait(send_message, notifications, url, secret, limit_s=SEND_S)
        except Locked as error:
            raise DeliveryError(
                f"its secrets cannot be decrypted: {error}; {LOCKED_REMEDY}"
            ) from None
        except TimeoutError:
            raise DeliveryError(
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


POLL_S = 2.0


class NotificationDispatcher:
    """Sends saved notifications to their targets."""

    def __init__(self, outbox: SqlOutbox, targets: TargetService, clock: WallClock) -> None:
        self._outbox = outbox
        self._targets = targets
        self._clock = clock
        self._stopping = threading.Event()
        self._sends: dict[int | None, Future[None]] = {}  # those under way, by target id

    def sending(self) -> AbstractContextManager[None]:
        """Send in threads until the context ends."""
        return background_loop("notifications", self._run, self._stopping.set, wait_s=0.0)

    def once(self) -> list[Future[None]]:
        """Start to send to each target that is due, and return these calls. Raises Unavailable."""
        self._sends = {key: call for key, call in self._sends.items() if not call.done()}
        waiting_ids = self._outbox.waiting().keys() - self._sends.keys()
        started = {
            target.id: start_thread(self._guard, partial(self._send_pending, target))
            for target in self._outbox.targets()
            if target.id in waiting_ids and target.health.is_due(self._clock.now())
        }
        self._sends |= started
        return [*started.values()]

    def _run(self) -> None:
        while not self._stopping.wait(POLL_S):
            self._guard(self.once)

    def _send_pending(self, target: NotificationTarget) -> None:
        notifications = self._outbox.pending(target)
        if not notifications:  # the target has just been removed
            return
        now = self._clock.now()
        try:
            self._targets.send(target, notifications)
        except DeliveryError as error:
            _log.warning("target %s: %s", target.name, error)
            finished = [one for one in notifications if error.is_final or now - one.at > GIVE_UP_S]
            for dropped in finished:
                _log.error("target %s never got this notification: %s", target.name, dropped.text)
            dropped_count = target.health.dropped + len(finished)
            health = replace(target.health, failed_at=now, error=str(error), dropped=dropped_count)
        else:
            finished = notifications
            health = replace(target.health, sent_at=now)
        self._outbox.save_try(replace(target, health=health), finished)

    def _guard(self, work: Callable[[], object]) -> None:
        """Log an error and pause. Else a database that refuses writes would repeat each message."""
        try:
            work()
        except Exception as error:
            is_bug = not isinstance(error, Unavailable)
            _log.warning("notifications wait for a minute: %s", error, exc_info=is_bug)
            self._stopping.wait(MESSAGE_INTERVAL_S)
