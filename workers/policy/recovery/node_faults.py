"""PURE: adds the faults that a coordinator finds itself to the server's, and blames broken nodes.

The server learns of a fault only at a monitor's next poll. By then, ranks would have restarted.
"""

from collections.abc import Iterable
from dataclasses import replace

from workers.contract.health import NodeFault
from workers.contract.messages import FailureClass, NodePlace
from workers.contract.names import short_id
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.actions import ReadHealth
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, GroupDecision, wait
from workers.policy.model.observation import GroupObservation
from workers.policy.recovery.budget import FAULT_SIGNATURE

STUCK_S = 40.0  # a healthy process may need this long to free its memory after SIGKILL
LATE_FAULT_S = 10.0  # after a GPU's error, a monitor may need this long to find its fault
STUCK = NodeFault("a process survives SIGKILL; reboot it", is_fatal=True)


def await_health(
    group: Group, observation: GroupObservation, verdict: FailureVerdict, now: float
) -> GroupDecision | None:
    """Put off the verdict on a failure that a GPU may have caused, until the monitors have looked.

    A broken GPU causes all kinds of errors, also in the ranks of other nodes. If the error itself
    names the hardware, they keep looking for LATE_FAULT_S. An XID may follow the error, and a
    driver that has lost a GPU answers slowly.
    """
    uses_gpus = group.spec.resources.gpus_per_node > 0
    is_hardware = verdict.cause == FailureCause.HARDWARE
    if not is_hardware and (verdict.from_outside or not uses_gpus):
        return None
    generation = group.generation.number
    has_looked = observation.health is not None and observation.health.generation == generation
    is_unexplained = is_hardware and not group.membership.fault_by_index
    if has_looked and not (is_unexplained and now - verdict.at < LATE_FAULT_S):
        return None
    return wait(group, now, "ReadingHealth", ReadHealth(generation))


def add_own_faults(group: Group, observation: GroupObservation) -> GroupObservation:
    """Amend the server's assignment by fatal faults that were just read, and by stuck processes.

    Other faults are left to the server, which may have a reason to ignore them.
    """
    assignment = observation.assignment or group.membership.assignment
    # Without a word from the server, this is our own last result. Its processes may have ended.
    were_stuck = {index for index, fault in assignment.sick.items() if fault == STUCK}
    faults = {index: fault for index, fault in assignment.sick.items() if fault != STUCK}
    if observation.health and observation.health.generation == group.generation.number:
        found = observation.health.faults
        faults |= {index: fault for index, fault in found.items() if fault.is_fatal}
    for agent in observation.agents:
        status = agent.status
        known = faults.get(agent.index)
        # A process also hangs in the kernel while its storage does, and no other node would help.
        is_stuck = status and status.stuck_s > STUCK_S and not status.storage.read_problem
        if is_stuck and not (known and known.is_fatal):
            faults[agent.index] = STUCK
    if faults == assignment.sick:
        return observation
    draining = (assignment.draining - were_stuck).union(faults)
    return replace(observation, assignment=replace(assignment, sick=faults, draining=draining))


def judge_fatal_fault(
    group: Group, now: float, symptom: FailureVerdict | None = None
) -> FailureVerdict | None:
    """Return a verdict if an active node has a fatal fault. ``symptom``: how a rank has failed."""
    faults = group.membership.fault_by_index
    fatal = (place for place in group.broken_nodes if faults[place.index].is_fatal)
    place = next(fatal, None)
    return None if place is None else blame_fault(group, place, now, symptom)


def blame_fault(
    group: Group, place: NodePlace, now: float, symptom: FailureVerdict | None = None
) -> FailureVerdict:
    """Return the verdict that blames a node's fault. It keeps the ``symptom`` of a rank there."""
    (text,) = describe_faults(group, [place])
    verdict = FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.HARDWARE,
        rank=None,
        evidence=text,
        signature=FAULT_SIGNATURE + short_id(place.node_id),
        at=symptom.at if symptom else now,
        node=place.node_id,
        drill=group.membership.fault_by_index[place.index].drill,
    )
    blamed = group.report_of(symptom.rank) if symptom else None
    if symptom is None or blamed is None or blamed.node_index != place.index:
        return verdict
    if group.membership.fault_by_index[place.index].is_fatal:  # it explains any symptom
        symptom = replace(symptom, evidence=text, advice="", node=place.node_id)
    else:
        symptom = replace(symptom, advice=text)
    return replace(
        symptom,
        kind=verdict.kind,
        cause=verdict.cause,
        signature=verdict.signature,
        drill=symptom.drill or verdict.drill,
    )


def describe_faults(group: Group, places: Iterable[NodePlace]) -> list[str]:
    """Return a sentence for each of these nodes that has a fault."""
    faults = group.membership.fault_by_index
    return [
        f"node {place.label} has a fault: {faults[place.index].text.rstrip('.')}"
        for place in places
        if place.index in faults
    ]
