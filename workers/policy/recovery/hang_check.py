"""PURE: collects stacks from silent ranks, reports long pauses, and returns a verdict on hangs.

A silent group is restarted only with proof that no step can come, or after the job's time limit.

``generation.stacks_asked_at`` is the time of the open request for stacks, and identifies its
answers. A serving rank works for the training ones, like a parameter server.
"""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.protocol.reasons import EventReason
from workers.contract.agent_messages import RankStacks
from workers.contract.messages import RankReport
from workers.policy.diagnosis.hang_proof import (
    GroupSilence,
    RankActivity,
    classify_activity,
    describe_pause,
    is_hang_proven,
    judge_hang,
)
from workers.policy.diagnosis.rank_progress import (
    expects_no_steps,
    measure_silence,
    stack_check_delay_s,
)
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.actions import TakeStacks
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import REPEAT_S, Group
from workers.policy.model.observation import GroupObservation
from workers.policy.recovery.serving_ranks import list_needed_serving_ranks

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
