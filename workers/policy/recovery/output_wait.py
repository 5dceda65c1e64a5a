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


def await_outputs(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Store the outputs of ranks that have all exited with code 0, or handle a failure to do so.

    Returns None once they are stored, or if the job has none. The group may then succeed.
    """
    if not group.spec.outputs:
        return None
    result = observation.outputs
    storage_problem = find_storage_problem(group, observation, needs_writes=True)
    # Storage works again, so end the wait. The caller decides again with the new state.
    if group.storage_wait is not None and storage_problem is None:
        return replace(group, storage_wait=None)
    if result is None or result.generation != group.generation.number:  # no answer yet
        # A request to end does not wait for the outputs.
        if group.end_request is not None:
            return group.enter_stage(CoordinatorState.ENDING, now)
        if storage_problem is not None:
            group = group.with_storage_wait(now, storage_problem)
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
