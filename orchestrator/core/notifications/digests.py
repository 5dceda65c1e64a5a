"""Turns a target's waiting notifications into messages, so that one outage sends one message.

PURE. Invariant: a notification is left out only if the target has heard of its episode. All other
notifications are at most merged or delayed. Notifications of one episode repeat each other. A topic
groups the events that one cause may raise for many jobs or nodes.

A target is a webhook, mailbox or chat. A batch is the notifications that become one message.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from orchestrator.core.notifications.messages import NoticeEvent, Notification

GATHER_S = 30.0  # a topic waits this long after its newest notification, in case more follow
MAX_GATHER_S = 300.0  # but no longer than this after its oldest
BETWEEN_S = 1800.0  # at least this long between two messages of one topic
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

    Notifications of one topic form one batch, which waits in case more follow. Any other is sent at
    once by itself, except that equal cordon events in a row are merged. ``heard``: when the target
    last got each topic and episode.
    """
    known_episodes = set(keep_recent_episodes(heard, now))
    # The key of a batch is its topic. Without one, it is the index at which the batch begins.
    batches: dict[str | int, list[Notification]] = {}
    repeats = []
    batch_start = 0
    for index, notification in enumerate(waiting):
        event = notification.event
        continues_cordons = event in CORDONS and event == waiting[batch_start].event
        if not continues_cordons:
            batch_start = index
        if notification.episode in known_episodes:
            repeats.append(notification)
            continue
        if notification.episode:
            known_episodes.add(notification.episode)
        batches.setdefault(TOPICS.get(event, batch_start), []).append(notification)
    digests = [
        _merge(batch)
        for key, batch in batches.items()
        if isinstance(key, int) or _is_due(batch, heard.get(key), now)  # only topics wait
    ]
    return digests, repeats


def keep_recent_episodes(heard: Mapping[str, float], now: float) -> dict[str, float]:
    """Drop the topics and episodes that the target heard of so long ago that a repeat is news."""
    return {key: at for key, at in heard.items() if abs(now - at) < EPISODE_S}


def _is_due(batch: Sequence[Notification], sent_at: float | None, now: float) -> bool:
    """Return whether a topic's batch has gathered long enough, and may follow its last message.

    ``sent_at``: the time of that message. Distances count in both directions, because an earlier
    leader may have had another clock.
    """
    is_complete = abs(now - batch[-1].at) >= GATHER_S or abs(now - batch[0].at) >= MAX_GATHER_S
    return is_complete and (sent_at is None or abs(now - sent_at) >= BETWEEN_S)


def _merge(batch: Sequence[Notification]) -> NotificationDigest:
    """Combine a batch into one message: the first one's text, and the names of the other subjects.

    The message takes the id of the last notification. If a retry has more notifications than the
    first try, it thus gets a new id, and does not look like a duplicate.
    """
    first = batch[0]
    # Each pair of event and node or job counts once.
    subjects = dict.fromkeys((one.event, one.node or one.job_id or "") for one in batch)
    _, *others = subjects
    names_by_event: dict[str, list[str]] = {}
    for event, name in others:
        names_by_event.setdefault(event, []).append(name)
    text = first.text
    for event, names in names_by_event.items():
        ellipsis = ", ..." if len(names) > MAX_NAMED else ""
        text += f"\n{event} also for {len(names)} more: {', '.join(names[:MAX_NAMED])}{ellipsis}"
    merged = replace(first, id=batch[-1].id, text=text, others=tuple(name for _, name in others))
    # After the delivery, the target counts as having heard of this topic and these episodes.
    keys = [TOPICS.get(first.event), *(one.episode for one in batch)]
    return NotificationDigest(merged, parts=tuple(batch), keys=tuple(key for key in keys if key))
