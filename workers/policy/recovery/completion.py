"""PURE: decides whether ranks that have all exited with code 0 have done their job.

The group stays in ``Training`` until its outputs are stored. So the loss of an agent or a node
meanwhile is a failure like any other, and the ranks run again.
"""

from __future__ import annotations

import math

from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.incidents import mark_training
from workers.policy.diagnosis.rank_progress import find_training_start
from workers.policy.diagnosis.verdict import FailureVerdict, judge_success, judge_unseen_files
from workers.policy.endings import SUCCESS, end_after_grace
from workers.policy.model.actions import StoreOutputs
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, GroupDecision, Stop, wait
from workers.policy.model.observation import (
    GroupObservation,
    find_storage_problem,
    list_lost_agents,
)
from workers.policy.preemption import end_undersized_group
from workers.policy.recovery.on_failure import handle_failure

FILES_S = 60.0  # for nodes to report which of ``success.files`` exist


def check_completion(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> GroupDecision | Stop | None:
    """End the attempt of a script that has finished. Return None while it runs."""
    all_exited = len(ranks) == group.spec.world_size and all(rank.exit_code == 0 for rank in ranks)
    # On fewer nodes than requested, the script must allow that by the time it trains or exits.
    if group.is_too_small:
        is_training = (find_training_start(group, ranks, now) or math.inf) <= now
        if all_exited or is_training:
            why = "its script does not allow that; see `elastic` in `run.restore`"
            return end_undersized_group(group, why)
    return _handle_clean_exit(group, observation, ranks, now) if all_exited else None


def _handle_clean_exit(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> GroupDecision | Stop:
    """After all ranks have exited with code 0, check ``success`` and store the outputs."""
    spec = group.spec
    missing_by_node = [
        agent.status.missing_files
        for agent in observation.agents
        if agent.status and agent.status.missing_files is not None
    ]
    # A file needs to exist on only one node, so it is missing until some node has it.
    missing = tuple(
        name for name in spec.success.files if all(name in names for names in missing_by_node)
    )
    # Not all nodes have reported their files, and one of those may have what is missing.
    if missing and len(missing_by_node) < spec.training_nodes:
        ended_at = max(rank.ended_at or now for rank in ranks)
        if now - ended_at <= FILES_S and not list_lost_agents(observation, now):
            return wait(group, now, "LookingForFiles")
        return handle_failure(group, now, judge_unseen_files(missing, now))
    incomplete_verdict = judge_success(ranks, spec.success.steps, missing, now)
    if incomplete_verdict is not None:
        return handle_failure(group, now, incomplete_verdict)
    # The script has ended before we saw it train, so close the open incident now.
    if not group.generation.has_progressed:
        group = mark_training(group, ranks, now)
    return _store_outputs(group, observation, ranks, now) if spec.outputs else Stop(group, SUCCESS)


def _store_outputs(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> GroupDecision | Stop:
    problem = find_storage_problem(group, observation, needs_writes=True)
    if problem is None:
        group = group.with_state(storage_wait=None)
    result = observation.outputs
    if result is None or result.generation != group.generation.number:  # no answer yet
        if group.end_request is not None:  # it does not wait for the outputs
            return end_after_grace(group, ranks, now)
        if problem is not None:
            group = group.with_storage_wait(now, problem)
        return wait(group, now, "StoringOutputs", StoreOutputs(group.generation.number))
    if result.problem is None:
        return Stop(group, SUCCESS)
    if result.kind is FailureClass.USER:
        cause = FailureCause.INCOMPLETE
        what = "the job is incomplete"
    else:
        cause = FailureCause.STORAGE_UNAVAILABLE
        what = "its outputs were not stored"
    evidence = f"all ranks exited with code 0, but {what}: {result.problem}"
    verdict = FailureVerdict(
        result.kind, cause, rank=None, evidence=evidence, signature=cause, at=now
    )
    return handle_failure(group, now, verdict)
