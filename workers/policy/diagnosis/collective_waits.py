"""PURE: tells from flight recorders whether collectives can finish, and who holds them up.

A pending collective proves nothing by itself: the CPU queues it and goes on, and the GPU may
compute for minutes before it gets there.

A rank's ``pending_collective`` is its oldest collective that has not ended, and ``entered`` has the
number of its last collective in each process group.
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
    # By process group: the number of the last collective that all its members have entered.
    entered_by_all: dict[str, int] = {}
    for rank in stacks:
        for group, number in rank.entered.items():
            entered_by_all[group] = min(number, entered_by_all.get(group, number))
    pending = {rank.pending_collective for rank in stacks if rank.pending_collective is not None}
    operations = {(call.group, call.number, call.name) for call in pending}
    name_counts = Counter((group, number) for group, number, _ in operations)
    for call in pending:
        lacks_member = call.number > entered_by_all.get(call.group, call.number)
        # Ranks have called different operations under the same number.
        is_mismatched = name_counts[call.group, call.number] > 1
        if not (call.overdue or lacks_member or is_mismatched):
            return False
    return True


def blame_by_collectives(stacks: Collection[RankStacks]) -> tuple[int | None, str] | None:
    """Return the rank that holds up the others, or None for the rank if none stands out, and why.

    Returns None altogether if no rank has a pending collective.

    It tries three signs in turn: a rank has not entered a collective in which others wait, a single
    rank waits in another collective than the rest, or a single rank's GPU has not reached the
    collective that others have started.
    """
    pending = {
        rank.rank: rank.pending_collective for rank in stacks if rank.pending_collective is not None
    }
    if not pending:
        return None
    oldest_first = sorted(pending.values(), key=lambda call: call.number)
    newest_by_group = {call.group: call for call in oldest_first}
    idle_ranks = [rank for rank in stacks if rank.pending_collective is None]
    for idle in idle_ranks:
        missed = [
            newest_by_group[group]
            for group, number in idle.entered.items()
            if group in newest_by_group and number < newest_by_group[group].number
        ]
        if missed:
            return idle.rank, f"it has not entered {missed[0]}, in which others wait"
    rank_counts = Counter(map(str, pending.values()))
    listed = ", ".join(f"{count} in {name}" for name, count in rank_counts.most_common(4))
    # One rank is alone in its collective, while all others share one.
    if len(rank_counts) == 2 and min(rank_counts.values()) == 1 and max(rank_counts.values()) > 1:
        outlier = next(rank for rank, call in pending.items() if rank_counts[str(call)] == 1)
        return outlier, f"it waits in a different collective than the others: {listed}"
    started = {str(call) for call in pending.values() if call.started}
    late_ranks = [
        rank for rank, call in pending.items() if not call.started and str(call) in started
    ]
    if len(late_ranks) == 1:
        return late_ranks[
            0
        ], f"its GPU has not reached {pending[late_ranks[0]]}, in which others wait"
    if len(rank_counts) > 1:
        return None, f"the ranks wait in different collectives: {listed}"
    return (
        None,
        f"{next(iter(rank_counts))} does not finish, so a GPU or the network may have failed",
    )
