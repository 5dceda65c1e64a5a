"""PURE: ends a group: grace period after SIGTERM, final checkpoint, SIGKILL for the rest.

Every ending saves the newest snapshot, unless a request forbids it. An outcome never changes.
A group is ENDED only when none of its ranks runs on a reachable node.
"""

from __future__ import annotations

import signal
from dataclasses import replace

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.protocol.report import RankPhase
from keepstep.reasons import EventReason, Reason
from workers.contract.messages import FollowUp, Outcome, RankReport
from workers.policy.checkpoints.final_checkpoint import (
    AFTER_WAITING,
    FINAL_SAVE_S,
    save_final_checkpoint,
)
from workers.policy.diagnosis.incidents import put_incident
from workers.policy.integrity.second_try import settle_errors
from workers.policy.model.actions import StopRanks, TerminateRanks
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision
from workers.policy.model.observation import (
    AGENT_RETURN_S,
    GroupObservation,
    find_storage_problem,
    is_copying_files,
    list_lost_agents,
    list_rank_reports,
)

ON_REQUEST = "ended on request"
NO_TRAINER = (
    "The job has `framework: {0}`, but KeepStep saw no Trainer of {0} train, "
    "so it saved no state. If the script has its own loop, use `framework: "
    "pytorch` and run.restore. If a shell script sets PYTHONPATH, keep the old value in it"
)
STOP_LIMIT_S = 120.0  # after this, removing the group must end the ranks


def finish_group(group: Group, seen: GroupObservation, now: float) -> GroupDecision:
    group = settle_errors(group, now, has_finished=True)
    last = save_final_checkpoint(group, seen, now)
    if isinstance(last, tuple):
        return GroupDecision(group, last, "WritingFinalCheckpoint", now + REPEAT_S)
    if last is not None:
        message = (
            f"all ranks exited with code 0, but the final checkpoint could not be written: {last}"
        )
        outcome = Outcome.SUCCEEDED
        reason = Reason.COMPLETED
        # The wait was cut short, so the last steps must run again.
        if group.storage_wait is not None:
            outcome, reason = (
                (Outcome.STOPPED, Reason.STOPPED)
                if group.end
                else (Outcome.LOST, Reason.STORAGE_UNAVAILABLE)
            )
        return close_group(_mark_unsaved(group, now, last), now, outcome, reason, message)
    checked = group.spec.success.steps or group.spec.success.files or group.spec.outputs
    if (
        FRAMEWORKS[group.spec.framework].base
        and not group.progress.reports_steps
        and not group.protection.has_stepped_down
    ):
        group = group.with_event(
            now, EventReason.STATE_NOT_SAVED, NO_TRAINER.format(group.spec.framework)
        )
    elif (
        group.progress.best_step is None
        and group.progress.counted_step is None
        and not group.stored.checkpoints
        and not checked
    ):
        text = (
            "all ranks exited with code 0, but the job reported no step and wrote no checkpoint. "
            "Set `outputs` in the spec to check results"
        )
        group = group.with_event(now, EventReason.FINISHED_WITHOUT_PROGRESS, text)
    only = group.spec.role_of(0) or "rank"
    message = (
        f"the {only} exited with code 0"
        if group.spec.world_size == 1
        else f"all {group.spec.world_size} ranks exited with code 0"
    )
    group = _warn_of_final_nan(group, now)
    return close_group(
        group, now, Outcome.SUCCEEDED, Reason.COMPLETED, message + _no_step_remark(group)
    )


def _warn_of_final_nan(group: Group, now: float) -> Group:
    """Warn if the last metrics are NaN, and no sample has cleared the weights since.

    A study's trial reports NaN as its result.
    """
    rank = next(
        (rank for rank in group.ranks if (rank.nonfinite_since or 0) > (rank.finite_step or 0)),
        None,
    )
    if rank is None or group.spec.trial:
        return group
    names = ", ".join(name for name, _ in rank.nonfinite)
    text = (
        f"rank {rank.rank} reported NaN or infinite values of {names} from step "
        f"{rank.nonfinite_since} to the end. The weights may be ruined, so check the result. "
        "Set restart.stop_on_nan to make such a job fail"
    )
    return group.with_event(now, EventReason.DIVERGED, text, rank.rank)


def _no_step_remark(group: Group) -> str:
    """Return a remark if a job that started from another job's checkpoint made no step."""
    origin = group.spec.origin
    if (
        origin is None
        or group.restore is None
        or any((r.step or 0) > origin.step for r in group.ranks)
        or group.restore.step != origin.step
    ):
        return ""
    return f"; it started from step {origin.step} and made no new step"


def _mark_unsaved(group: Group, now: float, why: str) -> Group:
    return group.with_result(unsaved=why).with_event(
        now, EventReason.CHECKPOINT_FAILED, f"the final checkpoint was not written: {why}"
    )


def end_idle_group(group: Group, now: float) -> Group:
    """End a group that is not training.

    Save the snapshots of the last generation if requested, unless the group was rolling back.
    """
    assert group.end is not None
    if group.end.save and group.may_hold_state:
        return group.with_event(
            now, EventReason.ENDING, "the job was not training; its newest state is being saved"
        ).go(CoordinatorState.SAVING, now)
    group = group.with_event(
        now, EventReason.ENDING, "the job was not training, so it ends at once"
    )
    return group.close(now, Outcome.STOPPED, Reason.STOPPED, ON_REQUEST)


def decide_saving(group: Group, seen: GroupObservation, now: float) -> GroupDecision:
    """End the ranks, then write their newest snapshots to storage."""
    last = save_final_checkpoint(group, seen, now) if group.end is None or group.end.save else None
    if isinstance(last, tuple):
        return GroupDecision(group, last, "WritingFinalCheckpoint", now + REPEAT_S)
    if last is not None:
        group = _mark_unsaved(group, now, last)
    if group.result.outcome is not None:
        return close_group(
            group, now, group.result.outcome, Reason(group.result.reason), group.result.message
        )
    return close_group(group, now, Outcome.STOPPED, Reason.STOPPED, ON_REQUEST)


def end_after_failure(
    group: Group, now: float, outcome: Outcome, reason: Reason, message: str
) -> GroupDecision:
    """End the group after a failure, and save its newest state first."""
    closed = close_group(group, now, outcome, reason, message)
    return (
        replace(closed, group=closed.group.go(CoordinatorState.SAVING, now))
        if group.may_hold_state
        else closed
    )


def decide_ending(group: Group, seen: GroupObservation, now: float) -> GroupDecision:
    asked = group.end
    assert asked is not None
    ranks = list_rank_reports(group, seen)
    all_ended = len(ranks) == group.spec.world_size and all(r.ended_at is not None for r in ranks)
    if all_ended or now >= group.since + asked.grace_s:
        if all_ended:
            group = group.with_event(
                now,
                EventReason.ENDING,
                f"all ranks exited within the grace period of {asked.grace_s:g} s",
            )
        else:
            text = f"ranks still ran after the grace period of {asked.grace_s:g} s; sent SIGKILL"
            group = group.with_event(now, EventReason.ENDING, text + _dead_rank_remark(ranks))
        if asked.save and group.may_hold_state:
            return decide_saving(group.go(CoordinatorState.SAVING, now), seen, now)
        return close_group(
            _report_unsaved(group, ranks, now), now, Outcome.STOPPED, Reason.STOPPED, ON_REQUEST
        )
    return GroupDecision(
        group,
        (TerminateRanks(group.generation.number),),
        "GraceRunning",
        min(now + REPEAT_S, group.since + asked.grace_s),
    )


def _dead_rank_remark(ranks: tuple[RankReport, ...]) -> str:
    """Name a rank that crashed during the grace period, because the others may have
    waited for it.
    """
    crashed = (
        r
        for r in ranks
        if r.ended_at is not None and r.exit_code != 0 and r.signal != signal.SIGTERM
    )
    first = next(crashed, None)
    if first is None:
        return ""
    how = (
        f"exited with code {first.exit_code}"
        if first.signal is None
        else f"died of signal {first.signal}"
    )
    return f". They may have waited for rank {first.rank}, which had {how}"


def _report_unsaved(group: Group, ranks: tuple[RankReport, ...], now: float) -> Group:
    """Record an event for ranks that did not save their newest step after SIGTERM."""
    unsaved = [
        r for r in ranks if (r.phase is not RankPhase.DONE if r.reports_steps else r.exit_code != 0)
    ]
    if not unsaved:
        return group
    first = unsaved[0]
    where = (
        f"rank {first.rank} was at step {first.step or 0}, phase {first.phase}"
        if first.reports_steps
        else "the script reports no steps"
    )
    kept = (
        f"the newest checkpoint has step {group.checkpoint_step}"
        if group.checkpoint_step
        else "there is no checkpoint"
    )
    names = ", ".join(str(r.rank) for r in unsaved[:8])
    how = "ended without saving" if first.reports_steps else "ended by a signal or with an error"
    text = f"rank{'' if len(unsaved) == 1 else 's'} {names} {how}: {where}; {kept}"
    return group.with_event(now, EventReason.ENDING, text, first.rank)


def lose_group(
    group: Group, now: float, reason: Reason, message: str, *, saves: bool = False
) -> GroupDecision:
    if group.recovery is not None:
        group = put_incident(
            group, replace(group.recovery.incident, action=FollowUp.RELAUNCH, action_reason=message)
        )
    cannot_start = (
        reason in (Reason.CANNOT_START, Reason.START_TIMEOUT)
        and group.stage is not CoordinatorState.PLACING
    )
    # Otherwise storage has the newest state.
    saves |= cannot_start or (reason in AFTER_WAITING and not group.first)
    return (end_after_failure if saves else close_group)(group, now, Outcome.LOST, reason, message)


def close_group(
    group: Group, now: float, outcome: Outcome, reason: Reason, message: str
) -> GroupDecision:
    group = group.close(now, outcome, reason, message)
    return GroupDecision(group, (StopRanks(group.generation.number),), reason, now + REPEAT_S)


def _keeps_files(group: Group, seen: GroupObservation, now: float) -> bool:
    """Return whether the group stays for files of the script that an object store has not accepted
    yet.
    """
    request = seen.end or group.end
    is_urgent = group.membership.vacate is not None and group.membership.vacate.urgent
    has_time = any(now < shutdown.deadline for shutdown in seen.shutdowns.values())
    if (request is not None and not request.will_resume) or (is_urgent and not has_time):
        return False
    return any(
        a.status and a.status.retries_files and a.missing_since is None and not a.node_lost
        for a in seen.agents
    )


def decide_closing(group: Group, seen: GroupObservation, now: float) -> GroupDecision:
    if _keeps_files(group, seen, now):
        problem = find_storage_problem(group, seen, needs_writes=True)
        waiting = group if problem is None else group.waiting_for_storage(now, problem)
        return GroupDecision(
            waiting, (StopRanks(group.generation.number),), "WaitingForStorage", now + REPEAT_S
        )
    group = replace(group, storage_wait=None)
    gone = {a.index for a in list_lost_agents(seen, now)}
    present = [a for a in seen.agents if a.status is not None and a.index not in gone]
    # Else the final checkpoint has waited already.
    patient = now - group.since <= AGENT_RETURN_S and group.result.unsaved is None
    if is_copying_files(seen) and now - group.since <= FINAL_SAVE_S:
        return GroupDecision(
            group, (StopRanks(group.generation.number),), "CopyingFiles", now + REPEAT_S
        )
    late = now - group.since > STOP_LIMIT_S
    if late or all(
        a.status and (a.status.stopped or (a.status.stuck and not patient)) for a in present
    ):
        assert group.result.outcome is not None
        group = group.go(CoordinatorState.ENDED, now).with_result(
            ended_at=group.result.ended_at or _ended_at(group, now)
        )
        return GroupDecision(group, (), group.result.reason)
    return GroupDecision(
        group, (StopRanks(group.generation.number),), "StoppingRanks", now + REPEAT_S
    )


def _ended_at(group: Group, now: float) -> float:
    """Return when the last rank ended."""
    ends = [r.ended_at for r in group.ranks if r.ended_at is not None]
    return max(ends) if ends and len(ends) == len(group.ranks) else now


def decide_ended(group: Group, seen: GroupObservation, now: float) -> GroupDecision:
    return GroupDecision(group, (), group.result.reason)
