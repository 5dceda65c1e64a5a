"""The rows of the feed. PURE."""

from __future__ import annotations

from typing import NamedTuple

from api.pages.formats import local
from orchestrator.core.feed import NOTABLE, FeedItem, Tone, Topic
from orchestrator.core.nodes.records import KEEPSTEP

FILTERS = {
    "notable": "All notable",
    Topic.ENDS: "Jobs that ended",
    Topic.FAILURES: "Failures and recoveries",
    Topic.PREEMPTIONS: "Preemptions",
    Topic.WARNINGS: "Warnings",
    Topic.NODES: "Nodes",
    "all": "Every event",
}
SHAPES = {Tone.GOOD: "succeeded", Tone.NEUTRAL: "cancelled", Tone.WARNING: "warning", Tone.BAD: "failed"}


class Row(NamedTuple):
    """``shape``: one of symbols.html; empty if the event is not notable. ``by``: the person who caused a node's event."""

    item: FeedItem
    day: str
    date: str
    clock: str
    shape: str
    title: str
    by: str


def row(item: FeedItem, now: float) -> Row:
    time, notable = local(item.at), NOTABLE.get(item.reason)
    day = {0: "Today", 1: "Yesterday"}.get((local(now).date() - time.date()).days, f"{time:%A, %b} {time.day}, {time.year}")
    shape, title = (SHAPES[notable.tone], notable.title) if notable else ("", item.reason)
    if item.is_over:
        shape = SHAPES[Tone.GOOD]
    return Row(item, day, f"{time:%b} {time.day}", f"{time:%H:%M:%S}", shape, title, "" if item.actor == KEEPSTEP else item.actor)
