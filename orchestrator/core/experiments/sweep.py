"""The rule of a sweep: start members, score them, and promote the best at each rung. PURE.

Halving is synchronous (Jamieson and Talwalkar, AISTATS 2016): a rung is judged when all its members
have reached it. So the result does not depend on the order in which they run. NaN, missing values
and failed members rank last.

A member is one job of the sweep. A rung is a step at which all members suspend themselves to be
compared, and a member's ``stop_at`` is its next one. A member is ACTIVE while it takes one of the
sweep's parallel places, SETTLED once its result is saved, and DUE while it waits to go on.

"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from keepstep.protocol.reasons import EventReason, Reason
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
MAX_EARLY_FAILURES = 20  # a sweep gives up if so many fail before any gets a result


def list_rung_steps(job: Job) -> list[int | None]:
    """Return the step of each rung, and None for the end of the script."""
    assert job.spec.sweep is not None
    halving = job.spec.sweep.halving
    if halving is None:
        return [None]
    # A sweep that starts from a checkpoint counts the distance to its rungs from that step.
    start_step = job.origin.step if job.origin else 0
    members = job.spec.sweep.size
    steps_to_rung = halving.min_steps
    rung_steps: list[int | None] = []
    # Each rung leaves 1 in ``factor`` members, and lies ``factor`` times as far from the start as
    # the rung before. The script ends at ``success.steps``, which a spec with halving must set.
    while members > 1 and start_step + steps_to_rung < (job.spec.success.steps or 0):
        rung_steps.append(start_step + steps_to_rung)
        members = math.ceil(members / halving.factor)
        steps_to_rung = steps_to_rung * halving.factor
    return [*rung_steps, None]


def ranking_key(sweep: Sweep) -> Callable[[ExperimentMember], tuple[object, ...]]:
    """Return the key that sorts the best member first.

    ``SqlExperiments.ranked`` has the same order.
    """
    sign = -1 if sweep.metric and sweep.metric.goal == "maximize" else 1
    return lambda member: (
        -member.rung,  # a member that has got further beats any score
        member.score is None,
        sign * (member.score or 0.0),
        member.number,
    )


def has_result(observed: MemberObservation) -> bool:
    """Return whether an active member has got as far as it should: to its rung, or to its end."""
    return observed.job is not None and (
        observed.job.state is JobState.SUCCEEDED or is_paused_at_rung(observed.job)
    )


def advance_sweep(
    job: Job, experiment: ExperimentView, decision: ExperimentDecision, may_start: bool, now: float
) -> None:
    """Add a sweep's next moves: save new results, then start members or judge the rung.

    A sweep whose first members all fail starts no more, and ends. ``may_start`` is False while the
    sweep must start no jobs, for example because it is being suspended.
    """
    sweep = job.spec.sweep
    assert sweep is not None
    for observed in experiment.active:
        _settle_member(
            sweep, observed, experiment.scores.get(observed.member.number), decision, now
        )
    unstarted = decision.state.total - decision.state.started
    failed = experiment.counts.get(JobState.FAILED, 0)
    # A member that has reached its rung is suspended.
    has_results = JobState.SUCCEEDED in experiment.counts or JobState.SUSPENDED in experiment.counts
    if unstarted and failed >= MAX_EARLY_FAILURES and not has_results:
        if not experiment.active:  # else one of those may still get a result
            advice = _advise_on_failed(job)
            text = f"its first {failed} members failed, so it starts no more. {advice}"
            ending = ExperimentOutcome(JobState.FAILED, Reason.MEMBERS_FAILED, text)
            decision.state = replace(decision.state, ending=ending)
    elif may_start and (unstarted or experiment.due):
        still_active = len(experiment.active) - len(decision.members)  # less those just settled
        # One pass of the reconciler starts at most MOST_STARTS members. Later passes start the
        # rest.
        free_places = min(MOST_STARTS, sweep.max_parallel - still_active)
        _start_members(job, experiment.due, free_places, decision)
    elif experiment.all_members and not unstarted:
        # ``all_members`` is loaded only while none is active or due, so all have their result.
        _judge_rung(job, sweep, experiment.all_members, decision, now)


def _settle_member(
    sweep: Sweep,
    observed: MemberObservation,
    score: MemberScore | None,
    decision: ExperimentDecision,
    now: float,
) -> None:
    """Save the result of a member that has ended, or has reached its rung. Ignore any other.

    ``score``: None until it has been read from storage.
    """
    member, job = observed
    if has_result(observed) and (score is not None or sweep.metric is None):
        assert job is not None
        step, value = score or MemberScore(job.step, value=None)
        member = replace(member, status=MemberStatus.SETTLED, step=step, score=value)
    elif job is None or job.state in (JobState.FAILED, JobState.CANCELLED):
        member = replace(
            member, status=MemberStatus.FAILED, step=job.step if job else None, score=None
        )
    else:
        return
    # A job's run time is its age less its waits. ``member.run_s`` is the part that the sweep's
    # total has counted at earlier rungs, so only the rest is added below.
    run_s = member.run_s
    if job is not None:
        stopped_at = job.ended_at or job.suspended_at or now
        run_s = stopped_at - job.created_at - job.waits.total_s
    # The member's new result replaces its old one, even if that was the best.
    old_best = decision.state.best
    contenders = [old_best] if old_best and old_best.number != member.number else []
    contenders.append(member)
    scored = [contender for contender in contenders if contender.score is not None]
    best = min(scored, key=ranking_key(sweep), default=None)
    added_run_s = max(0.0, run_s - member.run_s)
    decision.state = replace(decision.state, best=best, run_s=decision.state.run_s + added_run_s)
    decision.members.append(replace(member, run_s=run_s))


def _start_members(
    job: Job, due: Sequence[MemberObservation], places: int, decision: ExperimentDecision
) -> None:
    """Fill the sweep's free ``places``: first with members that are ``due``, then with new ones."""
    stop_at = list_rung_steps(job)[decision.state.rung]
    places = max(0, places)
    for member, old_job in due[:places]:
        active = replace(member, status=MemberStatus.ACTIVE)
        # The member needs a new job if its old one was deleted, or is an unfinished job of the
        # earlier sweep that this one retries. Otherwise its job continues to the next rung.
        if old_job is None or (
            old_job.member_of != job.id and old_job.state is not JobState.SUCCEEDED
        ):
            spec = member_spec(job.spec, member.number)
            # The new job starts from the old job's checkpoint, and counts its run time from zero.
            start = MemberStart(replace(active, run_s=0.0), spec, stop_at, follows=old_job)
            decision.starts.append(start)
        else:
            decision.members.append(active)
            decision.promotions[old_job.id] = stop_at
    places_for_new = max(0, places - len(due))
    first_number = decision.state.started
    numbers = range(first_number, min(decision.state.total, first_number + places_for_new))
    for number in numbers:
        member = ExperimentMember(number, member_name(job.spec, str(number)))
        decision.starts.append(MemberStart(member, member_spec(job.spec, number), stop_at))
    decision.state = replace(decision.state, started=first_number + len(numbers))


def _judge_rung(
    job: Job,
    sweep: Sweep,
    everyone: Sequence[ExperimentMember],
    decision: ExperimentDecision,
    now: float,
) -> None:
    """Promote the best members of a rung, or end the sweep. All must have their result."""
    state = decision.state
    rung_steps = list_rung_steps(job)
    rivals = sorted(
        (member for member in everyone if member.rung == state.rung), key=ranking_key(sweep)
    )
    scored = [member for member in rivals if member.score is not None]
    if not scored or not sweep.halving or rung_steps[state.rung] is None:  # no rung follows
        best = scored[0] if scored else None
        ending = _decide_outcome(job, sweep, best, rivals, everyone)
        decision.state = replace(state, best=best, ending=ending)
        return
    next_rung = state.rung + 1
    # The number of places follows from all members of the rung, but only those with a score get
    # one.
    promoted = scored[: math.ceil(len(rivals) / sweep.halving.factor)]
    leader = promoted[0]
    decision.members += [
        replace(member, status=MemberStatus.DUE, rung=next_rung) for member in promoted
    ]
    decision.state = replace(state, rung=next_rung, best=leader)
    next_step = rung_steps[next_rung]
    goal = f"step {next_step:,}" if next_step else "the end"
    text = (
        f"at step {rung_steps[state.rung]:,}, the best {len(promoted):,} of {len(rivals):,} "
        f"go on to {goal}; {_describe_member(sweep, leader)} leads"
    )
    decision.events.append(JobEvent(job.id, now, str(EventReason.PROMOTED), text))


def _decide_outcome(
    job: Job,
    sweep: Sweep,
    best: ExperimentMember | None,
    rivals: Sequence[ExperimentMember],
    everyone: Sequence[ExperimentMember],
) -> ExperimentOutcome:
    """Return how a sweep ends. ``rivals``: the members of its last rung.

    It succeeds if it has a best member, or if it has no metric and no member has failed.
    """
    failed_count = sum(1 for member in everyone if member.status is MemberStatus.FAILED)
    failures = ""
    if failed_count:
        # Advise a retry only if a member of the last rung has failed.
        can_retry = any(member.status is MemberStatus.FAILED for member in rivals)
        advice = _advise_on_failed(job, can_retry)
        failures = (
            f"{failed_count:,} of {len(everyone):,} members failed or were cancelled. {advice}"
        )
    if best is not None:
        text = f"{_describe_member(sweep, best)} is the best of {len(everyone):,}"
        unscored = [
            one for one in everyone if one.status is MemberStatus.SETTLED and one.score is None
        ]
        if unscored:
            text += f". {len(unscored):,} had NaN or no value"
        if failures:
            text += f". {failures}"
        return ExperimentOutcome(JobState.SUCCEEDED, Reason.COMPLETED, text)
    if sweep.metric is None and not failed_count:
        text = f"all {len(everyone):,} members succeeded"
        return ExperimentOutcome(JobState.SUCCEEDED, Reason.COMPLETED, text)
    # The sweep has failed. Either its members failed, their metric was NaN, or they reported none.
    settled = [member for member in rivals if member.status is MemberStatus.SETTLED]
    if sweep.metric is None or not settled:
        text = failures
    elif any(member.step is not None for member in settled):  # they did report the metric
        whom = "all members" if len(rivals) == len(everyone) else "the members that were promoted"
        text = f"{sweep.metric.name} is NaN or infinite in {whom}; try other values"
    else:
        step = list_rung_steps(job)[settled[0].rung]
        when = f" by step {step:,}" if step else ""
        text = (
            f"no member reported the metric {sweep.metric.name!r}{when}. "
            "Pass it to `run.step`, or correct sweep.metric.name. "
            f"`keepstep metrics {settled[0].job_id}` shows what one has"
        )
    return ExperimentOutcome(JobState.FAILED, Reason.MEMBERS_FAILED, text)


def _describe_member(sweep: Sweep, member: ExperimentMember) -> str:
    """Return a member's name, parameters and score, as the subject of a sentence in a message.

    The text ends with a comma, after which the caller adds the verb.
    """
    assert sweep.metric is not None
    parameters = " ".join(
        f"{name}={value}" for name, value in member_values(sweep, member.number).items()
    )[:500]
    return (
        f"{member.name} ({member.job_id}), with {parameters} and {sweep.metric.name} "
        f"{format_cell(member.score)},"
    )


def _advise_on_failed(job: Job, can_retry: bool = True) -> str:
    advice = f"`keepstep ls --member-of {job.id}` shows why"
    if can_retry:
        advice += f", and `keepstep retry {job.id}` runs them again"
    return advice
