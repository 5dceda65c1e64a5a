"""PURE: watches running ranks, and stops them once they have failed, hang or have finished.

- A secondary failure is that of a rank that has only lost a peer, so we look for the real cause.
- Silent ranks restart only with proof that no step can come, or after the job's time limit.
- Finished ranks stay in ``Training`` until the outputs are stored. If an agent or a node is lost
  meanwhile, they run again.
- A serving rank works for the training ones, like a parameter server. If it fails, all restart.
"""

import math
from dataclasses import dataclass, replace

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ROLES
from workers.contract.agent_messages import RankStacks
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.hang_proof import (
    GroupSilence,
    RankActivity,
    classify_activity,
    describe_pause,
    is_hang_proven,
    judge_hang,
)
from workers.policy.diagnosis.incidents import correct_by_survivors, mark_training
from workers.policy.diagnosis.protection import judge_protection
from workers.policy.diagnosis.rank_progress import (
    can_unstage,
    expects_no_steps,
    find_training_start,
    measure_silence,
    stack_check_delay_s,
)
from workers.policy.diagnosis.verdict import (
    FailureVerdict,
    has_failed,
    has_only_secondary_failures,
    is_secondary_failure,
    judge_failure,
    judge_idle_resume,
    judge_success,
    judge_unseen_files,
)
from workers.policy.endings import SUCCESS, end_after_grace, end_undersized_group
from workers.policy.integrity.replicas import repair_replicas
from workers.policy.model.actions import (
    CoordinatorAction,
    StoreOutputs,
    TakeStacks,
    UnstageCheckpoints,
)
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import REPEAT_S, Group, GroupDecision, Stop, wait
from workers.policy.model.observation import (
    AGENT_LOST_S,
    SHORTEST_S,
    GroupObservation,
    find_storage_problem,
    heartbeat_s,
    list_lost_agents,
)
from workers.policy.recovery.budget import has_gpu_just_failed
from workers.policy.recovery.node_faults import await_health, blame_fault, judge_fatal_fault
from workers.policy.recovery.on_failure import (
    LAUNCH_S,
    blame_checkpoint,
    find_node_failure,
    handle_failure,
    judge_launcher_crash,
    launch_timeout_verdict,
)
from workers.policy.recovery.readiness import blame_storage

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


# Shortest and longest time between two checks of a long pause.
AGAIN_S = 10.0
SELDOM_S = 60.0
STACKS_S = 6.0  # after the time limit, wait this long for the stacks of all ranks
LOST_S = 30.0  # request stacks again after this long without an answer
MIN_PAUSE_S = 60.0  # shorter pauses cause no event
KEPT_PAUSES = 50
AFTER_DEADLINE_S = 0.05  # look again this long after a deadline, so that it has surely passed


@dataclass(frozen=True)
class HangCheck:
    """The result of checking a group for a hang."""

    group: Group
    verdict: FailureVerdict | None = None  # why the group hangs; None if it may continue
    actions: tuple[TakeStacks, ...] = ()
    look_again_at: float | None = None


def check_hang(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> HangCheck:
    """Check the ranks of the current generation for a hang.

    Once their silence is suspicious, it asks for their stacks, waits for them, and judges them.
    """
    silence = measure_silence(group, observation, ranks, now)
    if silence is None:
        return HangCheck(group.with_generation(stacks_asked_at=None))
    suspicious_s = silence.limit_s
    # If steps are missing, stacks can prove a hang long before the limit, so ask for them early. A
    # script without steps is silent if it shows no output and no CPU time. It gets its whole limit.
    if silence.is_about_steps:
        suspicious_s = min(suspicious_s, stack_check_delay_s(group, ranks))
    if silence.age_s <= suspicious_s:
        return HangCheck(
            group.with_generation(stacks_asked_at=None),
            look_again_at=silence.since + suspicious_s + AFTER_DEADLINE_S,
        )
    asked_at = group.generation.stacks_asked_at
    if asked_at is None or asked_at < silence.since:  # no stacks were requested in this silence
        return _request_stacks(group, now)
    # ``stacks`` is None until all agents have answered. Repeat the request for a while, but only
    # briefly if the limit is over, because the verdict is then due.
    stacks = _collect_complete_stacks(observation, asked_at)
    max_wait_s = STACKS_S if silence.is_over_limit else LOST_S
    if stacks is None and now - asked_at < max_wait_s:
        return HangCheck(
            group,
            actions=(TakeStacks(asked_at),),
            look_again_at=max(asked_at + STACKS_S, now + REPEAT_S),
        )
    is_proven = False
    if stacks is not None:
        frozen = _list_frozen_ranks(list_needed_serving_ranks(group, ranks), stacks)
        # A stopped serving rank is the hang.
        if frozen:
            verdict = judge_hang(frozen, stacks, silence, certain=True)
            return HangCheck(group, verdict)
        # A rank that waits for a file can prove a hang, except in two cases: an earlier restart has
        # not helped, or the script may be saving and has no way to tell us.
        is_cautious = _has_hung_before(group) or _cannot_announce_work(group, ranks)
        is_proven = is_hang_proven(group.spec, ranks, stacks, again=is_cautious)
    if silence.is_over_limit or is_proven:
        stacks = stacks or _collect_received_stacks(observation, asked_at)
        return HangCheck(group, judge_hang(ranks, stacks, silence, is_proven))
    # It may be only a long pause. The longer it lasts, the less often we check.
    next_check_at = asked_at + min(SELDOM_S, max(AGAIN_S, silence.age_s / 2))
    if stacks is None or now >= next_check_at:
        return _request_stacks(group, now)
    return HangCheck(
        _report_pause(group, ranks, stacks, silence, now),
        look_again_at=min(next_check_at, silence.limit_reached_at + AFTER_DEADLINE_S),
    )


def _cannot_announce_work(group: Group, ranks: tuple[RankReport, ...]) -> bool:
    """Return whether the script runs without KeepStep's calls, at least for now.

    It then cannot tell us that it saves, so a restart might cut a save short.
    """
    if group.progress.counted_step is not None or expects_no_steps(group, ranks):
        return True
    return any(rank.has_stepped_down or rank.has_left_trainer for rank in ranks)


def _list_frozen_ranks(
    serving: tuple[RankReport, ...], stacks: dict[int, RankStacks]
) -> list[RankReport]:
    """Return the serving ranks that are stopped.

    Nothing else proves their hang, because waiting is their job.
    """
    return [
        rank
        for rank in serving
        if classify_activity(rank, stacks.get(rank.rank), on_gpus=False) is RankActivity.STOPPED
    ]


def _has_hung_before(group: Group) -> bool:
    """Return whether the job has hung before and made no new step since."""
    return any(
        failure.cause == FailureCause.HANG and failure.step == group.progress.best_step
        for failure in group.history.failures
    )


def _request_stacks(group: Group, now: float) -> HangCheck:
    return HangCheck(
        group.with_generation(stacks_asked_at=now),
        actions=(TakeStacks(now),),
        look_again_at=now + STACKS_S,
    )


def _collect_complete_stacks(
    observation: GroupObservation, asked_at: float
) -> dict[int, RankStacks] | None:
    """Return the stacks by rank, or None until every agent has answered."""
    if any(
        agent.status and agent.status.stacks_asked_at != asked_at for agent in observation.agents
    ):
        return None
    return _collect_received_stacks(observation, asked_at)


def _collect_received_stacks(
    observation: GroupObservation, asked_at: float
) -> dict[int, RankStacks]:
    """Return by rank the stacks that have arrived so far for the request of ``asked_at``."""
    return {
        stacks.rank: stacks
        for agent in observation.agents
        if agent.status is not None and agent.status.stacks_asked_at == asked_at
        for stacks in agent.status.stacks
    }


def _report_pause(
    group: Group,
    ranks: tuple[RankReport, ...],
    stacks: dict[int, RankStacks],
    silence: GroupSilence,
    now: float,
) -> Group:
    """Report a long pause once per attempt and place, because work such as evaluation repeats."""
    rank, place, text = describe_pause(ranks, stacks, silence)
    # Until its first update, a script that reports no steps may still be loading. So a pause
    # within the time allowed for the start is normal.
    has_stepped = any(report.step or report.has_updates for report in ranks)
    is_loading = expects_no_steps(group, ranks) and not has_stepped
    shortest_s = group.spec.timeouts.start_s if is_loading else MIN_PAUSE_S
    if silence.age_s < shortest_s or place in group.event_log.pauses:
        return group
    group = group.with_log(pauses=(*group.event_log.pauses, place)[-KEPT_PAUSES:])
    return group.with_event(now, EventReason.LONG_PAUSE, text, rank)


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
    # A retry may skip its training for an output that it has inherited.
    best_step = group.progress.best_step or (spec.first_step if spec.outputs else 0)
    incomplete_verdict = judge_idle_resume(
        ranks, best_step, group.protection.is_mid_training, now
    ) or judge_success(ranks, spec.success.steps, missing, now)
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


def list_needed_serving_ranks(
    group: Group, ranks: tuple[RankReport, ...]
) -> tuple[RankReport, ...]:
    """Return the serving ranks whose failure would matter.

    ``ranks`` are those that train. Once they have all succeeded, a serving rank no longer matters
    if it has exited with code 0, or if it holds no state.
    """
    has_training_succeeded = bool(ranks) and all(rank.exit_code == 0 for rank in ranks)
    current = (rank for rank in group.serving_ranks if rank.generation == group.generation.number)
    if not has_training_succeeded:
        return tuple(current)
    return tuple(rank for rank in current if rank.exit_code != 0 and _holds_state(rank))


def _holds_state(rank: RankReport) -> bool:
    return rank.role is not None and ROLES[rank.role].holds_state
