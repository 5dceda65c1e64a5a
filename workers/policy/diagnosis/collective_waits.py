"""PURE: tells from flight recorders whether collectives can finish, and who holds them up.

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
    elements_per_s = ELEMENTS_PER_S_WITH_TRAFFIC if traffic else ELEMENTS_PER_S
    return running_s > OVERDUE_S + elements / elements_per_s


def are_collectives_stuck(stacks: Collection[RankStacks]) -> bool:
    """Return whether each pending collective is overdue, lacks a member, or is mismatched.

    If every rank has one, that proves a hang. In a healthy job, all members have entered the oldest
    one, and it is on time.
    """
    entered_by_all: dict[str, int] = {}
    for rank in stacks:
        for group, number in rank.entered.items():
            entered_by_all[group] = min(number, entered_by_all.get(group, number))
    pending = {rank.pending for rank in stacks if rank.pending is not None}
    operations = {(call.group, call.number, call.name) for call in pending}
    operation_counts = Counter((group, number) for group, number, _ in operations)
    return all(
        call.overdue
        or call.number > entered_by_all.get(call.group, call.number)
        or operation_counts[call.group, call.number] > 1
        for call in pending
    )


def blame_by_collectives(stacks: Collection[RankStacks]) -> tuple[int | None, str] | None:
    """Return (the rank that holds up the others, why). None if no rank has a pending collective."""
    pending = {rank.rank: rank.pending for rank in stacks if rank.pending is not None}
    if not pending:
        return None
    oldest_first = sorted(pending.values(), key=lambda call: call.number)
    newest = {call.group: call for call in oldest_first}
    idle_ranks = [rank for rank in stacks if rank.pending is None]
    for idle in idle_ranks:
        missed = [
            newest[group]
            for group, number in idle.entered.items()
            if group in newest and number < newest[group].number
        ]
        if missed:
            return idle.rank, f"it has not entered {missed[0]}, in which others wait"
    counts = Counter(map(str, pending.values()))
    listed = ", ".join(f"{count} in {name}" for name, count in counts.most_common(4))
    if len(counts) == 2 and min(counts.values()) == 1 and max(counts.values()) > 1:
        outlier = next(rank for rank, call in pending.items() if counts[str(call)] == 1)
        return outlier, f"it waits in a different collective than the others: {listed}"
    started = {str(call) for call in pending.values() if call.started}
    late = [rank for rank, call in pending.items() if not call.started and str(call) in started]
    if len(late) == 1:
        return late[0], f"its GPU has not reached {pending[late[0]]}, in which others wait"
    if len(counts) > 1:
        return None, f"the ranks wait in different collectives: {listed}"
    return None, f"{next(iter(counts))} does not finish, so a GPU or the network may have failed"
