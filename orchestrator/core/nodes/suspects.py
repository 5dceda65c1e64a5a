"""Finds nodes that look healthy but keep failing jobs, or keep leaving the cluster. PURE.

Invariants
- A job can cause or forge any strike. So strikes cordon a node only if they come from several
  projects and several users.
- The last nodes of a cluster are not cordoned on suspicion, unless they would fail the whole queue.

A strike is a failure of a job that counts against a node. A witness is an independent party whose
jobs have given strikes.

A node flaps if it keeps leaving the cluster, and ``record.losses`` has the times at which Ray lost
it. A drill is a fault that was injected on purpose.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from orchestrator.core.model.entities import Job
from orchestrator.core.model.node_history import MoveResult
from orchestrator.core.nodes.records import (
    DAY,
    JobSubmitter,
    NodeChange,
    NodeReason,
    NodeRecord,
    NodeStrike,
    ServerCondition,
)
from workers.contract.health import Condition, HealthAction
from workers.contract.messages import FailureClass, Incident
from workers.policy.diagnosis.verdict import KILLS

LAUNCH_CAUSES = frozenset({"cannot_start", "start_timeout"})
LOSS_CAUSES = frozenset({"agent_lost", "node_lost"})
STORAGE_CAUSES = LAUNCH_CAUSES | {"hang"}  # a missing mount explains these
MOVE_CAUSE = "trial_move"
STRIKE_CAUSES = LAUNCH_CAUSES | LOSS_CAUSES | {"signal", "hang", "hardware", "replicas_differ"}
SUSPECT_AT_ONCE = {  # by cause, the message
    MOVE_CAUSE: "A job was slow or kept failing on it, and is well on another node.",
    "replicas_differ": "A job's replica on it differed from those of most other ranks.",
}
HALF_LIFE_S = 3 * DAY
STRIKE_LIFE_S = 7 * DAY
SUSPECT_SCORE = 1 + 0.5 ** (DAY / HALF_LIFE_S)  # two jobs within a day
# Attempts within a day. A job keeps getting the only free node, and fails after its fourth attempt.
FAILED_LAUNCHES = 3
SAME_OUTAGE_S = 60.0
HOUR = 3600.0
MAX_STRIKES = 50  # kept per node
FLAPS = 3
FLAP_WINDOW_S = 600.0
# A cordon on suspicion must leave this many nodes. A node that cannot start jobs is worth less than
# one that sometimes fails them.
KEEP_NODES = 2
KEEP_NODES_AFTER_LAUNCHES = 1
# If so many cannot start jobs, the queue is better off waiting, even for the last node.
QUEUE_WITNESSES = 3
QUEUE_WINDOW_S = 600.0
# After its last failed launch on a suspect node, a project waits this long for other nodes.
BARRED_S = HOUR


def gives_strike(incident: Incident) -> bool:
    """Return whether an incident counts against the node that it blames.

    It counts if a faulty node could have caused it. Drills, errors of the job, and kills by a
    person or another program do not count.
    """
    # A shell exits with 128 + n after signal n.
    signal = incident.signal or max(0, (incident.exit_code or 0) - 128)
    # A network error does not count, because either end of the link may be at fault.
    plausible = incident.cause in STRIKE_CAUSES or (signal > 0 and incident.cause != "network")
    return (
        plausible
        and incident.kind is FailureClass.INFRASTRUCTURE
        and incident.drill is None
        and signal not in KILLS
    )


def add_strikes(
    change: NodeChange,
    incidents: Iterable[tuple[int, Incident]],
    bundles: Mapping[str, str | None],
    submitters: Mapping[str, JobSubmitter],
) -> list[NodeStrike]:
    """Count the ``incidents`` that blame this node, each with its id, and drop old strikes.

    Return the new strikes. ``bundles`` has the hash of each job's code and ``submitters`` its
    project and user, both by job id.
    """
    new_strikes = []
    now = change.now
    for incident_id, incident in incidents:
        if incident_id <= change.record.incidents_seen or not gives_strike(incident):
            continue
        change.set(incidents_seen=incident_id)
        # A node without the shared storage is kept out already, and that explains these failures.
        is_explained = change.record.lacks_storage and incident.cause in STORAGE_CAUSES
        if not is_explained:
            # The hash of the job's code lets us notice a program that fails on other nodes too.
            program = bundles.get(incident.job_id) or incident.job_id
            submitter = submitters.get(incident.job_id)
            new_strikes.append(
                NodeStrike(
                    min(incident.at, now),
                    incident.job_id,
                    incident.attempt,
                    incident.cause,
                    program,
                    submitter,
                )
            )
            # All users can read this event, so it must not quote the job's error.
            change.log(NodeReason.STRIKE, f"{incident.job_id} failed here ({incident.cause})")
    strikes = tuple(
        strike
        for strike in (*change.record.strikes, *new_strikes)
        if now - strike.at < STRIKE_LIFE_S
    )
    change.set(
        strikes=strikes[-MAX_STRIKES:],
        losses=tuple(at for at in change.record.losses if now - at < FLAP_WINDOW_S),
    )
    return new_strikes


def add_move_strike(change: NodeChange, job: Job, result: MoveResult, is_busy: bool) -> None:
    """Give this node a strike because ``job`` was slow or failing here, but runs well elsewhere.

    ``result`` is the outcome of moving the job away. Slowness does not count if the node
    ``is_busy``, because its other jobs may have been the cause.
    """
    if result.at <= change.record.moves_seen:  # it was counted in an earlier pass
        return
    change.set(moves_seen=result.at)
    if not (result.is_for_speed and is_busy):
        strike = NodeStrike(
            result.at,
            job.id,
            job.attempt,
            MOVE_CAUSE,
            job.spec.bundle or job.id,
            JobSubmitter(job.project, job.user),
        )
        change.set(strikes=(*change.record.strikes, strike))
        change.log(
            NodeReason.STRIKE,
            f"{job.id} {'was slow' if result.is_for_speed else 'kept failing'} here, "
            "and is well on another node",
        )


def find_excused_strikes(records: Iterable[NodeRecord]) -> set[NodeStrike]:
    """Return the strikes whose program failed the same way on another node, within an hour or two.

    Then the program is the likelier cause, not the node.
    """
    strikes = [
        (record.name, strike)
        for record in records
        for strike in record.strikes
        if strike.cause != "node_lost"
    ]
    # The names of the nodes by program, cause and hour. A strike also counts in the adjacent hours.
    nodes: dict[tuple[str, str, float], set[str]] = {}
    for name, strike in strikes:
        hour = strike.at // HOUR
        for near_hour in (hour - 1, hour, hour + 1):
            nodes.setdefault((strike.program, strike.cause, near_hour), set()).add(name)
    return {
        strike
        for _, strike in strikes
        if len(nodes[strike.program, strike.cause, strike.at // HOUR]) > 1
    }


def _once_per_outage(strikes: Iterable[NodeStrike]) -> list[NodeStrike]:
    """Drop repeated strikes for the same loss of a node, which every job on it reports."""
    kept: list[NodeStrike] = []
    for strike in strikes:
        if not any(
            {strike.cause, other.cause} <= LOSS_CAUSES and abs(strike.at - other.at) < SAME_OUTAGE_S
            for other in kept
        ):
            kept.append(strike)
    return kept


def score_strikes(strikes: Iterable[NodeStrike], now: float) -> float:
    """Return the number of different jobs in ``strikes``, which must be oldest first.

    Each job counts less with the age of its newest strike: half after ``HALF_LIFE_S``.
    """
    weight_by_job = {
        strike.job_id: 0.5 ** (max(0.0, now - strike.at) / HALF_LIFE_S) for strike in strikes
    }
    return sum(weight_by_job.values(), 0.0)


def count_witnesses(strikes: Iterable[NodeStrike]) -> int:
    """Return how many independent parties gave these strikes.

    One project is one party, and so is one user.
    """
    submitters = {strike.submitter for strike in strikes if strike.submitter is not None}
    return min(len({one.project for one in submitters}), len({one.user for one in submitters}))


def barred_projects(record: NodeRecord, now: float) -> set[str]:
    """Return the projects whose jobs recently could not start on this suspect node.

    Their jobs should wait for other nodes. A node that fails every launch is always the first to be
    free again, so they would keep landing on it.
    """
    if record.suspicion is None:
        return set()
    launches = [
        strike
        for strike in record.strikes
        if strike.cause in LAUNCH_CAUSES and now - strike.at < BARRED_S
    ]
    return {strike.submitter.project for strike in launches if strike.submitter is not None}


def judge_node(
    change: NodeChange, excused: Collection[NodeStrike], others: int, is_needed: bool
) -> None:
    """Begin or end the node's conditions Suspect and Flapping.

    ``excused``: strikes that do not count, see ``find_excused_strikes``. ``others``: how many other
    nodes take jobs. ``is_needed``: a job cannot do without it, so flapping only warns.
    """
    record = change.record
    # ``found`` has the conditions that the server has set earlier, which may have to end now.
    if not (record.strikes or record.losses or record.found):
        return
    # KeepStep has already cordoned the node. Pretend that enough other nodes remain, so that a
    # shrinking cluster does not lift the cordon.
    if record.automatic is not None:
        others = KEEP_NODES
    strikes = _once_per_outage(strike for strike in record.strikes if strike not in excused)
    change.set_condition(ServerCondition.SUSPECT, _detect_suspect(strikes, others, change.now))
    # With 0 other nodes, the condition only warns.
    flapping = _detect_flapping(record, 0 if is_needed else others, change.now)
    change.set_condition(ServerCondition.FLAPPING, flapping)


def _detect_suspect(strikes: Sequence[NodeStrike], others: int, now: float) -> Condition | None:
    """Return the condition Suspect if a node's strikes call for it, else None.

    A node is suspect if jobs keep failing to start on it, if several jobs have failed on it, or
    after one decisive strike. ``SUSPECT_SCORE`` stands for two jobs within a day. ``others``: how
    many other nodes take jobs. The condition cordons the node only if several witnesses confirm it,
    and enough nodes remain.
    """
    failed_launches = [strike for strike in strikes if strike.cause in LAUNCH_CAUSES]
    failed_attempts = {
        (strike.job_id, strike.attempt) for strike in failed_launches if now - strike.at < DAY
    }
    decisive = [
        strike
        for strike in strikes
        if strike.cause in SUSPECT_AT_ONCE and now - strike.at < HALF_LIFE_S
    ]
    if (
        score_strikes(failed_launches, now) >= SUSPECT_SCORE
        or len(failed_attempts) >= FAILED_LAUNCHES
    ):
        strikes = failed_launches
        min_others = KEEP_NODES_AFTER_LAUNCHES
        reason = "FailedLaunches"
        failure_verb = "could not start"
        just_failed = [
            strike
            for strike in failed_launches
            if strike.cause == "cannot_start" and now - strike.at < QUEUE_WINDOW_S
        ]
        if count_witnesses(just_failed) >= QUEUE_WITNESSES:
            min_others = 0  # it would fail the whole queue, so cordon even the last node
    elif score_strikes(strikes, now) >= SUSPECT_SCORE:
        min_others = KEEP_NODES
        reason = "FailedJobs"
        failure_verb = "failed"
    elif decisive:
        return _warn_after_one_strike(decisive[-1], now)
    else:
        return None
    cause_by_job = {strike.job_id: strike.cause for strike in strikes}
    message = (
        f"{len(cause_by_job)} different jobs {failure_verb} on it."
        if len(cause_by_job) > 1
        else f"A job {failure_verb} on it in {len(failed_attempts)} attempts."
    )
    evidence = ", ".join(f"{job} ({cause})" for job, cause in list(cause_by_job.items())[-5:])
    remedy = f"Find the cause with `keepstep incidents {strikes[-1].job_id}` and repair it."
    is_confirmed = (
        count_witnesses(strike for strike in strikes if now - strike.at < HALF_LIFE_S) > 1
    )
    return ServerCondition.SUSPECT.condition(
        _choose_action(is_confirmed, others, min_others), reason, message, remedy, now, evidence
    )


def _warn_after_one_strike(strike: NodeStrike, now: float) -> Condition:
    """Return the condition Suspect for a strike that is enough by itself.

    It only warns, because a single job could fake such a strike.
    """
    job_id = strike.job_id
    message = SUSPECT_AT_ONCE[strike.cause]
    remedy = f"Find the cause with `keepstep events {job_id}` and repair it."
    return ServerCondition.SUSPECT.condition(
        HealthAction.WARN, "FailedJobs", message, remedy, now, f"{job_id} ({strike.cause})"
    )


def _detect_flapping(record: NodeRecord, others: int, now: float) -> Condition | None:
    """Return the condition Flapping if the node keeps leaving the cluster, else None.

    ``others``: how many other nodes take jobs.
    """
    # Ray misses short outages, so count the losses that jobs have reported too. Every job on the
    # node reports the same one, so take the highest count instead of the sum.
    reported = [
        strike
        for strike in record.strikes
        if strike.cause == "node_lost" and now - strike.at < FLAP_WINDOW_S
    ]
    by_job = Counter(strike.job_id for strike in reported)
    losses = max([len(record.losses), *by_job.values()])
    if losses < FLAPS:
        return None
    message = f"It was lost {losses} times within {FLAP_WINDOW_S / 60:g} minutes."
    remedy = "Check its network link, its power and the log of its `keepstep join`, service or pod."
    # A single job could forge its reports, so Ray or a second witness must confirm them.
    is_confirmed = len(record.losses) >= FLAPS or count_witnesses(reported) > 1
    return ServerCondition.FLAPPING.condition(
        _choose_action(is_confirmed, others, KEEP_NODES), "RepeatedLosses", message, remedy, now
    )


def _choose_action(is_confirmed: bool, others: int, min_others: int) -> HealthAction:
    """Cordon a node only if its fault is confirmed, and enough other nodes take jobs."""
    return HealthAction.CORDON if is_confirmed and others >= min_others else HealthAction.WARN
