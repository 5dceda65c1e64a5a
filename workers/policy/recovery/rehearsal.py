"""PURE: finds out whether a restart has worked, and rehearses one if the job asks for that.

A rehearsal kills a rank as soon as the job has something to resume from. The ordinary recovery
follows. ``group.protection.rehearsal`` goes from None to killed to judged, and outlasts attempts.
"""

from dataclasses import replace
from typing import NamedTuple

from keepstep.common.formatting import format_duration, join_sentences
from keepstep.protocol.reasons import EventReason, Reason
from keepstep.protocol.report import ProtectionLevel, RankPhase, Source
from keepstep.protocol.sanitizing import quote_job_text
from keepstep.protocol.verification import Verification
from workers.contract.messages import FailureClass, Outcome, RankReport
from workers.contract.protection import Rehearsal
from workers.policy.diagnosis.incidents import describe_doubt, describe_resume, mark_training
from workers.policy.diagnosis.protection import (
    DECLARED,
    SNAPSHOTS,
    has_run_or_succeeded,
    lacks_snapshots,
)
from workers.policy.model.actions import KillRank
from workers.policy.model.group import Group, GroupDecision, Stop
from workers.policy.model.observation import GroupObservation, find_script_checkpoint
from workers.policy.model.states import Ended, Ending, Training

FEWEST_STEPS = 3  # the first ones often have a learning rate of zero, and would show no fault
WRONG_RESUMES = (EventReason.RESUME_DIFFERS, EventReason.STARTED_OVER, EventReason.LOOP_STARTS_OVER)
HEADLINES = {
    Verification.EXACT: "The rehearsal passed",
    Verification.CLOSE: "The rehearsal passed",
    Verification.UNVERIFIED: "The rehearsal left the resume unchecked",
    Verification.DIFFERS: "The rehearsal failed",
}
PARTLY_CHECKED = "The job resumed in its rehearsal, but is not proven to be exact"
Ranks = tuple[RankReport, ...]


class RestartResult(NamedTuple):
    """How a restart has gone. DIFFERS stands for every way in which it can go wrong."""

    verdict: Verification
    text: str
    has_resumed: bool = False  # there is evidence that the script did not start over


def judge_restart(group: Group, observation: GroupObservation) -> RestartResult | None:
    """Return how the newest generation has resumed, or None if it is too early to tell."""
    generation = group.generation
    for event in group.event_log.events:
        if event.generation == generation.number and event.reason in WRONG_RESUMES:
            return RestartResult(Verification.DIFFERS, event.message, _has_loaded(group))
    resume = next((one for one in group.resumes if one.generation == generation.number), None)
    if group.restore is None or resume is None or resume.verification is None:
        return None
    if not generation.has_progressed:
        return None
    detail = quote_job_text(resume.verification_detail)
    if group.restore.source is Source.NONE:
        return _judge_own_resume(group, observation, resume.verification, detail)
    text = join_sentences(
        f"The job {describe_resume(group.restore.step, group.restore.source)}",
        detail,
        describe_doubt(group.event_log.doubts, resume.verification),
    )
    return RestartResult(resume.verification, text, resume.verification is not Verification.DIFFERS)


def _has_loaded(group: Group) -> bool:
    return any(rank.loaded_step for rank in group.ranks)


def _judge_own_resume(
    group: Group, observation: GroupObservation, verification: Verification, detail: str
) -> RestartResult | None:
    checkpoint = find_script_checkpoint(observation)
    has_finished = all(rank.exit_code == 0 for rank in group.ranks)
    if not (group.generation.has_stepped or checkpoint.has_newer or has_finished):
        return None
    if group.protection.report == DECLARED and not checkpoint.path:
        text = "No checkpoint matched `restart.resume.when` at the restart"
        return RestartResult(Verification.DIFFERS, text)
    source = quote_job_text(checkpoint.path) if checkpoint.path else "its own checkpoint"
    # KeepStep itself passes a trainer its checkpoint, and warns if there is none.
    report = group.protection.report or DECLARED
    is_trainer = report != DECLARED and report.level is ProtectionLevel.OWN_CHECKPOINTS
    has_resumed = is_trainer or _has_loaded(group) or checkpoint.has_advanced
    if not has_resumed:
        detail = "KeepStep cannot tell whether it went on or started over, so check its log"
    text = join_sentences(f"The script restarted with {source}, and trains on", detail)
    return RestartResult(verification, text, has_resumed)


def record_restart(group: Group, observation: GroupObservation, now: float) -> Group:
    """Note the first restart that has worked, and give an open rehearsal its verdict."""
    if isinstance(group.state, Training) and find_script_checkpoint(observation).has_advanced:
        group = _forgive_errors(group)
    rehearsal = group.protection.rehearsal
    killed = rehearsal.killed_generation if rehearsal else None
    is_killed = killed is not None and killed < group.generation.number
    awaits_verdict = group.spec.rehearse and not (rehearsal and rehearsal.verdict)
    if group.protection.has_resumed and not awaits_verdict:
        return group
    result = judge_restart(group, observation)
    if result and result.has_resumed:
        group = group.with_protection(has_resumed=True)
    if not awaits_verdict:
        return group
    if result and is_killed:
        return _conclude(group, result, now)
    outcome = group.state.ending.outcome if isinstance(group.state, Ended) else None
    if outcome is Outcome.FAILED and is_killed:
        text = "The script did not train again after the kill"
        return _conclude(group, RestartResult(Verification.DIFFERS, text), now)
    if outcome is Outcome.SUCCEEDED:
        text = "The job ended before KeepStep could test a restart"
        return _conclude(group, RestartResult(Verification.UNVERIFIED, text), now)
    start_s = group.spec.timeouts.start_s
    is_running = any(rank.ended_at is None for rank in group.ranks)
    if rehearsal is None and is_running and has_run_or_succeeded(group, start_s, now):
        text = (
            f"After {format_duration(start_s)}, the job has nothing to resume from yet. KeepStep "
            "kills it once it has. If the script has saved by now, check `restart.resume.when`"
        )
        return _conclude(group, RestartResult(Verification.UNVERIFIED, text), now)
    return group


def _forgive_errors(group: Group) -> Group:
    """Count a further checkpoint as progress. Counted steps may begin at 1 after each start."""
    if group.spec.restart.max_user_errors != "auto":
        return group
    others = tuple(one for one in group.history.failures if one.kind != FailureClass.USER)
    return group.with_history(failures=others)


def _conclude(group: Group, result: RestartResult, now: float) -> Group:
    is_partly_checked = result.verdict is Verification.UNVERIFIED and result.has_resumed
    headline = PARTLY_CHECKED if is_partly_checked else HEADLINES[result.verdict]
    message = join_sentences(headline, result.text)
    rehearsal = group.protection.rehearsal or Rehearsal(killed_generation=None)
    rehearsal = replace(rehearsal, verdict=result.verdict, message=message)
    group = group.with_protection(rehearsal=rehearsal)
    return group.with_event(now, EventReason.REHEARSED, message)


def _awaits_kill(group: Group) -> bool:
    rehearsal = group.protection.rehearsal
    return group.spec.rehearse and (rehearsal is None or rehearsal.killed_generation is None)


def stop_after_rehearsal(group: Group, ranks: Ranks, now: float) -> Stop | None:
    """End a job whose rehearsal has failed, or that trains without anything to resume from.

    A study's trial trains on, because the study also measures its recovery.
    """
    if not group.spec.rehearse or (group.spec.trial and group.progress.reports_steps):
        return None
    report = group.protection.report
    is_unprotected = report is not None and report.level is ProtectionLevel.NONE
    if _awaits_kill(group) and report and is_unprotected and any(map(lacks_snapshots, ranks)):
        text = f"The job has nothing to resume from: {quote_job_text(report.text)}"
        group = _conclude(group, RestartResult(Verification.DIFFERS, text), now)
    rehearsal = group.protection.rehearsal
    if rehearsal is None or rehearsal.verdict is not Verification.DIFFERS:
        return None
    # Close the rehearsal's incident, so that it gets the verdict and the repeated steps.
    if group.recovery is not None and any(rank.new_step_at for rank in ranks):
        group = mark_training(group, ranks, now)
    return Stop(group, Ending(Outcome.FAILED, Reason.USER_ERROR, rehearsal.message))


def add_rehearsal_kill(
    decision: GroupDecision, observation: GroupObservation, ranks: Ranks
) -> GroupDecision:
    """Kill the last rank once the job can resume. Repeat that order until the rank has ended."""
    group = decision.group
    rehearsal = Rehearsal(killed_generation=group.generation.number)
    if _awaits_kill(group) and _can_resume(group, observation, ranks):
        group = group.with_protection(rehearsal=rehearsal)
    if group.protection.rehearsal != rehearsal:
        return decision
    kill = KillRank(group.generation.number, group.spec.world_size - 1)
    return replace(decision, group=group, actions=(*decision.actions, kill))


def _can_resume(group: Group, observation: GroupObservation, ranks: Ranks) -> bool:
    """Return whether a restart would find a state, and would repeat a step after it."""
    if len(ranks) < group.spec.world_size or any(rank.ended_at for rank in ranks):
        return False
    trial = group.spec.trial
    if trial and trial.pauses and group.expects_steps:
        # Its ranks wait for the kill, in the phase of an evaluation.
        last_step = trial.pauses[0]
        return all(rank.phase is RankPhase.EVAL and (rank.step or 0) >= last_step for rank in ranks)
    if group.protection.report != SNAPSHOTS:
        return find_script_checkpoint(observation).has_newer
    first = ranks[0]
    safe_steps = [rank.safe.in_memory for rank in ranks if rank.safe]
    saved_step = min((step for step in safe_steps if step is not None), default=0)
    saved_step = max(saved_step, group.checkpoint_step or 0)
    if saved_step < (first.restored or 0) + FEWEST_STEPS:
        return False
    # With a snapshot after every step, the restart goes back to the one before the newest.
    is_dense = first.save_costs is not None and first.save_costs.snapshot_every == 1
    return is_dense or all((rank.step or 0) > saved_step for rank in ranks)
