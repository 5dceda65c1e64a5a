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
from orchestrator.notifications.rules.targets import (
    GIVE_UP_S,
    MESSAGE_INTERVAL_S,
    NotificationTarget,
)
from orchestrator.notifications.service.senders import DeliveryError
from orchestrator.notifications.service.targets import TargetService
from orchestrator.notifications.store import SqlOutbox
from workers.system.background import background_loop, start_thread

_log = logging.getLogger(__name__)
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
