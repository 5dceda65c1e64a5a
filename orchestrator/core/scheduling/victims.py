"""Chooses the nodes for a waiting job together with the jobs that must leave them. PURE.

Invariants
- A victim is strictly behind the waiting job, as both will stand after the swap. So it cannot take
  the capacity back.
- There are victims only if the job then fits.
- Those furthest behind are offered first. Among them, the cheapest go.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from orchestrator.core.model.claims import EvictionKind, PlannedEviction
from orchestrator.core.model.resources import ROUNDING, NodeRequirements
from orchestrator.core.model.workloads import PlacementRequest, RunningJob
from orchestrator.core.scheduling.pool import NodePool
from orchestrator.core.scheduling.quota_shares import QuotaAccount, QuotaAccounts


class CappedRequest(NamedTuple):
    """A request as far as its quota allows it: ``need`` may name fewer GPU types, and ``nodes`` may
    be lower.
    """

    request: PlacementRequest
    need: NodeRequirements
    nodes: int
    in_quota: bool


class PreemptionCandidate(NamedTuple):
    """The capacity of one holder on one node.

    ``free_at``: 0 unless the holder is in its minimum run.
    """

    holder: RunningJob
    node: str
    cost: float
    free_at: float


CandidateTiers = Sequence[Sequence[PreemptionCandidate]]


class VictimSelection(NamedTuple):
    nodes: tuple[str, ...]
    seats: tuple[PreemptionCandidate, ...]


def list_candidates(
    bid: CappedRequest, shares: QuotaAccounts, now: float
) -> list[list[PreemptionCandidate]]:
    """Return the candidates that ``bid`` may take, in tiers: idle spares, borrowers, jobs within
    the quota, jobs in their minimum run.
    """
    tiers: dict[tuple[int, ...], list[PreemptionCandidate]] = {}
    own = shares.of(bid.request.project)
    for account in shares.accounts.values():
        behind = (
            [(one, one.training) for one in _behind_in_project(bid, own)]
            if account is own
            else _borrowers(bid, shares, account)
        )
        for holder, nodes in behind:
            if holder.preemptible and not holder.stays:
                free_at = holder.protected_until if holder.protected_until > now else 0.0
                # It means nothing in another project.
                priority = holder.priority if account is own else bid.request.priority
                tier = tiers.setdefault(
                    (3,)
                    if free_at
                    else (1 if account.borrows(holder) else 2, priority, -holder.level),
                    [],
                )
                cost = holder.cost
                tier += [PreemptionCandidate(holder, node, cost, free_at) for node in nodes]
    for holder in shares.with_spares:
        if holder in (account := shares.of(holder.project)).holders and _gives_spares(
            bid, own, account, holder
        ):
            tiers.setdefault((0,), []).extend(
                PreemptionCandidate(holder, node, 0.0, 0.0) for node in sorted(holder.idle)
            )
    return [seats for _, seats in sorted(tiers.items())]


def _gives_spares(
    bid: CappedRequest, own: QuotaAccount, account: QuotaAccount, holder: RunningJob
) -> bool:
    request = bid.request
    if request.replaces:  # it keeps all its other nodes waiting
        return account is not own or holder.priority <= request.priority
    if account is own:
        return holder.key > request.key
    if bid.in_quota or request.overdue:
        return account.share() > 0 or not holder.gpus
    return 0 < own.share(bid.need.gpus * bid.nodes) < account.share()


def _behind_in_project(bid: CappedRequest, account: QuotaAccount) -> Iterator[RunningJob]:
    key = bid.request.key
    if key.level:  # age alone does not count, because the other job soon reaches the next level
        key = key._replace(created_at=math.inf)
    behind = account.holders[bisect_right(account.holders, key, key=attrgetter("key")) :]
    return reversed(
        behind if bid.in_quota or not account.project.quota else [*filter(account.borrows, behind)]
    )


def _borrowers(
    bid: CappedRequest, shares: QuotaAccounts, other: QuotaAccount
) -> Iterator[tuple[RunningJob, tuple[str, ...]]]:
    """Yield the borrowers of another project that must make room, the last first, each with the
    nodes that it may lose.
    """
    request = bid.request
    share = shares.of(bid.request.project).share(bid.need.gpus * bid.nodes)
    # GPUs that it can lose, and still have no lower share.
    excess = (other.share() - share) * other.project.weight + ROUNDING
    if not (bid.in_quota or request.overdue or 0 < share <= other.share()):
        return
    for holder in filter(other.borrows, reversed(other.holders)):
        nodes = holder.training
        if holder.surplus:  # it may lose only some, and those that it has alone are of most use
            nodes = tuple(sorted(nodes, key=lambda node: -shares.jobs_on[node]))[
                other.covered(holder) :
            ]
        if bid.in_quota or (
            request.overdue and (not holder.overdue or holder.key[2:] > request.key[2:])
        ):
            yield holder, nodes
        elif excess < 1:
            return
        elif holder.preemptible and holder.gpus and not holder.overdue:
            most = int(excess // holder.need.gpus)
            count = len(nodes) if most >= len(nodes) else min(most, holder.surplus, bid.nodes)
            if count:
                excess -= holder.need.gpus * count
                yield holder, nodes[-count:]


def find_victims_over_limit(bid: CappedRequest, account: QuotaAccount) -> list[RunningJob] | None:
    """Return the project's jobs that must end so that ``bid`` stays within the limit.

    None: too few are behind it.
    """
    assert account.project.limit is not None
    excess = account.used + bid.need.gpus * bid.nodes - account.project.limit
    chosen = list[RunningJob]()
    # Also those ahead.
    borrowers = filter(account.has_no_quota_for, reversed(account.holders)) if bid.in_quota else ()
    for holder in dict.fromkeys((*borrowers, *_behind_in_project(bid, account))):
        if excess > 0 and holder.preemptible and not holder.stays and holder.need.gpus:
            excess -= holder.gpus
            chosen.append(holder)
    return chosen if excess <= 0 else None


def choose_victims(
    before: NodePool,
    after: NodePool,
    bid: CappedRequest,
    count: int,
    tiers: Callable[[], CandidateTiers],
    barred: Collection[str],
) -> VictimSelection | None:
    """Return ``count`` nodes and the candidates to take there.

    Both pools are outlooks; the offered candidates become free in ``after``.
    """
    offered: list[PreemptionCandidate] = []
    for tier in _after_none(tiers):
        offered += tier
        after.give_back((seat.holder.need, seat.node) for seat in tier)
        fitting = after.nodes_with_capacity(bid.need, barred)
        if after.most(fitting, bid.need.selector) >= count:
            on_node: dict[str, list[PreemptionCandidate]] = {}
            for seat in offered:
                on_node.setdefault(seat.node, []).append(seat)
            domains = after.domains(fitting, bid.need.selector, count)
            return min(
                (_choose_cheapest(before, bid, count, nodes, on_node) for nodes in domains),
                key=lambda choice: _price(choice.seats),
            )
    return None


def _after_none(tiers: Callable[[], CandidateTiers]) -> Iterator[Sequence[PreemptionCandidate]]:
    yield ()
    yield from tiers()


def _choose_cheapest(
    pool: NodePool,
    bid: CappedRequest,
    count: int,
    nodes: list[str],
    on_node: dict[str, list[PreemptionCandidate]],
) -> VictimSelection:
    """Choose among the nodes of one domain.

    A victim that frees several useful nodes spreads its cost over them.
    """
    needed = {node: _choose_on_node(pool, bid.need, node, on_node.get(node, [])) for node in nodes}
    useful = Counter(seat.holder.id for seats in needed.values() for seat in seats)

    def rank(node: str) -> tuple[object, ...]:
        free_at, _, *ties = _price(needed[node])
        cost = sum(seat.cost / min(count, useful[seat.holder.id]) for seat in needed[node])
        return free_at, node in bid.request.avoided, cost, *ties

    chosen = sorted(nodes, key=rank)[:count]
    return VictimSelection(tuple(chosen), tuple(seat for node in chosen for seat in needed[node]))


def _price(seats: Sequence[PreemptionCandidate]) -> tuple[float, float, int, float, str]:
    """Order sets of seats by when they are free, their cost, the number of victims, and then the
    youngest victims first.
    """
    if not seats:
        return 0.0, 0.0, 0, 0.0, ""
    costs = {seat.holder.id: seat.cost for seat in sorted(seats, key=lambda seat: seat.cost)}
    oldest = min(seat.holder.created_at for seat in seats)
    return (
        max(seat.free_at for seat in seats),
        sum(costs.values()),
        len(costs),
        -oldest,
        seats[0].holder.id,
    )


def _choose_on_node(
    pool: NodePool, need: NodeRequirements, node: str, seats: list[PreemptionCandidate]
) -> list[PreemptionCandidate]:
    """Return cheap seats on one node that make room for ``need``. All of them together do."""
    lacking = [
        wanted - free - ROUNDING
        for wanted, free in zip(pool.vector(need), pool.free_on(node), strict=True)
    ]
    if max(lacking) <= 0:
        return []
    if len(seats) == 1:
        return seats
    seats = sorted(seats, key=lambda seat: (seat.free_at, seat.cost, -seat.holder.created_at))
    amounts = [pool.vector(seat.holder.need) for seat in seats]
    alone = next(
        (
            [seat]
            for seat, own in zip(seats, amounts, strict=True)
            if all(map(float.__ge__, own, lacking))
        ),
        None,
    )
    if alone == seats[:1]:
        return seats[:1]
    # Start with all, and spare the dearest ones as long as the rest is enough.
    surplus = [
        sum(column) - lack for column, lack in zip(zip(*amounts, strict=True), lacking, strict=True)
    ]
    kept = []
    for seat, own in zip(reversed(seats), reversed(amounts), strict=True):
        if all(map(float.__ge__, surplus, own)):
            surplus = list(map(float.__sub__, surplus, own))
        else:
            kept.append(seat)
    return kept if alone is None else min(kept, alone, key=_price)


def plan_evictions(
    pool: NodePool, choice: VictimSelection
) -> list[tuple[RunningJob, PlannedEviction]]:
    """Return the cheapest remedy for each victim. Claims the capacity to which victims move."""
    taken: dict[RunningJob, list[str]] = {}
    for seat in choice.seats:
        taken.setdefault(seat.holder, []).append(seat.node)
    return [
        (holder, _remedy(pool, holder, tuple(nodes), choice.nodes))
        for holder, nodes in taken.items()
    ]


def _remedy(
    pool: NodePool, holder: RunningJob, nodes: tuple[str, ...], claimed: tuple[str, ...]
) -> PlannedEviction:
    training = len(set(nodes) - holder.idle)
    if not training:
        return PlannedEviction(holder.id, holder.attempt, EvictionKind.SPARE, nodes)
    if holder.moves:
        need = holder.need.on(holder.need.selector.beside(holder.labels))
        elsewhere = pool.nodes_with_capacity(need, {*claimed, *holder.nodes, *holder.barred})
        lacking = max(0, training - len(holder.idle - set(nodes)))
        if pool.most(elsewhere, need.selector) >= lacking:
            to = pool.outlook().take(need, lacking, among=elsewhere) if lacking else None
            pool.claim(need, to or ())
            return PlannedEviction(
                holder.id, holder.attempt, EvictionKind.MOVE, nodes, tuple(to or ())
            )
        if holder.fewest is not None and len(holder.nodes) - len(nodes) >= holder.fewest:
            return PlannedEviction(holder.id, holder.attempt, EvictionKind.SHRINK, nodes)
    return plan_suspension(holder)


def plan_suspension(holder: RunningJob) -> PlannedEviction:
    return PlannedEviction(holder.id, holder.attempt, EvictionKind.SUSPEND, holder.nodes)
