"""Turns a target's waiting notifications into messages, so that one outage sends one message.

PURE. Invariant: a notification is left out only if the target has heard of its episode. All other
notifications are at most merged or delayed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from orchestrator.core.notifications.messages import NoticeEvent, Notification

# After the newest notification of a topic; after its oldest.
GATHER_S = 30.0
MAX_GATHER_S = 300.0
BETWEEN_S = 1800.0  # two messages of one topic
EPISODE_S = 6 * 3600.0  # after this, a repeat is news again
MAX_NAMED = 20
# One cause may raise these for many jobs or nodes, over minutes.
TOPICS: dict[str, str] = {
    NoticeEvent.NODE_LOST: "lost",
    NoticeEvent.LONG_PAUSE: "outage",
    NoticeEvent.SAVING_OVERDUE: "outage",
    NoticeEvent.SLOWDOWN: "slow",
}
# Their order matters, so they merge only with the notification just before.
CORDONS = (NoticeEvent.NODE_CORDONED, NoticeEvent.NODE_DRAINING, NoticeEvent.NODE_UNCORDONED)


@dataclass(frozen=True)
class NotificationDigest:
    """One message that combines waiting notifications.

    ``notification`` speaks for the ``parts``. ``keys``: their topic and episodes.
    """

    notification: Notification
    parts: tuple[Notification, ...] = ()
    keys: tuple[str, ...] = ()


def plan_digests(
    waiting: Sequence[Notification], heard: Mapping[str, float], now: float
) -> tuple[list[NotificationDigest], list[Notification]]:
    """Return what to send now, and the repeats to delete.

    ``heard``: when the target last got each topic and episode.
    """
    episodes = set(keep_recent_episodes(heard, now))
    batches: dict[str | int, list[Notification]] = {}
    repeats = []
    run = 0
    for index, notification in enumerate(waiting):
        if notification.event not in CORDONS or notification.event != waiting[run].event:
            run = index
        if notification.episode in episodes:
            repeats.append(notification)
            continue
        if notification.episode:
            episodes.add(notification.episode)
        batches.setdefault(TOPICS.get(notification.event, run), []).append(notification)
    return [
        _merge(batch)
        for key, batch in batches.items()
        if isinstance(key, int) or _is_due(batch, heard.get(key), now)
    ], repeats


def keep_recent_episodes(heard: Mapping[str, float], now: float) -> dict[str, float]:
    return {key: at for key, at in heard.items() if abs(now - at) < EPISODE_S}


def _is_due(batch: Sequence[Notification], sent_at: float | None, now: float) -> bool:
    """Distances count in both directions, because an earlier leader may have had another clock."""
    is_complete = abs(now - batch[-1].at) >= GATHER_S or abs(now - batch[0].at) >= MAX_GATHER_S
    return is_complete and (sent_at is None or abs(now - sent_at) >= BETWEEN_S)


def _merge(batch: Sequence[Notification]) -> NotificationDigest:
    """The message has the newest id. A retry that has grown must not look like a duplicate."""
    first = batch[0]
    others = [
        *dict.fromkeys(
            (notification.event, notification.node or notification.job_id or "")
            for notification in batch
        )
    ][1:]
    text = first.text
    for event in dict.fromkeys(event for event, _ in others):
        names = [name for each, name in others if each == event]
        text += (
            f"\n{event} also for {len(names)} more: "
            f"{', '.join(names[:MAX_NAMED])}{', ...' * (len(names) > MAX_NAMED)}"
        )
    keys = filter(
        None, (TOPICS.get(first.event), *(notification.episode for notification in batch))
    )
    return NotificationDigest(
        replace(first, id=batch[-1].id, text=text, others=tuple(name for _, name in others)),
        tuple(batch),
        tuple(keys),
    )
