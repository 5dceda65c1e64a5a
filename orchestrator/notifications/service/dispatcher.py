"""Sends what waits in the outbox: at most one message per target and minute.

A notification is removed only after its target has accepted it, so a crash can repeat one but not
lose it. Each target has a thread of its own, so a dead or slow one delays no other.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial

from orchestrator.clock import WallClock
from orchestrator.errors import Unavailable
from orchestrator.notifications.rules.receivers import (
    GIVE_UP_S,
    MESSAGE_INTERVAL_S,
    NotificationReceiver,
)
from orchestrator.notifications.service.receivers import ReceiverService
from orchestrator.notifications.service.senders import DeliveryError
from orchestrator.notifications.store import SqlOutbox
from workers.system.background import background_loop, start_thread

_log = logging.getLogger(__name__)
POLL_S = 2.0


class NotificationDispatcher:
    """Sends saved notifications to their targets."""

    def __init__(self, outbox: SqlOutbox, receivers: ReceiverService, clock: WallClock) -> None:
        self._outbox = outbox
        self._receivers = receivers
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
            receiver.id: start_thread(self._guard, partial(self._send_pending, receiver))
            for receiver in self._outbox.receivers()
            if receiver.id in waiting_ids and receiver.health.is_due(self._clock.now())
        }
        self._sends |= started
        return [*started.values()]

    def _run(self) -> None:
        while not self._stopping.wait(POLL_S):
            self._guard(self.once)

    def _send_pending(self, receiver: NotificationReceiver) -> None:
        notifications = self._outbox.pending(receiver)
        if not notifications:  # the target has just been removed
            return
        now = self._clock.now()
        try:
            self._receivers.send(receiver, notifications)
        except DeliveryError as error:
            _log.warning("target %s: %s", receiver.name, error)
            finished = [one for one in notifications if error.is_final or now - one.at > GIVE_UP_S]
            for dropped in finished:
                _log.error("target %s never got this notification: %s", receiver.name, dropped.text)
            dropped_count = receiver.health.dropped + len(finished)
            health = replace(
                receiver.health, failed_at=now, error=str(error), dropped=dropped_count
            )
        else:
            finished = notifications
            health = replace(receiver.health, sent_at=now)
        self._outbox.save_try(replace(receiver, health=health), finished)

    def _guard(self, work: Callable[[], object]) -> None:
        """Log an error and pause. Else a database that refuses writes would repeat each message."""
        try:
            work()
        except Exception as error:
            is_bug = not isinstance(error, Unavailable)
            _log.warning("notifications wait for a minute: %s", error, exc_info=is_bug)
            self._stopping.wait(MESSAGE_INTERVAL_S)
