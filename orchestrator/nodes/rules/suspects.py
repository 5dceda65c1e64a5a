"""Finds nodes that look healthy but keep failing jobs, or keep leaving the cluster. PURE.

A strike is a failure of a job that counts against a node. The cause may be in the job. So a program
that fails on several nodes gives none, and only a few nodes are ever out on suspicion.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from orchestrator.jobs.model.entities import Job
from orchestrator.nodes.model.records import (
    DAY,
    NodeChange,
    NodeReason,
    NodeRecord,
    NodeStrike,
    ServerCondition,
)
from orchestrator.scheduling.model import AvoidedNode, NodeTrouble
from workers.contract.health import Condition, HealthAction
from workers.contract.messages import FailureClass, Incident
from workers.policy.diagnosis.verdict import KILLS

LAUNCH_CAUSES = frozenset({"cannot_start"})
LOSS_CAUSES = frozenset({"agent_lost", "node_lost"})  # every job on the node reports the same one
STORAGE_CAUSES = LAUNCH_CAUSES | {"hang"}  # a missing mount explains these
STRIKE_CAUSES = LAUNCH_CAUSES | LOSS_CAUSES | {"signal", "hang", "hardware", "replicas_differ"}
DECISIVE_CAUSES = frozenset({"replicas_differ", *NodeTrouble})  # one is enough for a check
MAX_STRIKES = 3
STRIKE_LIFE_S = DAY
KEPT_STRIKES = 50
FLAPS = 3
FLAP_WINDOW_S = 600.0


def gives_strike(incident: Incident) -> bool:
    """Return whether a faulty node could have caused the incident.

    Drills, errors of the job, and kills by a person or another program do not count.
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


def blame_for_incident(
    change: NodeChange, incident_id: int, incident: Incident, bundle: str | None
) -> None:
    """Give the node a strike for an incident, once. ``bundle``: the hash of the job's code."""
    if incident_id <= change.record.incidents_seen or not gives_strike(incident):
        return
    change.set(incidents_seen=incident_id)
    if not (change.record.lacks_storage and incident.cause in STORAGE_CAUSES):
        at = min(incident.at, change.now)
        program = bundle or incident.job_id
        _add_strike(change, NodeStrike(at, incident.job_id, incident.cause, program))


def blame_for_avoidance(change: NodeChange, job: Job, avoided: AvoidedNode) -> None:
    """Give the node a strike because the job avoids it, once."""
    if avoided.at > change.record.avoided_at:
        change.set(avoided_at=avoided.at)
        program = job.spec.bundle or job.id
        _add_strike(change, NodeStrike(avoided.at, job.id, avoided.trouble.value, program))


def _add_strike(change: NodeChange, strike: NodeStrike) -> None:
    change.set(strikes=(*change.record.strikes, strike)[-KEPT_STRIKES:])
    # All users can read this event, so it must not quote the job's error.
    change.log(NodeReason.STRIKE, f"{strike.job_id} had trouble here ({strike.cause})")


def find_excused_programs(records: Iterable[NodeRecord]) -> set[tuple[str, str]]:
    """Return each (program, cause) that has given strikes to several nodes."""
    node_counts = Counter(
        key for record in records for key in {(one.program, one.cause) for one in record.strikes}
    )
    return {key for key, count in node_counts.items() if count > 1}


def judge_node(
    change: NodeChange, excused: Collection[tuple[str, str]], may_cordon: bool, is_needed: bool
) -> None:
    """Drop old strikes and losses, and begin or end the conditions Suspect and Flapping.

    ``may_cordon``: the cluster can spare the node. ``is_needed``: a job cannot do without it, so
    flapping only warns.
    """
    record = change.record
    now = change.now
    if not (record.strikes or record.losses or record.server_conditions):
        return
    strikes = tuple(strike for strike in record.strikes if now - strike.at < STRIKE_LIFE_S)
    losses = tuple(at for at in record.losses if now - at < FLAP_WINDOW_S)
    change.set(strikes=strikes, losses=losses)
    counted = [
        strike
        for strike in strikes
        if strike.cause not in LOSS_CAUSES and (strike.program, strike.cause) not in excused
    ]
    change.set_condition(ServerCondition.SUSPECT, _detect_suspect(counted, may_cordon, now))
    flapping = _detect_flapping(change.record, may_cordon and not is_needed, now)
    change.set_condition(ServerCondition.FLAPPING, flapping)


def _detect_suspect(
    strikes: Sequence[NodeStrike], may_cordon: bool, now: float
) -> Condition | None:
    """Return the condition Suspect if the strikes call for a check under load.

    It also cordons the node if several jobs have failed there, or jobs cannot start there.
    """
    has_many = len(strikes) >= MAX_STRIKES
    if not (has_many or any(strike.cause in DECISIVE_CAUSES for strike in strikes)):
        return None
    cause_by_job = {strike.job_id: strike.cause for strike in strikes}
    is_confirmed = has_many and (len(cause_by_job) > 1 or strikes[-1].cause in LAUNCH_CAUSES)
    return ServerCondition.SUSPECT.condition(
        HealthAction.CORDON if is_confirmed and may_cordon else HealthAction.WARN,
        "FailedJobs",
        "Jobs have failed or run slowly on it.",
        f"Find the cause with `keepstep events {strikes[-1].job_id}` and repair it.",
        now,
        evidence=", ".join(f"{job} ({cause})" for job, cause in list(cause_by_job.items())[-5:]),
    )


def count_losses(record: NodeRecord, now: float) -> int:
    """Return how often the node was lost recently. Ray misses short outages that jobs notice."""
    if not record.strikes:
        return len(record.losses)
    by_job = Counter(
        strike.job_id
        for strike in record.strikes
        if strike.cause == "node_lost" and now - strike.at < FLAP_WINDOW_S
    )
    return max([len(record.losses), *by_job.values()])


def _detect_flapping(record: NodeRecord, may_cordon: bool, now: float) -> Condition | None:
    losses = count_losses(record, now)
    if losses < FLAPS:
        return None
    return ServerCondition.FLAPPING.condition(
        HealthAction.CORDON if may_cordon else HealthAction.WARN,
        "RepeatedLosses",
        f"It was lost {losses} times within {FLAP_WINDOW_S / 60:g} minutes.",
        "Check its network link, its power and the log of its `keepstep join`, service or pod.",
        now,
    )
