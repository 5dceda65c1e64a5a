"""Sends saved notifications to their targets.

- Only the leading server sends. It removes a notification after the receiver has accepted it, so a
  crash can repeat a notification but not lose it.
- Each target gets its messages in a thread of its own. So a dead or slow one delays no other.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager

from orchestrator.adapters.db.repositories.notifications import SqlOutbox
from orchestrator.core.access.permissions import ALL_PROJECTS
from orchestrator.core.notifications.digests import plan_digests
from orchestrator.core.notifications.receivers import (
    GIVE_UP_S,
    SETTING,
    SETTING_EVENTS,
    DeliveryResult,
    NotificationReceiver,
    url_scheme,
)
from orchestrator.errors import LeaseLost, Unavailable
from orchestrator.ports import WallClock
from orchestrator.services.notifications.receivers import ReceiverService
from workers.system.background import background_loop, start_thread

_log = logging.getLogger(__name__)
POLL_S = 2.0
AFTER_ERROR_S = 20.0


class NotificationDispatcher:
    """Sends saved notifications to their targets.

    ``fence`` returns this server's fence, or None if it does not lead.
    """

    def __init__(
        self,
        outbox: SqlOutbox,
        targets: ReceiverService,
        clock: WallClock,
        fence: Callable[[], int | None],
    ) -> None:
        self._outbox = outbox
        self._targets = targets
        self._clock = clock
        self._fence = fence
        self._stopping = threading.Event()
        self._busy: dict[int | None, Future[None]] = {}  # by target
        self._setting_saved_with: int | None = None  # a fence

    def once(self) -> list[Future[None]]:
        """Start to send to each target that is due, and return these calls.

        Raises Unavailable, LeaseLost.
        """
        fence = self._fence()
        if fence is None:
            return []
        if fence != self._setting_saved_with:
            self._outbox.save_setting(self._setting(), fence)
            self._setting_saved_with = fence
        self._outbox.distribute(fence)
        self._busy = {key: call for key, call in self._busy.items() if not call.done()}
        idle = self._outbox.waiting().keys() - self._busy.keys()
        now = self._clock.now()
        due = (
            [
                target
                for target in self._outbox.targets()
                if target.id in idle and target.health.is_due(now)
            ]
            if idle
            else []
        )
        for target in due:
            self._busy[target.id] = start_thread(self._serve, target, fence)
        return [self._busy[target.id] for target in due]

    def sending(self) -> AbstractContextManager[None]:
        """Send in threads until the context ends."""
        return background_loop("courier", self._run, self._stopping.set, wait_s=0.0)

    def _setting(self) -> NotificationReceiver | None:
        url = self._targets.webhook_url
        return (
            None
            if url is None
            else NotificationReceiver(
                SETTING, ALL_PROJECTS, SETTING_EVENTS, url_scheme(url), None, self._clock.now()
            )
        )

    def _run(self) -> None:
        while not self._stopping.wait(POLL_S):
            with self._surviving():
                self.once()

    def _serve(self, target: NotificationReceiver, fence: int) -> None:
        """Send the target's notifications until one must be repeated."""
        with self._surviving():
            digests, repeats = plan_digests(
                self._outbox.pending(target), target.health.heard, self._clock.now()
            )
            self._outbox.discard(target, repeats, fence)
            for digest in digests:
                if self._stopping.is_set() or self._fence() != fence:
                    return
                notification = digest.notification
                now = self._clock.now()
                if now - max(part.at for part in digest.parts) > GIVE_UP_S:
                    cause = (
                        target.health.error
                        if target.health.failures
                        else "a notice could not be sent for a day"
                    )
                    result = DeliveryResult(now, cause, is_final=True)
                else:
                    result = self._targets.send(target, notification)
                self._outbox.save_result(target, digest, result, fence)
                if result.is_final:
                    _log.error(
                        "target %s: %s; KeepStep dropped this notice: %s",
                        target.name,
                        result.error,
                        notification.text,
                    )
                elif result.error:
                    _log.warning(
                        "target %s: %s; KeepStep tries again later", target.name, result.error
                    )
                    return

    @contextmanager
    def _surviving(self) -> Iterator[None]:
        """Log an error and pause.

        Without the pause, a database that refuses writes would make us repeat a notification every
        POLL_S.
        """
        try:
            yield
        except (Unavailable, LeaseLost) as error:
            _log.warning("notices: %s; KeepStep tries again in %g s", error, AFTER_ERROR_S)
            self._stopping.wait(AFTER_ERROR_S)
        except Exception:
            _log.exception("notices: sending failed; KeepStep tries again in %g s", AFTER_ERROR_S)
            self._stopping.wait(AFTER_ERROR_S)
