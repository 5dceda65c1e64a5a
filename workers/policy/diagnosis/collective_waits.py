"""PURE: decides from the ranks' flight recorders whether their collectives can still finish, and
who holds them up.

A pending collective proves nothing by itself: the CPU queues it and goes on, and the GPU may
compute for minutes before it gets there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from workers.contract.agent_messages import RankStacks

OVERDUE_S = 10.0
# The least that a collective moves per second. Only sockets can be slower than the first rate, and
# the node's counters show their traffic.
ELEMENTS_PER_S = 25e6
ELEMENTS_PER_S_WITH_TRAFFIC = 25e4


def is_overdue(running_s: float, elements: int, traffic: bool) -> bool:
    """Return whether a collective of this size should have ended.

    ``traffic``: its node moves data.
    """
    return running_s > OVERDUE_S + elements / (
        ELEMENTS_PER_S_WITH_TRAFFIC if traffic else ELEMENTS_PER_S
    )


def are_collectives_stuck(stacks: Collection[RankStacks]) -> bool:
    """Return whether every pending collective is overdue, lacks a member, or meets another
    operation.

    If every rank has one, that proves a hang. In a healthy job, all members have entered the oldest
    one, and it is on time.
    """
    entered_by_all: dict[str, int] = {}
    for group, number in (item for one in stacks for item in one.entered.items()):
        entered_by_all[group] = min(number, entered_by_all.get(group, number))
    pending = {one.pending for one in stacks if one.pending is not None}
    names = Counter(
        (group, number)
        for group, number, _ in {(one.group, one.number, one.name) for one in pending}
    )
    return all(
        one.overdue
        or one.number > entered_by_all.get(one.group, one.number)
        or names[one.group, one.number] > 1
        for one in pending
    )


def blame_by_collectives(stacks: Collection[RankStacks]) -> tuple[int | None, str] | None:
    """Return (the rank that holds up the others, why). None if no rank has a pending collective."""
    pending = {one.rank: one.pending for one in stacks if one.pending is not None}
    if not pending:
        return None
    newest = {one.group: one for one in sorted(pending.values(), key=lambda one: one.number)}
    for idle in (one for one in stacks if one.pending is None):
        missed = [
            newest[group]
            for group, number in idle.entered.items()
            if group in newest and number < newest[group].number
        ]
        if missed:
            return idle.rank, f"it has not entered {missed[0]}, in which others wait"
    counts = Counter(map(str, pending.values()))
    listed = ", ".join(f"{count} in {name}" for name, count in counts.most_common(4))
    if len(counts) == 2 and min(counts.values()) == 1 < max(counts.values()):
        odd = next(rank for rank, one in pending.items() if counts[str(one)] == 1)
        return odd, f"it waits in a different collective than the others: {listed}"
    started = {str(one) for one in pending.values() if one.started}
    late = [rank for rank, one in pending.items() if not one.started and str(one) in started]
    if len(late) == 1:
        return late[0], f"its GPU has not reached {pending[late[0]]}, in which others wait"
    if len(counts) > 1:
        return None, f"the ranks wait in different collectives: {listed}"
    return None, f"{next(iter(counts))} does not finish, so a GPU or the network may have failed"
