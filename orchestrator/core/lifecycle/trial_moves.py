"""Moves a job off a node that is slow or keeps failing.

The move is the test: the node is blamed only if the job is well afterwards. PURE. Invariant: the
job asks for the other node as for a spare. So it preempts no job, never shrinks, and trains on if
no node is free.

``history`` is what the job remembers about its nodes: crashes, speed samples, and its one current
move. A move is either for crashes or for speed. It is only asked for until it has a ``successor``,
the node that has taken over the rank. Then it is judged after ``proof_s`` of training. ``places``
has the node of each training rank. Times named ``trained_s`` are on the job's own clock, which runs
only during new steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median

from keepstep.common.formatting.units import format_duration
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.status_page import RING_STEPS
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.lifecycle.slowdowns import (
    ENOUGH_SAMPLES,
    NOISE_SHARE,
    sample_speed,
    tolerated_loss_s,
)
from orchestrator.core.model.entities import Attempt, Job
from orchestrator.core.model.node_history import (
    CrashRecord,
    MoveResult,
    NodeHistory,
    SpeedSamples,
    TrialMove,
)
from orchestrator.core.nodes.records import DAY
from orchestrator.core.nodes.suspects import HOUR, STRIKE_LIFE_S, gives_strike
from workers.contract.messages import FailureClass, GroupPhase, GroupReport, Incident, NodePlace
from workers.policy.diagnosis.protection import SNAPSHOTS
from workers.policy.model.causes import FailureCause

MIN_CRASHES = 3  # on one node, and so many times as many as on any other
RETURNED_CRASHES = 2  # on its successor; one may be chance
KEPT_CRASHES = 8
KEPT_RESULTS = 8
# A job is well after this many times its longest gap between crashes. With two gaps, random crashes
# pause for so long in only 1 of 21 cases.
PROOF_GAPS = 5
MIN_PROOF_S = 60.0
LONG_WAIT_S = 600.0  # of slow training; a free node is warm sooner
REPEAT_MOVE_AFTER_S = DAY  # after a move that did not help

NodesByRank = Mapping[int, NodePlace]


def find_unwanted_node(job: Job, attempt: Attempt, now: float) -> int | None:
    """Return the index of the node that the job wants to leave, or None if it asks for no move."""
    history = job.turn.node_history
    # A move with a successor has taken place already.
    if history.move is None or history.move.successor is not None:
        return None
    # A job that would lose steps moves only at its next failure, and pays for the other node until
    # then. So it stops asking after an hour without a crash.
    if not _moves_without_loss(job) and all(now - crash.at > HOUR for crash in history.crashes):
        return None
    for place in attempt.nodes:
        if place.node_id == history.move.node.node_id:
            return place.index
    return None


def _moves_without_loss(job: Job) -> bool:
    """Return whether the job can change nodes at once: it has snapshots, and no resume warning."""
    return job.turn.can_resume is not False and job.protection.report == SNAPSHOTS


def watch_nodes(decision: JobDecision, report: GroupReport, has_new_stage: bool) -> None:
    """Record the job's crashes and speed, then begin, follow or judge its trial move.

    Job and attempt must have taken in the report already. ``has_new_stage``: the script has begun
    another training, whose speed cannot be compared with the last one's.
    """
    if decision.job.spec.trial:  # a move would spoil the measurement of a study's short run
        return
    history = _add_crashes(decision, decision.job.turn.node_history, report.incidents)
    if has_new_stage:
        history = _reset_speed(decision, history, history.speed.ranks)
    # Take the nodes from the attempt, because the node names in a report are not validated.
    places_by_index = {place.index: place for place in decision.attempt.nodes}
    ranks = [
        rank
        for rank in decision.attempt.ranks
        if not rank.serves
        and rank.generation == report.generation
        and rank.node_index in places_by_index
    ]
    places = {rank.rank: places_by_index[rank.node_index] for rank in ranks}
    if report.phase is GroupPhase.RUNNING and ranks:
        if len(ranks) != history.speed.ranks:
            history = _reset_speed(decision, history, len(ranks))
        history = replace(history, speed=sample_speed(decision, history.speed, ranks))
    # ``places`` shows where the job runs only if every active node has reported its ranks.
    is_active = report.phase in (GroupPhase.RUNNING, GroupPhase.RECOVERING)
    if is_active and _has_all_ranks(decision.attempt, report):
        if history.move and history.move.successor:
            history = _judge_move(decision, history, history.move, places)
        elif history.move:
            history = _await_move(decision, history, history.move, places)
        new_move = _move_for_outlier(decision, history, report, places)
        if new_move is None:
            new_move = _move_for_crashes(decision, history, places)
        if new_move is None:
            new_move = _move_for_speed(decision, history, places)
        history = replace(history, move=new_move or history.move)
    decision.update_job(turn=replace(decision.job.turn, node_history=history))


def _has_all_ranks(attempt: Attempt, report: GroupReport) -> bool:
    """Return whether each active node, and no other, has reported ranks of this generation."""
    reporting = {rank.node_index for rank in attempt.ranks if rank.generation == report.generation}
    return report.nodes is not None and report.nodes.lineup == frozenset(reporting)


def _trained_s(decision: JobDecision) -> float:
    """Return the time on the job's own clock, which runs only during new steps."""
    return decision.job.pace.total.stepping_s


def _reset_speed(decision: JobDecision, history: NodeHistory, ranks: int) -> NodeHistory:
    """Drop the speed samples and any move for speed, after a new stage or number of ``ranks``."""
    move = None if history.move and history.move.is_for_speed else history.move
    # A rank reports the median of its last ``RING_STEPS`` steps. Until half of them are new,
    # earlier steps or the warm-up decide that median, so the next sample waits that long.
    sample_from_step = decision.job.pace.total.steps + RING_STEPS // 2
    speed = SpeedSamples(ranks=ranks, trained_s=_trained_s(decision), steps=sample_from_step)
    return replace(history, speed=speed, move=move)


def _is_crash(incident: Incident) -> bool:
    """Return whether the node of an incident's blamed rank may be at fault."""
    if incident.blamed_rank is None:
        return False
    # A hang counts only if its cause is unknown. One that is classed as infrastructure comes from a
    # SIGSTOP or an injected fault, and says nothing about the node.
    if incident.cause == FailureCause.HANG:
        return incident.kind is FailureClass.UNKNOWN
    return gives_strike(incident)


def _add_crashes(
    decision: JobDecision, history: NodeHistory, incidents: Sequence[Incident]
) -> NodeHistory:
    """Add the new crashes among ``incidents`` to the history, and drop the old ones.

    An incident counts only after the job has recovered from it, because its blame may change until
    then. Several incidents that end with the same recovery count as one crash.
    """
    closed = (
        incident
        for incident in incidents
        if incident.recovered_at is not None and incident.key > history.incidents_seen
    )
    new_crashes = list(filter(_is_crash, closed))
    by_recovery_time = {
        incident.recovered_at: CrashRecord(incident.blamed_node, decision.now, _trained_s(decision))
        for incident in new_crashes
        if incident.blamed_node
    }
    crashes = tuple(
        crash
        for crash in (*history.crashes, *by_recovery_time.values())
        if decision.now - crash.at < STRIKE_LIFE_S
    )
    return replace(
        history,
        crashes=crashes[-KEPT_CRASHES:],
        incidents_seen=max(
            (incident.key for incident in new_crashes), default=history.incidents_seen
        ),
    )


# before the move


def _move_for_outlier(
    decision: JobDecision, history: NodeHistory, report: GroupReport, places: NodesByRank
) -> TrialMove | None:
    """Announce and return a move off the node whose replica has just differed from the others."""
    incident = report.incidents[-1] if report.incidents else None
    if incident is None or incident.cause != FailureCause.REPLICAS_DIFFER:
        return None
    rank = _find_rank(places, incident.blamed_node)
    is_known = incident.key <= decision.job.turn.node_history.incidents_seen
    is_moving = history.move is not None and history.move.node.node_id == incident.blamed_node
    if rank is None or is_known or is_moving:
        return None
    _announce_move(decision, f"the replica on node {places[rank].label} has differed")
    return TrialMove(places[rank], rank, proof_s=MIN_PROOF_S)


def _move_for_crashes(
    decision: JobDecision, history: NodeHistory, places: NodesByRank
) -> TrialMove | None:
    """Announce and return a move off the node with by far the most crashes; None if none is due."""
    move = history.move
    awaits_such_move = move and not move.successor and not move.is_for_speed
    if len(history.crashes) < MIN_CRASHES or awaits_such_move:
        return None
    crashes_by_node = Counter(crash.node_id for crash in history.crashes)
    (node_id, count), *others = crashes_by_node.most_common()
    # "By far" means MIN_CRASHES times as many as any other node. If no other node has any, the
    # default of 1 still requires MIN_CRASHES.
    runner_up_count = max((other_count for _, other_count in others), default=1)
    if count < MIN_CRASHES * runner_up_count:
        return None
    rank = _find_rank(places, node_id)
    if rank is None:
        return None
    # A failed move is recorded under the node that it led to. If the crashes have recently followed
    # the job to this node, another move would not help either.
    if any(
        result.node_id == node_id and not result.is_for_speed
        for result in _recent_failed_moves(decision, history)
    ):
        return None
    # The job counts as well once it has trained for several times its longest gap between crashes.
    crash_times = [crash.trained_s for crash in history.crashes if crash.node_id == node_id]
    longest_gap_s = max(later - earlier for earlier, later in pairwise(crash_times))
    _announce_move(decision, f"ranks have failed {count} times on node {places[rank].label}")
    return TrialMove(places[rank], rank, proof_s=max(MIN_PROOF_S, PROOF_GAPS * longest_gap_s))


def _move_for_speed(
    decision: JobDecision, history: NodeHistory, places: NodesByRank
) -> TrialMove | None:
    """Announce and return a move off a slow node that has cost too much; None if none is due."""
    speed = history.speed
    move = history.move
    if speed.lost_s < tolerated_loss_s(decision.job):
        return None
    # A job has one move at a time. This one may replace only a move for crashes that has already
    # taken place.
    if move and (move.is_for_speed or not move.successor):
        return None
    # A recent failed move for speed rules out another, whatever its node, because many ranks may
    # just have more work.
    if any(result.is_for_speed for result in _recent_failed_moves(decision, history)):
        return None
    # Unlike crashes, slowness is no reason to move a job that would lose steps.
    if not _moves_without_loss(decision.job):
        return None
    rank = _find_rank(places, speed.slow_node_id)
    if rank is None:
        return None
    _announce_move(
        decision,
        f"waiting for a slow rank on node {places[rank].label} has cost "
        f"{format_duration(speed.lost_s)}",
    )
    # The move will be judged by comparing the new step times with ``slow_step_s``.
    return TrialMove(
        places[rank],
        rank,
        proof_s=2 * speed.lost_s,
        slow_step_s=speed.step_times[-1],
        trained_s=_trained_s(decision),
    )


def _find_rank(places: NodesByRank, node_id: str | None) -> int | None:
    """Return a rank that runs on this node, or None if the job does not train there."""
    return next((rank for rank, place in places.items() if place.node_id == node_id), None)


def _recent_failed_moves(decision: JobDecision, history: NodeHistory) -> list[MoveResult]:
    return [
        result
        for result in history.results
        if not result.has_helped and decision.now - result.at < REPEAT_MOVE_AFTER_S
    ]


def _announce_move(decision: JobDecision, trouble: str) -> None:
    when = "as soon as" if _moves_without_loss(decision.job) else "at its next failure, if"
    decision.add_event(
        EventReason.NODES_CHANGING,
        f"{trouble}. The job tries another node {when} one is free, and trains on until then",
    )


def _await_move(
    decision: JobDecision, history: NodeHistory, move: TrialMove, places: NodesByRank
) -> NodeHistory:
    """Follow a move that the job has asked for, and return the new history.

    If the job has left the node, note the successor, and measure afresh. If the trouble has ended
    there, drop the move. Otherwise keep waiting.
    """
    if _find_rank(places, move.node.node_id) is None:
        history = replace(
            history,
            crashes=(),
            speed=replace(history.speed, step_times=(), slow_node_id=None, lost_s=0.0),
        )
        successor = places.get(move.rank)
        # There is no other node to test if the job has shrunk, or the same node has only restarted.
        if successor is None or successor.label == move.node.label:
            return replace(history, move=None)
        return replace(
            history, move=replace(move, successor=successor, trained_s=_trained_s(decision))
        )
    if move.is_for_speed:
        has_trouble_ended = history.speed.slow_node_id != move.node.node_id
    else:
        has_crashes = any(crash.node_id == move.node.node_id for crash in history.crashes)
        has_trouble_ended = _has_trained_enough(decision, history, move) or not has_crashes
    if not has_trouble_ended:
        return replace(history, move=_report_wait(decision, move))
    decision.add_event(
        EventReason.NODES_CHANGING,
        f"node {move.node.label} no longer stands out, so the job stays there",
    )
    return replace(
        history,
        move=None,
        crashes=tuple(crash for crash in history.crashes if crash.node_id != move.node.node_id),
    )


def _report_wait(decision: JobDecision, move: TrialMove) -> TrialMove:
    """Warn once if the job has long waited for a free node to replace its slow one.

    The usual warning about a slowdown does not cover this: if the node was slow from the start,
    there is no earlier speed to compare with.
    """
    if (
        not move.is_for_speed
        or move.is_wait_reported
        or _trained_s(decision) - move.trained_s < LONG_WAIT_S
    ):
        return move
    advice = f"Free or add a node, or see `keepstep usage {decision.job.id}`"
    decision.add_event(
        EventReason.SLOWDOWN,
        f"the job keeps waiting for node {move.node.label} in each step, "
        f"and has no other node to try. {advice}",
    )
    return replace(move, is_wait_reported=True)


# after the move


def _has_trained_enough(decision: JobDecision, history: NodeHistory, move: TrialMove) -> bool:
    """Return whether the job has trained for long enough to judge the move.

    For crashes, that time starts again with each new crash.
    """
    if move.is_for_speed:
        return (
            _trained_s(decision) - move.trained_s >= move.proof_s
            and len(history.speed.step_times) >= ENOUGH_SAMPLES
        )
    quiet_since_s = max([move.trained_s, *(crash.trained_s for crash in history.crashes)])
    return _trained_s(decision) - quiet_since_s >= move.proof_s


def _judge_move(
    decision: JobDecision, history: NodeHistory, move: TrialMove, places: NodesByRank
) -> NodeHistory:
    """Decide whether a move has helped, and record the result. Do nothing if it is too early.

    A move for crashes has helped unless they return on the new node. A move for speed has helped if
    the steps are clearly faster, and the new node is not the slow one.
    """
    old_node = move.node
    new_node = move.successor
    speed = history.speed
    assert new_node is not None
    # If the job uses the old node again, the move no longer tests that node, so drop it.
    if _find_rank(places, old_node.node_id) is not None:
        return replace(history, move=None)
    if move.slow_step_s is None:  # it moved because of crashes
        new_crashes = [crash for crash in history.crashes if crash.node_id == new_node.node_id]
        has_trouble_followed = len(new_crashes) >= RETURNED_CRASHES
        if not (has_trouble_followed or _has_trained_enough(decision, history, move)):
            return history
        has_helped = not has_trouble_followed
    elif _has_trained_enough(decision, history, move):
        has_trouble_followed = speed.slow_node_id == new_node.node_id
        has_helped = (
            not has_trouble_followed
            and median(speed.step_times) <= (1 - NOISE_SHARE) * move.slow_step_s
        )
    else:
        return history
    # If the new node is a suspect itself, the trouble there proves nothing about the script.
    blames_script = has_trouble_followed and new_node.node_id not in history.avoided
    text = _describe_result(decision, move, has_helped, blames_script)
    decision.add_event(EventReason.NODES_CHANGED, text)
    # A move that has helped blames the old node. A failed one is recorded under the new node, so
    # that the job does not leave that one for the same trouble.
    judged_node = old_node if has_helped else new_node
    result = MoveResult(judged_node.node_id, decision.now, move.is_for_speed, has_helped)
    return replace(history, move=None, results=(*history.results, result)[-KEPT_RESULTS:])


def _describe_result(
    decision: JobDecision, move: TrialMove, has_helped: bool, blames_script: bool
) -> str:
    """Return the event message for a judged move.

    ``blames_script``: the trouble has followed the rank to a node that was not suspect.
    """
    name = move.node.label
    if has_helped:
        return (
            f"the job has trained well since it left node {name}, so it avoids that node. "
            f"See `keepstep node get {name}`"
        )
    cause = ""
    if blames_script:
        cause = (
            " The trouble has followed the rank, so your script or its data is the likely cause."
        )
    command = f"`keepstep {'usage' if move.is_for_speed else 'incidents'} {decision.job.id}`"
    return (
        f"leaving node {name} did not help.{cause} KeepStep blames no node, "
        f"and does not repeat this move for a day. See {command}"
    )
