"""The rule of a sweep: start members, score them, and promote the best at each rung. PURE.

Halving is synchronous (Jamieson and Talwalkar, AISTATS 2016): a rung is judged when all its members
have reached it. So the result does not depend on the order in which they run. NaN, missing values
and failed members rank last.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from keepstep.reasons import EventReason, Reason
from orchestrator.core.experiments.decision import (
    ExperimentDecision,
    ExperimentView,
    MemberObservation,
    MemberScore,
    MemberStart,
)
from orchestrator.core.experiments.findings import format_cell
from orchestrator.core.model.entities import Job, JobEvent
from orchestrator.core.model.experiment_state import (
    ExperimentMember,
    ExperimentOutcome,
    MemberStatus,
)
from orchestrator.core.model.holds import is_paused_at_rung
from orchestrator.core.model.states import JobState
from orchestrator.core.spec.experiments import Sweep
from orchestrator.core.spec.sweep_values import member_name, member_spec, member_values

MOST_STARTS = 50  # in one pass
HOPELESS = 20  # members that failed before any other got a result


def list_rung_steps(job: Job) -> list[int | None]:
    """Return the step of each rung, and None for the end of the script."""
    assert job.spec.sweep is not None
    halving = job.spec.sweep.halving
    if halving is None:
        return [None]
    first = job.origin.step if job.origin else 0
    members = job.spec.sweep.size
    steps = halving.min_steps
    found: list[int | None] = []
    while members > 1 and first + steps < (job.spec.success.steps or 0):
        found.append(first + steps)
        members = math.ceil(members / halving.factor)
        steps = steps * halving.factor
    return [*found, None]


def ranking_key(sweep: Sweep) -> Callable[[ExperimentMember], tuple[object, ...]]:
    """Return the key that sorts the best member first.

    ``SqlExperiments.ranked`` has the same order.
    """
    sign = -1 if sweep.metric and sweep.metric.goal == "maximize" else 1
    return lambda member: (
        -member.rung,
        member.score is None,
        sign * (member.score or 0.0),
        member.number,
    )


def has_result(seen: MemberObservation) -> bool:
    """Return whether an active member has got as far as it should."""
    return seen.job is not None and (
        seen.job.state is JobState.SUCCEEDED or is_paused_at_rung(seen.job)
    )


def advance_sweep(
    job: Job, experiment: ExperimentView, moves: ExperimentDecision, may_start: bool, now: float
) -> None:
    sweep = job.spec.sweep
    assert sweep is not None
    for seen in experiment.active:
        _settle(sweep, seen, experiment.scores.get(seen.member.number), moves, now)
    left = moves.state.total - moves.state.started
    failed = experiment.counts.get(JobState.FAILED, 0)
    others = experiment.counts.keys() & {JobState.SUCCEEDED, JobState.SUSPENDED}
    if left and failed >= HOPELESS and not others:
        text = f"its first {failed} members failed, so it starts no more. {_see_failed(job)}"
        if not experiment.active:  # else one of those may still get a result
            moves.state = replace(
                moves.state, ending=ExperimentOutcome(JobState.FAILED, Reason.MEMBERS_FAILED, text)
            )
    elif may_start and (left or experiment.due):
        _start(
            job,
            experiment.due,
            min(MOST_STARTS, sweep.max_parallel - len(experiment.active) + len(moves.members)),
            moves,
        )
    elif experiment.everyone and not left:
        _judge(job, sweep, experiment.everyone, moves, now)


def _settle(
    sweep: Sweep,
    seen: MemberObservation,
    score: MemberScore | None,
    moves: ExperimentDecision,
    now: float,
) -> None:
    """Save the result of a member that has ended, or has reached its rung."""
    member, job = seen
    if has_result(seen) and (score is not None or sweep.metric is None):
        assert job is not None
        step, value = score or MemberScore(job.step, None)
        member = replace(member, status=MemberStatus.SETTLED, step=step, score=value)
    elif job is None or job.state in (JobState.FAILED, JobState.CANCELLED):
        member = replace(
            member, status=MemberStatus.FAILED, step=job.step if job else None, score=None
        )
    else:
        return
    run_s = (
        member.run_s
        if job is None
        else (job.ended_at or job.suspended_at or now) - job.created_at - job.waits.total_s
    )
    best = (
        moves.state.best if moves.state.best and moves.state.best.number != member.number else None
    )
    best = min(
        (each for each in (best, member) if each and each.score is not None),
        key=ranking_key(sweep),
        default=None,
    )
    moves.state = replace(
        moves.state, best=best, run_s=moves.state.run_s + max(0.0, run_s - member.run_s)
    )
    moves.members.append(replace(member, run_s=run_s))


def _start(
    job: Job, due: Sequence[MemberObservation], places: int, moves: ExperimentDecision
) -> None:
    """Fill the free places, with members that wait at a rung first."""
    stop_at = list_rung_steps(job)[moves.state.rung]
    places = max(0, places)
    for member, old in due[:places]:
        active = replace(member, status=MemberStatus.ACTIVE)
        if old is None or (old.member_of != job.id and old.state is not JobState.SUCCEEDED):
            moves.starts.append(
                MemberStart(
                    replace(active, run_s=0.0), member_spec(job.spec, member.number), stop_at, old
                )
            )
            continue
        moves.members.append(active)
        moves.promotions[old.id] = stop_at
    numbers = range(
        moves.state.started, min(moves.state.total, moves.state.started + max(0, places - len(due)))
    )
    moves.starts += [
        MemberStart(
            ExperimentMember(n, member_name(job.spec, str(n))), member_spec(job.spec, n), stop_at
        )
        for n in numbers
    ]
    moves.state = replace(moves.state, started=moves.state.started + len(numbers))


def _judge(
    job: Job,
    sweep: Sweep,
    everyone: Sequence[ExperimentMember],
    moves: ExperimentDecision,
    now: float,
) -> None:
    """All members of a rung have their result. Promote the best, or end the sweep."""
    state = moves.state
    steps = list_rung_steps(job)
    rivals = sorted(
        (member for member in everyone if member.rung == state.rung), key=ranking_key(sweep)
    )
    scored = [member for member in rivals if member.score is not None]
    if not (scored and sweep.halving and steps[state.rung] is not None):
        best = scored[0] if scored else None
        moves.state = replace(
            state, best=best, ending=_decide_outcome(job, sweep, best, rivals, everyone)
        )
        return
    chosen = scored[: math.ceil(len(rivals) / sweep.halving.factor)]
    moves.members += [
        replace(member, status=MemberStatus.DUE, rung=state.rung + 1) for member in chosen
    ]
    moves.state, goal = replace(state, rung=state.rung + 1, best=chosen[0]), steps[state.rung + 1]
    text = (
        f"at step {steps[state.rung]:,}, the best {len(chosen):,} of {len(rivals):,} go on to "
        f"{f'step {goal:,}' if goal else 'the end'}"
    )
    moves.events.append(
        JobEvent(
            job.id,
            now,
            str(EventReason.PROMOTED),
            f"{text}; {_describe_member(sweep, chosen[0])} leads",
        )
    )


def _decide_outcome(
    job: Job,
    sweep: Sweep,
    best: ExperimentMember | None,
    rivals: Sequence[ExperimentMember],
    everyone: Sequence[ExperimentMember],
) -> ExperimentOutcome:
    failed = sum(member.status is MemberStatus.FAILED for member in everyone)
    advice = _see_failed(
        job, can_retry=any(member.status is MemberStatus.FAILED for member in rivals)
    )
    failures = (
        f"{failed:,} of {len(everyone):,} members failed or were cancelled. {advice}"
        if failed
        else ""
    )
    if best is not None:
        empty = sum(
            member.status is MemberStatus.SETTLED and member.score is None for member in everyone
        )
        text = (
            f"{_describe_member(sweep, best)} is the best of {len(everyone):,}"
            + f". {empty:,} had NaN or no value" * bool(empty)
        )
        return ExperimentOutcome(
            JobState.SUCCEEDED, Reason.COMPLETED, ". ".join(filter(None, (text, failures)))
        )
    if sweep.metric is None and not failed:
        return ExperimentOutcome(
            JobState.SUCCEEDED, Reason.COMPLETED, f"all {len(everyone):,} members succeeded"
        )
    if sweep.metric is None or not (
        settled := [member for member in rivals if member.status is MemberStatus.SETTLED]
    ):
        return ExperimentOutcome(JobState.FAILED, Reason.MEMBERS_FAILED, failures)
    if any(member.step is not None for member in settled):
        whom = "all members" if len(rivals) == len(everyone) else "the members that were promoted"
        return ExperimentOutcome(
            JobState.FAILED,
            Reason.MEMBERS_FAILED,
            f"{sweep.metric.name} is NaN or infinite in {whom}; try other values",
        )
    step = list_rung_steps(job)[settled[0].rung]
    when = f" by step {step:,}" if step else ""
    remedy = (
        "Pass it to `run.step`, or correct sweep.metric.name. "
        f"`keepstep metrics {settled[0].job_id}` shows what one has"
    )
    return ExperimentOutcome(
        JobState.FAILED,
        Reason.MEMBERS_FAILED,
        f"no member reported the metric {sweep.metric.name!r}{when}. {remedy}",
    )


def _describe_member(sweep: Sweep, member: ExperimentMember) -> str:
    assert sweep.metric is not None
    given = " ".join(
        f"{name}={value}" for name, value in member_values(sweep, member.number).items()
    )[:500]
    return (
        f"{member.name} ({member.job_id}), with {given} and {sweep.metric.name} "
        f"{format_cell(member.score)},"
    )


def _see_failed(job: Job, can_retry: bool = True) -> str:
    return (
        f"`keepstep ls --member-of {job.id}` shows why"
        + f", and `keepstep retry {job.id}` runs them again" * can_retry
    )
