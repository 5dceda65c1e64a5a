"""Sends one message to one URL: to a webhook with httpx, to mail and chat with Apprise.

Invariant: a URL is a secret, because most services put their token into it. So we pass on no text
of a library or a target.
"""

from __future__ import annotations

import html
import json
import logging
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import httpx
from standardwebhooks import Webhook

from orchestrator.notifications.rules.messages import Notification, merge_texts
from orchestrator.notifications.rules.targets import MAIL, WEBHOOKS, url_problem, url_scheme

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
    except (httpx.InvalidURL, ValueError):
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
