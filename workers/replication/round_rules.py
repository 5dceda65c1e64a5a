"""PURE: the rules of the rounds in which the agents of a job settle its safe step.
``keepstep.snapshot.writing.slot_rule`` has those of a rank.

The safe step is the newest that all ranks have and keep. A rank's pending step is its first
snapshot from the verdict's ``next`` on. Once all have the same, it is ``agreed``, and gets parity.

The root sends a ``RoundRequest`` down the tree, and gets one ``RoundResponse`` for all nodes. So it
decides only while every node is alive.

    collect: wait until each rank has a pending step
             -> no step in common: raise ``next``, and collect again
    protect: wait until each node has parity of it
             -> the step is safe; if it is damaged, collect again

If parity keeps failing or stalls, steps become safe without it for a while. A lost rank then stays
cheap, and a lost node does not.

A verdict's ``next`` is the first step that may still become safe. A request with ``attempt`` 0
collects, and a higher one counts the tries to protect.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from keepstep.protocol.node_files import RoundVerdict
from keepstep.snapshot.slots import SlotHeader
from keepstep.snapshot.writing.admission import SPARE_COPY_BYTES
from keepstep.snapshot.writing.slot_rule import pending_step

FAN_OUT = 32
# To protect one step; a node that answers all of them did not fail the first one by dying.
TRIES = 3
STALL_S = 120.0  # in which no node's parity makes progress
# Without parity, before the next try; it doubles.
RETRY_S = 60.0
RETRY_MAX_S = 3600.0
MAX_MISSES = 16.0
FORGIVEN = 0.25  # misses, by each round that succeeds


def parent_of(position: int) -> int:
    """Return the position of a node's parent in the tree.

    Positions count among the active nodes. The first node is the root, and has no parent.
    """
    return (position - 1) // FAN_OUT


def children_of(position: int, nodes: int) -> range:
    return range(position * FAN_OUT + 1, min(nodes, (position + 1) * FAN_OUT + 1))


def writes_parity_in_place(stripes: int, own_bytes: int, has_auto_interval: bool) -> bool:
    """Return whether new parity overwrites that of the safe step, instead of a second file.

    A lost node then falls back to a checkpoint during the write. That is worth it in a group of
    two, where a file is as large as the state, if the automatic interval keeps writes rare.
    """
    return stripes == 1 and own_bytes > SPARE_COPY_BYTES and has_auto_interval


@dataclass(frozen=True)
class RoundRequest:
    """The root's request to all nodes in a round.

    A node acts on the one with the highest ``number``, and may get it many times.
    """

    generation: int
    number: int
    verdict: RoundVerdict
    attempt: int = 0  # to protect ``verdict.agreed``, from 1; 0: collect
    protected: int = 0  # ``verdict.safe`` if it has parity, else 0

    @property
    def parity_steps(self) -> frozenset[int]:
        """The steps whose parity a node must keep."""
        return frozenset({self.verdict.safe, self.verdict.agreed})


@dataclass(frozen=True)
class RoundResponse:
    """The answer to a ``RoundRequest``: of a node, or of all nodes below one."""

    waiting: bool = False  # ask again
    # The steps that all ranks have and hold; None: there are no training ranks.
    steps: frozenset[int] | None = None
    progress: int = 0  # the newest step that any rank has finished
    problem: str | None = None  # why there is no parity
    damaged: bool = False  # a snapshot is, which says nothing about the next step
    batches: int = 0  # of parity, written in this generation; they grow while it makes progress


def oldest_usable_step(before: RoundVerdict | None, verdict: RoundVerdict, progress: int) -> int:
    """Return the oldest pending step that a node may report under a new verdict. 0 means any.

    ``progress`` is the newest step of its ranks, just after it gave them ``verdict``. If that has
    moved the pending steps forward, an older snapshot is not reliable. Under the verdict
    ``before``, it was not pending, so its rank may just have decided to overwrite it.
    """
    return progress if before and before.first_pending < verdict.first_pending else 0


def collect_steps(
    ranks: Iterable[Sequence[SlotHeader]], verdict: RoundVerdict, oldest: int
) -> RoundResponse:
    """Return a node's answer while the root collects: the steps that all its ranks can offer.

    ``ranks`` has the headers of each rank's slots. Steps before ``oldest`` are left out, because a
    rank may have decided to overwrite them before it saw this verdict.
    """
    # In a generation's first round, ``next`` equals ``safe``, the restored step. The round may
    # choose that step, because it may lack parity. Only ``large`` snapshots take part in rounds.
    may_choose_restored = verdict.next == verdict.safe
    responses = []
    for headers in ranks:
        steps = {
            header.step
            for header in headers
            if may_choose_restored
            and header.complete
            and header.large
            and header.step == verdict.safe
        }
        pending = pending_step(headers, verdict)
        if pending:
            steps.add(pending)
        usable = frozenset(step for step in steps if step >= oldest)
        # A rank with only unusable steps does not wait. Its empty answer makes the root aim further
        # ahead.
        responses.append(RoundResponse(waiting=not steps, steps=usable))
    return merge_responses(responses)


def merge_responses(responses: Sequence[RoundResponse]) -> RoundResponse:
    """Combine the answers of several ranks or nodes. Only the steps that all have remain."""
    steps = [response.steps for response in responses if response.steps is not None]
    return RoundResponse(
        waiting=any(response.waiting for response in responses),
        steps=frozenset.intersection(*steps) if steps else None,
        progress=max((response.progress for response in responses), default=0),
        problem=next((response.problem for response in responses if response.problem), None),
        damaged=any(response.damaged for response in responses),
        batches=sum(response.batches for response in responses),
    )


@dataclass(frozen=True)
class RoundState:
    """What the root remembers between requests. Times are monotonic seconds."""

    request: RoundRequest
    since: float = 0.0  # when the agreed step's parity began, or last made progress
    batches: int = 0  # of the newest answer
    misses: float = 0.0  # recent rounds without a common step
    problem: str | None = None  # why steps become safe without parity
    pause_s: float = 0.0
    retry_at: float = 0.0

    @classmethod
    def first(cls, generation: int, restored: int) -> RoundState:
        """Return the root's state at the start of a generation.

        The first round may pick the restored step itself, because a new node lacks its parity.
        """
        verdict = RoundVerdict(safe=restored, agreed=restored, next=max(1, restored))
        return cls(RoundRequest(generation, number=1, verdict=verdict))


def decide_round(root: RoundState, response: RoundResponse, now: float) -> RoundState:
    """Return the root's state, with its next request, after all nodes have answered the last.

    While it collects, there are four cases: some rank has no step to offer yet, all ranks have a
    step in common, the first round has failed to agree on the restored step, or the ranks offer
    different steps.
    """
    verdict = root.request.verdict
    is_protecting = root.request.attempt > 0
    if is_protecting:
        return _decide_protecting(root, response, now)
    if response.waiting:
        return root
    # All ranks have these steps. Agree on the newest, and ask for its parity.
    if response.steps:
        agreed_verdict = replace(verdict, agreed=max(response.steps))
        root = _with_next_request(replace(root, since=now), verdict=agreed_verdict, attempt=1)
        # After parity has failed, steps become safe without it until ``retry_at``.
        is_parity_paused = now < root.retry_at
        return _mark_safe(root, response, protected=False) if is_parity_paused else root
    # ``next`` equals ``safe`` only in a generation's first round, which may pick the restored step.
    # No step is common, so some rank cannot offer that one. Wait for a new step instead.
    if verdict.next == verdict.safe:
        return _with_next_request(root, verdict=replace(verdict, next=verdict.safe + 1))
    # The ranks hold different steps, so aim at one that all of them have yet to reach.
    root = replace(root, misses=min(MAX_MISSES, root.misses + 1))
    return _with_next_request(
        root, verdict=replace(verdict, next=_choose_future_step(root, response))
    )


def _decide_protecting(root: RoundState, response: RoundResponse, now: float) -> RoundState:
    """Decide while the nodes compute the agreed step's parity: finish, wait, retry or give up."""
    # All nodes have written their parity.
    if not response.waiting and response.problem is None:
        return _mark_safe(replace(root, problem=None, pause_s=0.0), response, protected=True)
    if response.batches > root.batches:
        root = replace(root, since=now, batches=response.batches)
    if response.waiting and now - root.since <= STALL_S:
        return root
    # Some node has failed, so try again.
    if not response.waiting and root.request.attempt < TRIES:
        return _with_next_request(root, attempt=root.request.attempt + 1)
    problem = response.problem or (
        f"it made no progress for {STALL_S:.0f} s. Check the network between the nodes"
    )
    verdict = root.request.verdict
    # If a snapshot is damaged, drop the step and collect a later one. Do so only once in a row, or
    # a bad slot would freeze the safe step.
    if response.damaged and root.problem is None and verdict.agreed > verdict.safe:
        return _with_next_request(
            replace(root, problem=problem),
            verdict=replace(verdict, agreed=verdict.safe, next=_choose_future_step(root, response)),
            attempt=0,
        )
    # Give up: the step becomes safe without parity. Later steps skip parity too, during a pause
    # that doubles with each failure. Damage concerns only this snapshot, so it starts no pause.
    pause_s = 0.0 if response.damaged else min(RETRY_MAX_S, max(RETRY_S, 2 * root.pause_s))
    return _mark_safe(
        replace(root, problem=problem, pause_s=pause_s, retry_at=now + pause_s),
        response,
        protected=False,
    )


def _mark_safe(root: RoundState, response: RoundResponse, protected: bool) -> RoundState:
    """Make the agreed step the safe one, and begin to collect the next.

    ``protected`` says whether it has parity.
    """
    step = root.request.verdict.agreed
    is_restored_step = step == root.request.verdict.safe
    # ``misses`` counts recent rounds without a common step. Each success forgives a part of one.
    root = replace(root, misses=max(0.0, root.misses - FORGIVEN))
    # After the restored step, the next round may choose any later step. Otherwise the ranks have
    # trained on during this round, so aim at a step that none of them has finished yet.
    next_step = step + 1 if is_restored_step else _choose_future_step(root, response)
    verdict = RoundVerdict(safe=step, agreed=step, next=next_step)
    return _with_next_request(root, verdict=verdict, attempt=0, protected=step if protected else 0)


def _choose_future_step(root: RoundState, response: RoundResponse) -> int:
    """Return a step that no rank should finish before it sees the new verdict.

    The margin is 0 at first. From the second recent round without a common step on, it doubles.
    """
    newest = max(response.progress, root.request.verdict.next, root.request.verdict.agreed)
    margin = int(2**root.misses / 4)
    return newest + 1 + margin


def _with_next_request(root: RoundState, **changes: Any) -> RoundState:
    return replace(root, request=replace(root.request, number=root.request.number + 1, **changes))
