"""PURE: holds back the success of a group until its outputs are stored.

The group stays in TRAINING meanwhile. So the loss of an agent or a node is a failure like any other, and the ranks run again.
"""

from __future__ import annotations

from dataclasses import replace

from workers.contract.messages import FailureClass
from workers.policy.diagnosis.verdict import Verdict
from workers.policy.model.actions import StoreOutputs
from workers.policy.model.causes import Cause
from workers.policy.model.group import REPEAT_S, Decision, Group, Stage, Turn
from workers.policy.model.observation import Observation, storage_problem
from workers.policy.recovery.on_failure import fail


def await_outputs(group: Group, seen: Observation, now: float) -> Turn | None:
    """Decide for a group whose ranks have all exited with code 0. None: it may succeed."""
    if not group.spec.outputs:
        return None
    result = seen.outputs
    problem = storage_problem(group, seen, needs_writes=True)
    if group.storage_wait is not None and problem is None:
        return replace(group, storage_wait=None)
    if result is None or result.generation != group.generation.number:
        if group.end is not None:
            return group.go(Stage.ENDING, now)
        if problem is not None:
            group = group.waiting_for_storage(now, problem)
        return Decision(group, (StoreOutputs(group.generation.number),), "StoringOutputs", now + REPEAT_S)
    if result.problem is None:
        return None
    cause, what = (
        (Cause.INCOMPLETE, "the job is incomplete") if result.kind is FailureClass.USER else (Cause.OUTPUTS, "its outputs were not stored")
    )
    return fail(group, now, Verdict(result.kind, cause, None, f"all ranks exited with code 0, but {what}: {result.problem}", cause, now))
