"""Finds nodes that look healthy but keep failing jobs, or keep leaving the cluster. PURE.

Invariants
- A job can cause or forge any strike. So strikes cordon a node only if they come from several
  projects and several users.
- The last nodes of a cluster are not cordoned on suspicion, unless they would fail the whole queue.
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
CAUSES = LAUNCH_CAUSES | LOSS_CAUSES | {"signal", "hang", "hardware", "replicas_differ"}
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
    """Return whether the node may be at fault.

    It is not for drills, errors of the job, and kills by a person or another program.
    """
    # A shell exits with 128 + n after signal n.
    signal = incident.signal or max(0, (incident.exit_code or 0) - 128)
    # Either end of a link may be at fault.
    plausible = incident.cause in CAUSES or (signal > 0 and incident.cause != "network")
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

    Return the new strikes.
    """
    new = []
    now = change.now
    for number, incident in incidents:
        if number <= change.record.incidents_seen or not gives_strike(incident):
            continue
        change.set(incidents_seen=number)
        if not (change.record.lacks_storage and incident.cause in STORAGE_CAUSES):
            program = bundles.get(incident.job_id) or incident.job_id
            submitter = submitters.get(incident.job_id)
            new.append(
                NodeStrike(
                    min(incident.at, now),
                    incident.job_id,
                    incident.attempt,
                    incident.cause,
                    program,
                    submitter,
                )
            )
            # All users read this, so no error text.
            change.log(NodeReason.STRIKE, f"{incident.job_id} failed here ({incident.cause})")
    strikes = tuple(
        strike for strike in (*change.record.strikes, *new) if now - strike.at < STRIKE_LIFE_S
    )
    change.set(
        strikes=strikes[-MAX_STRIKES:],
        losses=tuple(at for at in change.record.losses if now - at < FLAP_WINDOW_S),
    )
    return new


def add_move_strike(change: NodeChange, job: Job, result: MoveResult, is_busy: bool) -> None:
    """Give this node a strike because ``job`` has run well since it left.

    If other jobs hold the node, they may have slowed it down.
    """
    if result.at <= change.record.moves_seen:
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

    Then it is the likelier cause.
    """
    strikes = [
        (record.name, strike)
        for record in records
        for strike in record.strikes
        if strike.cause != "node_lost"
    ]
    nodes: dict[tuple[str, str, float], set[str]] = {}
    for name, strike in strikes:
        for hours in (-1, 0, 1):
            nodes.setdefault((strike.program, strike.cause, strike.at // HOUR + hours), set()).add(
                name
            )
    return {
        strike
        for _, strike in strikes
        if len(nodes[strike.program, strike.cause, strike.at // HOUR]) > 1
    }


def _once_per_outage(strikes: Iterable[NodeStrike]) -> list[NodeStrike]:
    """Every job on a node reports its loss. Keep only the first report."""
    kept: list[NodeStrike] = []
    for strike in strikes:
        if not any(
            {strike.cause, other.cause} <= LOSS_CAUSES and abs(strike.at - other.at) < SAME_OUTAGE_S
            for other in kept
        ):
            kept.append(strike)
    return kept


def score_strikes(strikes: Iterable[NodeStrike], now: float) -> float:
    """Return the number of different jobs in ``strikes`` (oldest first), each weighted by the age
    of its newest strike.
    """
    return sum(
        {
            strike.job_id: 0.5 ** (max(0.0, now - strike.at) / HALF_LIFE_S) for strike in strikes
        }.values(),
        0.0,
    )


def count_witnesses(strikes: Iterable[NodeStrike]) -> int:
    """Return how many independent parties gave these strikes.

    One project is one party, and so is one user.
    """
    submitters = {strike.submitter for strike in strikes if strike.submitter is not None}
    return min(len({one.project for one in submitters}), len({one.user for one in submitters}))


def barred_projects(record: NodeRecord, now: float) -> set[str]:
    """Return the projects whose jobs should wait for other nodes.

    A node that fails every launch is always the first to be free.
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
    """Begin or end the conditions Suspect and Flapping.

    ``excused``: see ``find_excused_strikes``. ``others``: other nodes that take jobs.

    ``is_needed``: see ``availability.find_needed_nodes``.
    """
    record = change.record
    if not (record.strikes or record.losses or record.found):
        return
    if record.automatic is not None:
        others = KEEP_NODES  # it is out already
    strikes = _once_per_outage(strike for strike in record.strikes if strike not in excused)
    change.set_condition(ServerCondition.SUSPECT, _detect_suspect(strikes, others, change.now))
    change.set_condition(
        ServerCondition.FLAPPING, _detect_flapping(record, 0 if is_needed else others, change.now)
    )


def _detect_suspect(strikes: Sequence[NodeStrike], others: int, now: float) -> Condition | None:
    launches = [strike for strike in strikes if strike.cause in LAUNCH_CAUSES]
    attempts = {(strike.job_id, strike.attempt) for strike in launches if now - strike.at < DAY}
    strong = [
        strike
        for strike in strikes
        if strike.cause in SUSPECT_AT_ONCE and now - strike.at < HALF_LIFE_S
    ]
    if score_strikes(launches, now) >= SUSPECT_SCORE or len(attempts) >= FAILED_LAUNCHES:
        strikes = launches
        keep = KEEP_NODES_AFTER_LAUNCHES
        reason = "FailedLaunches"
        what = "could not start"
        if (
            count_witnesses(
                s for s in launches if s.cause == "cannot_start" and now - s.at < QUEUE_WINDOW_S
            )
            >= QUEUE_WITNESSES
        ):
            keep = 0
    elif score_strikes(strikes, now) >= SUSPECT_SCORE:
        keep = KEEP_NODES
        reason = "FailedJobs"
        what = "failed"
    elif strong:
        return _suspect_at_once(strong[-1], now)
    else:
        return None
    jobs = {strike.job_id: strike.cause for strike in strikes}
    message = (
        f"{len(jobs)} different jobs {what} on it."
        if len(jobs) > 1
        else f"A job {what} on it in {len(attempts)} attempts."
    )
    evidence = ", ".join(f"{job} ({cause})" for job, cause in list(jobs.items())[-5:])
    remedy = f"Find the cause with `keepstep incidents {strikes[-1].job_id}` and repair it."
    is_confirmed = (
        count_witnesses(strike for strike in strikes if now - strike.at < HALF_LIFE_S) > 1
    )
    return ServerCondition.SUSPECT.condition(
        _action(is_confirmed, others, keep), reason, message, remedy, now, evidence
    )


def _suspect_at_once(strike: NodeStrike, now: float) -> Condition:
    """It only warns, because one job can stage all of this."""
    job_id = strike.job_id
    message = SUSPECT_AT_ONCE[strike.cause]
    remedy = f"Find the cause with `keepstep events {job_id}` and repair it."
    return ServerCondition.SUSPECT.condition(
        HealthAction.WARN, "FailedJobs", message, remedy, now, f"{job_id} ({strike.cause})"
    )


def _detect_flapping(record: NodeRecord, others: int, now: float) -> Condition | None:
    # Ray misses short outages, and every job on the node reports the same one. So the witness that
    # saw the most counts.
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
    is_confirmed = len(record.losses) >= FLAPS or count_witnesses(reported) > 1
    return ServerCondition.FLAPPING.condition(
        _action(is_confirmed, others, KEEP_NODES), "RepeatedLosses", message, remedy, now
    )


def _action(is_confirmed: bool, others: int, keep: int) -> HealthAction:
    return HealthAction.CORDON if is_confirmed and others >= keep else HealthAction.WARN
