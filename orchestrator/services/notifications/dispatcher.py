"""Sends saved notifications to their targets.

- Only the leading server sends. It removes a notification after the receiver has accepted it, so a
  crash can repeat a notification but not lose it.
- Each target gets its messages in a thread of its own. So a dead or slow one delays no other.

A target is a webhook, mailbox or chat. The "fence" is the number of this server's lease, by which
the database refuses a former leader.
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
        receivers: ReceiverService,
        clock: WallClock,
        fence: Callable[[], int | None],
    ) -> None:
        self._outbox = outbox
        self._receivers = receivers
        self._clock = clock
        self._get_fence = fence
        self._stopping = threading.Event()
        self._running_sends: dict[int | None, Future[None]] = {}  # by target
        self._setting_saved_fence: int | None = None  # each new leader saves its webhook setting

    def once(self) -> list[Future[None]]:
        """Start to send to each target that is due, and return these calls.

        Raises Unavailable, LeaseLost.
        """
        fence = self._get_fence()
        if fence is None:
            return []
        # A new leader first saves its setting ``webhook_url`` as a target, or removes that target.
        if fence != self._setting_saved_fence:
            self._outbox.save_setting_target(self._build_setting_receiver(), fence)
            self._setting_saved_fence = fence
        # Queue each new notification for the targets that want it.
        self._outbox.distribute(fence)
        self._running_sends = {
            target_id: call for target_id, call in self._running_sends.items() if not call.done()
        }
        waiting_ids = self._outbox.waiting().keys() - self._running_sends.keys()
        now = self._clock.now()
        if not waiting_ids:
            return []
        # A target whose last try has failed is due only after a pause.
        due = [
            receiver
            for receiver in self._outbox.receivers()
            if receiver.id in waiting_ids and receiver.health.is_due(now)
        ]
        for receiver in due:
            self._running_sends[receiver.id] = start_thread(self._send_pending, receiver, fence)
        return [self._running_sends[receiver.id] for receiver in due]

    def sending(self) -> AbstractContextManager[None]:
        """Send in threads until the context ends."""
        return background_loop("courier", self._run, self._stopping.set, wait_s=0.0)

    def _build_setting_receiver(self) -> NotificationReceiver | None:
        """Return the target that stands for the server's webhook setting; None if that is unset."""
        url = self._receivers.webhook_url
        if url is None:
            return None
        return NotificationReceiver(
            name=SETTING,
            project=ALL_PROJECTS,
            events=SETTING_EVENTS,
            service=url_scheme(url),
            # Other targets store their URL and signing secret here. For this one, the sending
            # server reads the URL from its own settings.
            sealed=None,
            created_at=self._clock.now(),
        )

    def _run(self) -> None:
        while not self._stopping.wait(POLL_S):
            with self._pause_after_error():
                self.once()

    def _send_pending(self, receiver: NotificationReceiver, fence: int) -> None:
        """Send the notifications that wait for a target, until one fails and must be repeated.

        Related ones go out as one message, a digest. Those that repeat what the target has already
        heard are discarded. A digest that is older than GIVE_UP_S is dropped without another try.
        """
        with self._pause_after_error():
            digests, repeats = plan_digests(
                self._outbox.pending(receiver), receiver.health.heard, self._clock.now()
            )
            self._outbox.discard(receiver, repeats, fence)
            for digest in digests:
                if self._stopping.is_set() or self._get_fence() != fence:
                    return
                notification = digest.notification
                now = self._clock.now()
                age_s = now - max(part.at for part in digest.parts)
                if age_s > GIVE_UP_S:
                    cause = (
                        receiver.health.error
                        if receiver.health.failures
                        else "a notice could not be sent for a day"
                    )
                    result = DeliveryResult(now, cause, is_final=True)
                else:
                    result = self._receivers.send(receiver, notification)
                self._outbox.save_result(receiver, digest, result, fence)
                if result.is_final:
                    _log.error(
                        "target %s: %s; KeepStep dropped this notice: %s",
                        receiver.name,
                        result.error,
                        notification.text,
                    )
                elif result.error:
                    _log.warning(
                        "target %s: %s; KeepStep tries again later", receiver.name, result.error
                    )
                    return

    @contextmanager
    def _pause_after_error(self) -> Iterator[None]:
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
