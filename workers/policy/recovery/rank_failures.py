"""PURE: finds out why running ranks have failed or hang, before anything restarts.

A secondary failure is that of a rank that has only lost a peer.
"""

from __future__ import annotations

from dataclasses import replace

from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.incidents import correct_by_survivors, mark_training
from workers.policy.diagnosis.protection import judge_protection
from workers.policy.diagnosis.rank_progress import can_unstage, find_training_start
from workers.policy.diagnosis.verdict import (
    FailureVerdict,
    has_failed,
    has_only_secondary_failures,
    is_secondary_failure,
    judge_failure,
)
from workers.policy.heartbeats import SHORTEST_S, heartbeat_s
from workers.policy.integrity.replicas import repair_replicas
from workers.policy.model.actions import CoordinatorAction, UnstageCheckpoints
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, GroupDecision, Stop
from workers.policy.model.observation import AGENT_LOST_S, GroupObservation
from workers.policy.preemption import end_undersized_group
from workers.policy.recovery.budget import has_gpu_just_failed
from workers.policy.recovery.hang_check import check_hang
from workers.policy.recovery.node_faults import await_health, blame_fault, judge_fatal_fault
from workers.policy.recovery.on_failure import (
    LAUNCH_S,
    find_node_failure,
    handle_failure,
    judge_launcher_crash,
    launch_timeout_verdict,
)
from workers.policy.recovery.script_checkpoints import blame_checkpoint
from workers.policy.recovery.serving_ranks import list_needed_serving_ranks
from workers.policy.recovery.storage_wait import blame_storage

REAL_CAUSE_S = 0.3  # wait this long for the real cause while all failures are secondary
FIRST_STEP_CHECK_S = 60.0  # the longest time between two decisions before the first step
BY_THE_CODE = (FailureClass.USER, FailureClass.INTERNAL)
BY_THE_SCRIPT = (*BY_THE_CODE, FailureClass.OUT_OF_MEMORY)

Ranks = tuple[RankReport, ...]


def check_nodes(
    group: Group, observation: GroupObservation, ranks: Ranks, now: float
) -> Stop | None:
    """Stop the ranks at once if a node, an agent or a link is lost, or a fault is fatal."""
    crash = judge_launcher_crash(group, observation, now)
    if crash is not None:
        return handle_failure(group, now, crash)
    all_ranks = (*ranks, *list_needed_serving_ranks(group, ranks))
    loss = find_node_failure(group, observation, now)
    # The loss is the cause, unless a rank has failed for a reason of its own.
    if loss is not None and all(
        is_secondary_failure(rank) for rank in all_ranks if has_failed(rank)
    ):
        return handle_failure(group, now, correct_by_survivors(loss, group, observation))
    if not group.broken_nodes or (ranks and all(rank.exit_code == 0 for rank in ranks)):
        return None
    fault = judge_fatal_fault(group, now, symptom=judge_failure(all_ranks))
    return None if fault is None else handle_failure(group, now, fault)


def check_state(group: Group, ranks: Ranks, now: float) -> GroupDecision | Stop | None:
    """Stop ranks that have less protection than the job demands, or whose replicas differ."""
    verdict = judge_protection(group, ranks, now)
    if verdict is not None:
        return handle_failure(group, now, verdict)
    return repair_replicas(group, now)


def check_exits(
    group: Group, observation: GroupObservation, ranks: Ranks, now: float
) -> GroupDecision | Stop | None:
    """Handle a rank that has failed, after a look at its peers, the nodes and the storage."""
    all_ranks = (*ranks, *list_needed_serving_ranks(group, ranks))
    verdict = judge_failure(all_ranks)
    if verdict is None:
        return None
    if has_only_secondary_failures(all_ranks):
        deadline = _compute_cause_deadline(observation, verdict.at)
        if now < deadline:
            return GroupDecision(group, (), "WaitingForCulprit", deadline)
    return (
        await_health(group, observation, verdict, now)
        or blame_storage(group, observation, now, verdict)
        or _handle_rank_failure(group, now, blame_checkpoint(verdict, observation, ranks, group))
    )


def watch_progress(
    group: Group, observation: GroupObservation, ranks: Ranks, now: float
) -> GroupDecision | Stop:
    """Stop ranks that hang. Otherwise note when they train again, which closes the incident."""
    if len(ranks) < group.spec.world_size and now - group.state.since > LAUNCH_S:
        return handle_failure(group, now, launch_timeout_verdict(now))
    hang = check_hang(group, observation, ranks, now)
    if hang.verdict is not None:
        return (
            await_health(group, observation, hang.verdict, now)
            or blame_storage(group, observation, now, hang.verdict)
            or handle_failure(hang.group, now, hang.verdict)
        )
    group = hang.group
    actions: tuple[CoordinatorAction, ...] = hang.actions
    has_staged = any(agent.status and agent.status.staged for agent in observation.agents)
    if has_staged and can_unstage(group, ranks):
        actions = (UnstageCheckpoints(), *actions)
    if not group.generation.has_progressed:
        training_at = find_training_start(group, ranks, now)
        if training_at is None or training_at > now:
            times = (training_at, hang.look_again_at, now + FIRST_STEP_CHECK_S)
            look_again_at = min(time for time in times if time is not None)
            return GroupDecision(group, actions, "WaitingForFirstStep", look_again_at)
        group = mark_training(group, ranks, now)
    return GroupDecision(
        group, actions, "Examining" if hang.actions else "Training", hang.look_again_at
    )


def _compute_cause_deadline(observation: GroupObservation, failed_at: float) -> float:
    """Return until when to wait for the real cause, while ranks report only lost peers.

    If an agent has not responded since the failure, its node may be lost. We then wait as long as
    it takes to notice that.

    A silent agent counts as lost after AGENT_LOST_S. Large jobs have longer heartbeat intervals
    than SHORTEST_S, so the difference is added.
    """
    wait_s = REAL_CAUSE_S
    if any(
        agent.heard_at is not None and agent.heard_at < failed_at for agent in observation.agents
    ):
        wait_s = AGENT_LOST_S + heartbeat_s(len(observation.agents)) - SHORTEST_S
    return failed_at + wait_s


def _handle_rank_failure(group: Group, now: float, verdict: FailureVerdict) -> Stop:
    """Correct the verdict on a failed rank by what we know about its node, then handle it."""
    blamed = group.report_of(verdict.rank)
    place = blamed.place if blamed else None
    if place is not None and place.index in group.membership.fault_by_index:
        if verdict.kind in BY_THE_CODE or verdict.cause == FailureCause.HARDWARE:
            fault = blame_fault(group, place, now, verdict)
            # The fault may be unrelated, so the node breaks only if a restart there fails too.
            if verdict.cause != FailureCause.HARDWARE and group.recovery is None:
                fault = replace(fault, cause=FailureCause.SICK_NODE)
            return handle_failure(group, now, fault)
    # A monitor misses some faults. Ranks that restart on such a GPU fail with all kinds of errors.
    elif place and verdict.kind in BY_THE_CODE and has_gpu_just_failed(group, place.node_id):
        verdict = replace(verdict, kind=FailureClass.INFRASTRUCTURE, cause=FailureCause.HARDWARE)
    if verdict.kind not in BY_THE_SCRIPT:
        return handle_failure(group, now, verdict)
    if group.has_started_small:  # the script may not allow that
        return end_undersized_group(group, f"its script failed: {verdict.evidence}")
    size = len(group.spec.nodes)
    has_just_resized = group.membership.last_trained_size not in (None, size)
    if has_just_resized:  # the script is not to blame, and we don't use this size again
        group = group.with_membership(failed_sizes=group.membership.failed_sizes | {size})
        evidence = (
            f"the script cannot continue with a world size of {group.spec.world_size}: "
            f"{verdict.evidence}"
        )
        verdict = replace(
            verdict,
            kind=FailureClass.INFRASTRUCTURE,
            cause=FailureCause.CANNOT_RESIZE,
            rank=None,
            evidence=evidence,
        )
    return handle_failure(group, now, verdict)
