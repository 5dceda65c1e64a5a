"""Sends saved notices to the operator's webhook, oldest first.

- Only the leading server sends. It removes a notice after the receiver has accepted it, so a crash can repeat a notice but not lose it.
- The URL is a secret: most chat services put their token into it. It never appears in a log.
"""

from __future__ import annotations

import html
import logging
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import asdict
from datetime import UTC, datetime

import httpx

from orchestrator.adapters.db.nodes import SqlOutbox
from orchestrator.core.notices import Notice
from orchestrator.errors import LeaseLost, Unavailable
from orchestrator.ports import Clock
from workers.system.background import looping

_log = logging.getLogger(__name__)
POLL_S, LONGEST_PAUSE_S = 2.0, 60.0
TIMEOUT_S = 10.0
GIVE_UP_S = 86400.0
BATCH = 500
BAD_NOTICE = frozenset({400, 413, 422})  # repeating it would only hold up the others


class Webhook:
    """``url``: None drops all notices. ``fence`` returns this server's fence, or None if it does not lead."""

    def __init__(self, outbox: SqlOutbox, url: str | None, clock: Clock, fence: Callable[[], int | None]) -> None:
        self._outbox, self._url, self._clock, self._fence = outbox, url, clock, fence
        logging.getLogger("httpx").setLevel(logging.WARNING)  # it logs the URL of every request

    def once(self) -> None:
        """Send the notices that wait. Raises Unavailable at the first one that must be repeated, LeaseLost."""
        fence = self._fence()
        if fence is None or not (notices := self._outbox.notices(BATCH)):
            return
        if self._url is None:
            self._outbox.remove(notices, fence)
            return
        for notice in notices:
            if self._clock.now() - notice.at > GIVE_UP_S:
                _log.error("webhook: dropped a notice that could not be sent for a day: %s", notice.text)
            else:
                _send(self._url, notice)
            self._outbox.remove([notice], fence)

    def sending(self) -> AbstractContextManager[None]:
        """Send in a thread until the context ends."""
        stopping = threading.Event()
        return looping("webhook", lambda: self._run(stopping), stopping.set, wait_s=0.0)

    def _run(self, stopping: threading.Event) -> None:
        pause = usual = POLL_S if self._url else LONGEST_PAUSE_S
        while not stopping.wait(pause):
            pause = min(2 * pause, LONGEST_PAUSE_S)
            try:
                self.once()
                pause = usual
            except (Unavailable, LeaseLost) as error:
                _log.warning("webhook: %s; KeepStep tries again in %g s", error, pause)
            except Exception:
                _log.exception("webhook: sending failed; KeepStep tries again in %g s", pause)


def _send(url: str, notice: Notice) -> None:
    at = datetime.fromtimestamp(notice.at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    # Chat services read <...> as a mention or a link, and users choose the names of jobs.
    body = asdict(notice) | {"at": at, "text": html.escape(notice.text, quote=False)}
    try:
        with httpx.stream("POST", url, json=body, timeout=TIMEOUT_S) as answer:
            status = answer.status_code
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise Unavailable(f"the receiver cannot be reached ({type(error).__name__})") from None
    if status in BAD_NOTICE:
        _log.error("webhook: the receiver refused a notice with status %d: %s", status, notice.text)
    elif not httpx.codes.is_success(status):
        raise Unavailable(f"the receiver answered with status {status}")
