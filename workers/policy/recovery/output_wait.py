"""PURE: holds back the success of a group until its outputs are stored.

The group stays in TRAINING meanwhile. So the loss of an agent or a node is a failure like any
other, and the ranks run again.
"""

from __future__ import annotations

from dataclasses import replace

from workers.contract.messages import FailureClass
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.actions import StoreOutputs
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision, Transition
from workers.policy.model.observation import GroupObservation, find_storage_problem
from workers.policy.recovery.on_failure import handle_failure


def await_outputs(group: Group, seen: GroupObservation, now: float) -> Transition | None:
    """Decide for a group whose ranks have all exited with code 0. None: it may succeed."""
    if not group.spec.outputs:
        return None
    result = seen.outputs
    problem = find_storage_problem(group, seen, needs_writes=True)
    if group.storage_wait is not None and problem is None:
        return replace(group, storage_wait=None)
    if result is None or result.generation != group.generation.number:
        if group.end is not None:
            return group.go(CoordinatorState.ENDING, now)
        if problem is not None:
            group = group.waiting_for_storage(now, problem)
        return GroupDecision(
            group, (StoreOutputs(group.generation.number),), "StoringOutputs", now + REPEAT_S
        )
    if result.problem is None:
        return None
    if result.kind is FailureClass.USER:
        cause = FailureCause.INCOMPLETE
        what = "the job is incomplete"
    else:
        cause = FailureCause.OUTPUTS
        what = "its outputs were not stored"
    evidence = f"all ranks exited with code 0, but {what}: {result.problem}"
    verdict = FailureVerdict(
        result.kind, cause, rank=None, evidence=evidence, signature=cause, at=now
    )
    return handle_failure(group, now, verdict)
