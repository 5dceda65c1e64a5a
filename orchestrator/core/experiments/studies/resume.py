"""The study ``resume``: where to disturb a trial, and whether it resumed exactly. PURE.

A trial is a short run of the job. After each step, its ranks log fingerprints, which are hashes and
sketches of their state. A trace is what one trial has recorded. The disturbed trial pauses twice:
first a rank is killed, then the job is suspended. Each start of all ranks is a generation.
``context.run(name)`` returns a trial's result, or raises TrialNeededError so that the trial is
started and the study is evaluated again later.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Literal

from keepstep.protocol.reasons import WARNINGS, EventReason, Reason, mark_if_from_job
from keepstep.run.reporting.fingerprints import (
    MAX_FINGERPRINTS,
    FingerprintKind,
    FingerprintLimitError,
    ValueFingerprint,
    parse_fingerprints,
)
from keepstep.schemas import Findings
from orchestrator.core.experiments.findings import build_findings, build_table
from orchestrator.core.experiments.studies.differences import (
    ComparedRuns,
    StateDifference,
    TrialStates,
    find_differences,
)
from orchestrator.core.experiments.trials import StudyContext, TrialResult, trial_spec
from orchestrator.core.insights import job_warnings
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec

FEWEST_STEPS = 3  # one before, between and after the disturbances
ResumeStudyVerdict = Literal["exact", "close", "differs", "unknown"]
# Warnings with these words are about inputs of training, so the trials show whether they apply.
ONLY_A_RISK = (
    "may not resume bit for bit",
    "restore the order of",
    "save the order of",
    "no global seed",
)
SCRIPT_FAILED = (Reason.USER_ERROR, Reason.NO_PROGRESS)
MAX_SHOWN = 20  # paths
MAX_LISTED = 10_000  # differences, and ignored paths, in an answer


@dataclass(frozen=True)
class TrialWarning:
    """An event about the script."""

    reason: str
    message: str


@dataclass(frozen=True)
class TrialTrace:
    """What a trial recorded.

    ``resumed``: the step from which each restart continued. ``events``: the reasons of its events.
    """

    states: TrialStates
    resumed: tuple[int, ...] = ()
    warnings: tuple[TrialWarning, ...] = ()
    events: frozenset[str] = frozenset()

    @cached_property
    def steps(self) -> range:
        steps = [step for step, _ in self.states]
        return range(min(steps), max(steps) + 1) if steps else range(0)


@dataclass(frozen=True)
class ResumeStudyResult:
    """The verdict on whether a job resumes exactly.

    ``step``, ``part`` and ``rank`` say where the first difference is. ``differences``: those at
    that step, the likely cause first. ``ignored``: paths that differ without an effect on training.
    """

    verdict: ResumeStudyVerdict
    message: str
    step: int | None = None
    part: str | None = None
    rank: int | None = None
    differences: Sequence[StateDifference] = ()
    ignored: Sequence[str] = ()
    warnings: Sequence[TrialWarning] = ()


def plan_trials(spec: JobSpec, study: Study) -> dict[str, JobSpec]:
    return {
        name: trial_spec(spec, study, name, fingerprints=True)
        for name in ("undisturbed", "disturbed", "repeated")
    }


def conclude_study(context: StudyContext) -> Findings:
    """Return the report on whether the job resumes exactly. Raises TrialNeededError until then."""
    try:
        answer = _run_and_judge(context)
    except FingerprintLimitError:
        answer = ResumeStudyResult(
            "unknown",
            "The trials logged more than KeepStep can compare. "
            "Lower --steps, use fewer ranks, or print less.",
        )
    paths = [[path, "differs"] for path in dict.fromkeys(each.path for each in answer.differences)]
    paths += [[path, "differs, without an effect"] for path in answer.ignored]
    return build_findings(
        answer.verdict,
        answer.message,
        tables=[build_table("State", ["path", "finding"], paths[:MAX_SHOWN])] if paths else [],
        notes=[
            f"Warning {warning.reason}: {mark_if_from_job(warning.message)}"
            for warning in answer.warnings
        ],
        data=asdict(answer),
    )


def _run_and_judge(context: StudyContext) -> ResumeStudyResult:
    """Go through up to three trials, and return the answer as soon as it is clear.

    The first shows how long the script trains. The second is killed and suspended. The third is
    undisturbed again, and shows how much of a difference is noise.
    """
    undisturbed = _read_trial(context.run("undisturbed"))
    # For a trial that is of no use, ``_read_trial`` returns the study's answer instead of a trace.
    if isinstance(undisturbed, ResumeStudyResult):
        return undisturbed
    answer = judge_undisturbed(undisturbed)
    if answer:
        return answer
    pauses = choose_pause_steps(len(undisturbed.steps), epoch_ends(undisturbed))
    disturbed = _read_trial(context.run("disturbed", pauses=pauses))
    if isinstance(disturbed, ResumeStudyResult):
        return disturbed
    answer = judge_traces(undisturbed, disturbed)
    if answer.verdict == "exact":
        return answer
    repeated = _read_trial(context.run("repeated"))
    if isinstance(repeated, ResumeStudyResult):
        return repeated
    return judge_traces(undisturbed, disturbed, repeated)


def _read_trial(trial: TrialResult) -> TrialTrace | ResumeStudyResult:
    """Return the trace of an ended trial, or the study's final answer if the trial has failed.

    A script that fails after the study's own restart does not resume, so that is "differs". Any
    other failure proves nothing. Raises FingerprintLimitError if the logs were cut off.
    """
    job = trial.job
    warning_events = job_warnings.deduplicate_warnings(
        [event for event in trial.events if event.reason in WARNINGS]
    )
    warnings = [TrialWarning(event.reason, event.message) for event in warning_events]
    problem = trial.failure
    if problem is None:
        if trial.logs_truncated:
            raise FingerprintLimitError
        return read_trace(trial.logs, warnings, [event.reason for event in trial.events])
    was_restarted_on_purpose = job.spec.trial and job.spec.trial.pauses and job.generation > 0
    if was_restarted_on_purpose and job.reason in SCRIPT_FAILED:
        return ResumeStudyResult(
            "differs", f"The script fails after a restart. {problem}", warnings=warnings
        )
    return ResumeStudyResult("unknown", problem, warnings=warnings)


def read_trace(
    logs: Mapping[tuple[int, int], str],
    warnings: Iterable[TrialWarning] = (),
    events: Iterable[str] = (),
) -> TrialTrace:
    """Collect the fingerprints from a trial's logs, which are by (generation, rank).

    Of a repeated step, the last run counts. Raises FingerprintLimitError.
    """
    states: TrialStates = {}
    first_steps: dict[int, int] = {}
    fingerprints_left = MAX_FINGERPRINTS
    for (generation, rank), log in sorted(logs.items()):
        for step, state in parse_fingerprints(log, fingerprints_left).items():
            # The limit is shared by all logs. Even a step without fingerprints takes an entry, so
            # it counts as one.
            fingerprints_left -= max(1, len(state))
            states[step, rank] = state
            first_steps.setdefault(generation, step)
    # Each generation but the first has resumed from the step before its first one.
    restart_steps = list(first_steps.values())[1:]
    resumed = tuple(step - 1 for step in restart_steps)
    return TrialTrace(states, resumed, tuple(warnings), frozenset(events))


def epoch_ends(trace: TrialTrace) -> list[int]:
    """Return after how many of a trial's steps a saved counter of epochs has moved on."""

    def read_counters(step: int) -> list[ValueFingerprint]:
        state = trace.states.get((step, 0), {})  # of rank 0
        return [
            fingerprint
            for entry, fingerprint in state.items()
            if entry.kind is FingerprintKind.DISCRETE and entry.path.endswith("/epoch")
        ]

    changes = pairwise(map(read_counters, trace.steps))
    # The first pair ends with the trial's second step.
    return [count for count, (before, after) in enumerate(changes, start=2) if before != after]


def choose_pause_steps(steps: int, ends: Sequence[int] = ()) -> tuple[int, int]:
    """Return after how many of ``steps`` to kill and to suspend: near 40 % and 70 % of them.

    Scripts go wrong in other ways at the ``ends`` of epochs than within them. So the kill prefers
    the end of an epoch. The suspend prefers a prime number of steps, which is rarely such an end.
    """
    kill_after = _largest_prime_up_to(steps * 4 // 10)
    suspend_after = max(kill_after + 1, _largest_prime_up_to(steps * 7 // 10))
    # The kill must come well before the suspend. Take the end of an epoch that is nearest to 40 %.
    early_ends = [end for end in ends if end < suspend_after - 1]
    nearest_end = min(early_ends, key=lambda end: abs(end - kill_after), default=kill_after)
    return nearest_end, suspend_after


def _largest_prime_up_to(limit: int) -> int:
    """Return the largest prime that is at most ``limit``, or 1 if there is none."""
    for number in range(limit, 1, -1):
        if all(number % divisor for divisor in range(2, int(number**0.5) + 1)):
            return number
    return 1


def judge_undisturbed(undisturbed: TrialTrace) -> ResumeStudyResult | None:
    """Return the answer if the undisturbed trial shows that a disturbed one is pointless."""
    steps = undisturbed.steps
    problem = _find_fingerprint_gap(undisturbed)
    if problem:
        return ResumeStudyResult("unknown", problem, warnings=undisturbed.warnings)
    # The fingerprints have only metrics, and no saved state.
    if all(
        entry.kind is FingerprintKind.METRIC
        for state in undisturbed.states.values()
        for entry in state
    ):
        text = (
            "The script never calls `run.restore`, so a restart begins from the start. "
            "Pass it your model, optimizer and data."
        )
        return ResumeStudyResult("differs", text, warnings=undisturbed.warnings)
    if len(steps) < FEWEST_STEPS:
        text = (
            f"The script ended after step {steps[-1]}, but a kill and a suspend need "
            f"{FEWEST_STEPS} steps. Let it train longer."
        )
        return ResumeStudyResult("unknown", text, warnings=undisturbed.warnings)
    return None


def _find_fingerprint_gap(trace: TrialTrace) -> str | None:
    """Return a message about the first missing fingerprints of a trace; None if it has all."""
    remedy = "Ranks write them to stderr. Do not redirect it to a file."
    if not trace.states:
        return f"The log of a trial has no fingerprints. {remedy}"
    last_step_by_rank = {rank: step for step, rank in sorted(trace.states)}
    for rank, last_step in last_step_by_rank.items():
        for step in range(trace.steps[0], last_step):
            if (step, rank) not in trace.states:
                return f"The log of rank {rank} lacks the fingerprints of step {step}. {remedy}"
    return None


def judge_traces(
    undisturbed: TrialTrace, disturbed: TrialTrace, repeated: TrialTrace | None = None
) -> ResumeStudyResult:
    """Compare a trial that was killed and suspended with an undisturbed one, and give the verdict.

    ``repeated`` is a second undisturbed trial, which shows what differs even without a restart.
    Without it, only the verdict "exact" is final.
    """
    warnings = tuple(dict.fromkeys((*undisturbed.warnings, *disturbed.warnings)))
    problem = _find_fingerprint_gap(disturbed) or (repeated and _find_fingerprint_gap(repeated))
    if problem:
        return ResumeStudyResult("unknown", problem, warnings=warnings)
    report = find_differences(
        ComparedRuns(
            undisturbed.states,
            (repeated or undisturbed).states,
            disturbed.states,
            sorted(disturbed.resumed),
        )
    )
    # The cases are: the states differ; they agree, but another check fails; they agree in every
    # bit; or they agree only within the noise between the two undisturbed trials.
    if report.first:
        answer = _explain_difference(report.first[:MAX_LISTED], disturbed)
    elif (
        failed_check := _check_length(undisturbed, disturbed, repeated or undisturbed)
        or _check_lost_state(disturbed)
        or _check_resumed(disturbed)
    ):
        answer = failed_check
    elif report.noise is None:
        killed_at, suspended_at, *_ = disturbed.resumed
        disturbances = f"a kill after step {killed_at} and a suspend after step {suspended_at}"
        answer = ResumeStudyResult(
            "exact", f"Training is identical up to step {disturbed.steps[-1]}, with {disturbances}."
        )
    else:
        answer = _explain_close_match(report.noise, disturbed)
    return replace(answer, ignored=report.ignored[:MAX_LISTED], warnings=warnings)


def _explain_difference(
    differences: Sequence[StateDifference], disturbed: TrialTrace
) -> ResumeStudyResult:
    """Return the verdict "differs", with advice for the first difference, the likely cause."""
    first = differences[0]
    restart = max((step for step in disturbed.resumed if step < first.step), default=None)
    where = f"At step {first.step}"
    if restart is not None:
        where += f", after the restart from step {restart}"
    has_several_ranks = any(rank != 0 for _, rank in disturbed.states)
    ranks = f" on rank {first.rank}" if has_several_ranks else ""
    what = (
        "differs"
        if None in (first.found, first.expected)
        else f"is {first.found} instead of {first.expected}"
    )
    # A metric comes first only if no saved state explains its difference.
    if first.kind is FingerprintKind.METRIC:
        advice = (
            "All saved state was equal before, so the script uses data or state that is not "
            "saved. Pass it to `run.restore`."
        )
    elif first.path.startswith("random/"):
        advice = (
            "The script draws other random numbers after a restart. "
            "Look for a loader, sampler or replay buffer that is not saved."
        )
    else:
        advice = (
            f"Check whether the script changes {first.part} after it is restored, "
            "or updates it from state that is not saved."
        )
    if any(warning.reason == EventReason.STATE_NOT_SAVED for warning in disturbed.warnings):
        advice = (
            advice.removesuffix(" Pass it to `run.restore`.") + " The warnings name such state."
        )
    return ResumeStudyResult(
        "differs",
        f"{where}, {first.path} {what}{ranks}. {advice}",
        first.step,
        first.part,
        first.rank,
        differences,
    )


def _check_length(
    undisturbed: TrialTrace, disturbed: TrialTrace, repeated: TrialTrace
) -> ResumeStudyResult | None:
    """Return the verdict "differs" if restarts change where the training ends; else None."""
    expected_end = undisturbed.steps[-1]
    actual_end = disturbed.steps[-1]
    # If even the undisturbed trials end at different steps, the restarts are not to blame.
    do_undisturbed_agree = expected_end == repeated.steps[-1]
    if actual_end != expected_end and do_undisturbed_agree:
        text = (
            f"After the restarts, training went on to step {actual_end}, "
            f"but it should end at step {expected_end}."
        )
        return ResumeStudyResult(
            "differs",
            f"{text} Let the loop count with `run.steps`, and save what ends it.",
            step=min(actual_end, expected_end) + 1,
            part="steps",
        )
    if any(warning.reason == EventReason.LOOP_STARTS_OVER for warning in disturbed.warnings):
        return ResumeStudyResult(
            "differs",
            "The loop starts over after a restart, so the job would train too long. "
            "See the warning.",
            part="steps",
        )
    return None


def _check_resumed(disturbed: TrialTrace) -> ResumeStudyResult | None:
    """Return the verdict "unknown" unless the trial resumed after both its kill and its suspend."""
    # The kill is recorded as a drill, and the end of the suspend as a request to resume.
    if not disturbed.events >= {EventReason.DRILL_INJECTED, EventReason.RESUME_REQUESTED}:
        return ResumeStudyResult(
            "unknown",
            "The disturbed trial ended or failed before its kill or its suspend. "
            "Check its events, and try again.",
        )
    # ``resumed`` has the step from which each restart continued. If the first lies before the
    # trial's first step, the script has started over.
    if len(disturbed.resumed) < 2 or disturbed.resumed[0] < disturbed.steps[0]:
        return ResumeStudyResult(
            "unknown",
            "The disturbed trial did not resume from a saved state twice, so it proves nothing. "
            "Check its events.",
        )
    return None


def _check_lost_state(disturbed: TrialTrace) -> ResumeStudyResult | None:
    """Return the verdict "differs" if a warning says that a restart loses state; else None.

    We trust the warning even if the trials agree. That state may be used only after training, like
    averaged weights, or noise may hide its effect.
    """
    messages = [
        warning.message
        for warning in disturbed.warnings
        if warning.reason == EventReason.STATE_NOT_SAVED
    ]
    # Skip the warnings that only name a risk, because the trials would have shown its effect.
    certain = [text for text in messages if not any(words in text for words in ONLY_A_RISK)]
    if certain:
        return ResumeStudyResult(
            "differs",
            "A restart loses state that the trials cannot compare. "
            f"{mark_if_from_job(certain[0]).rstrip('.')}.",
        )
    return None


def _explain_close_match(noise: StateDifference, disturbed: TrialTrace) -> ResumeStudyResult:
    text = f"Two undisturbed runs differ too, first in {noise.path} at step {noise.step}."
    text += f" The restarts add nothing that stands out, up to step {disturbed.steps[-1]}."
    return ResumeStudyResult(
        "close",
        f"{text} For proof, seed every generator and use deterministic algorithms.",
        noise.step,
        noise.part,
        noise.rank,
    )
