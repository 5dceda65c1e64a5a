"""The study ``resume``: where to disturb a trial, and whether it resumed exactly. PURE."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Literal

from keepstep.rank.reporting.fingerprints import (
    MAX_FINGERPRINTS,
    FingerprintKind,
    FingerprintLimitError,
    parse_fingerprints,
)
from keepstep.reasons import WARNINGS, EventReason, Reason, mark_source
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
    "reads the epoch again",
    "unless you seed each one",
    "restore the order of",
    "save the order of",
    "no global seed",
)
SCRIPT_FAILED = (Reason.USER_ERROR, Reason.NO_PROGRESS)
SHOWN = 20  # paths
LISTED = 10_000  # differences, and ignored paths, in an answer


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


def conclude_study(trials: StudyContext) -> Findings:
    try:
        answer = _answer(trials)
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
        tables=[build_table("State", ["path", "finding"], paths[:SHOWN])] if paths else [],
        notes=[
            f"Warning {warning.reason}: {mark_source(warning.message)}"
            for warning in answer.warnings
        ],
        data=asdict(answer),
    )


def _answer(trials: StudyContext) -> ResumeStudyResult:
    """The first trial shows how long the script trains.

    The third shows how much of a difference is noise.
    """
    undisturbed = _outcome(trials.run("undisturbed"))
    if isinstance(undisturbed, ResumeStudyResult):
        return undisturbed
    answer = judge_undisturbed(undisturbed)
    if answer:
        return answer
    disturbed = _outcome(
        trials.run(
            "disturbed", pauses=choose_pause_steps(len(undisturbed.steps), epoch_ends(undisturbed))
        )
    )
    if isinstance(
        disturbed,
        ResumeStudyResult,
    ):
        return disturbed
    answer = judge_traces(undisturbed, disturbed)
    if answer.verdict == "exact":
        return answer
    repeated = _outcome(trials.run("repeated"))
    return (
        repeated
        if isinstance(repeated, ResumeStudyResult)
        else judge_traces(undisturbed, disturbed, repeated)
    )


def _outcome(trial: TrialResult) -> TrialTrace | ResumeStudyResult:
    """Return what an ended trial recorded, or the answer if it is of no use."""
    job = trial.job
    said = job_warnings.deduplicate_warnings(
        [event for event in trial.events if event.reason in WARNINGS]
    )
    warnings = [TrialWarning(event.reason, event.message) for event in said]
    problem = trial.failure
    if problem is None:
        if trial.logs_truncated:
            raise FingerprintLimitError
        return read_trace(trial.logs, warnings, [event.reason for event in trial.events])
    if (
        job.spec.trial
        and job.spec.trial.pauses
        and job.generation > 0
        and job.reason in SCRIPT_FAILED
    ):
        return ResumeStudyResult(
            "differs", f"The script fails after a restart. {problem}", warnings=warnings
        )
    return ResumeStudyResult("unknown", problem, warnings=warnings)


def read_trace(
    logs: Mapping[tuple[int, int], str],
    warnings: Iterable[TrialWarning] = (),
    events: Iterable[str] = (),
) -> TrialTrace:
    """Read logs by (generation, rank).

    Of a repeated step, the last run counts. Raises FingerprintLimitError.
    """
    states: TrialStates = {}
    first_steps: dict[int, int] = {}
    left = MAX_FINGERPRINTS
    for (generation, rank), log in sorted(logs.items()):
        for step, state in parse_fingerprints(log, left).items():
            left -= max(1, len(state))
            states[step, rank] = state
            first_steps.setdefault(generation, step)
    return TrialTrace(
        states,
        tuple(step - 1 for step in list(first_steps.values())[1:]),
        tuple(warnings),
        frozenset(events),
    )


def epoch_ends(trace: TrialTrace) -> list[int]:
    """Return after how many of a trial's steps a saved counter of epochs has moved on."""
    states = [trace.states.get((step, 0), {}) for step in trace.steps]
    counters = [
        [
            one
            for entry, one in state.items()
            if entry.kind is FingerprintKind.DISCRETE and entry.path.endswith("/epoch")
        ]
        for state in states
    ]
    return [number for number, (before, now) in enumerate(pairwise(counters), 2) if before != now]


def choose_pause_steps(steps: int, ends: Sequence[int] = ()) -> tuple[int, int]:
    """Return after how many of ``steps`` to kill and to suspend.

    Scripts go wrong in other ways at the ``ends`` of epochs than within them. So the kill prefers
    an end, and the suspend a prime.
    """

    def prime_up_to(limit: int) -> int:
        return next(
            (
                n
                for n in range(limit, 1, -1)
                if all(n % divisor for divisor in range(2, int(n**0.5) + 1))
            ),
            1,
        )

    kill = prime_up_to(steps * 4 // 10)
    suspend = max(kill + 1, prime_up_to(steps * 7 // 10))
    return min(
        (end for end in ends if end < suspend - 1), key=lambda end: abs(end - kill), default=kill
    ), suspend


def judge_undisturbed(undisturbed: TrialTrace) -> ResumeStudyResult | None:
    """Return the answer if the undisturbed trial shows that a disturbed one is pointless."""
    steps = undisturbed.steps
    problem = _gap(undisturbed)
    if problem:
        return ResumeStudyResult("unknown", problem, warnings=undisturbed.warnings)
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


def _gap(trace: TrialTrace) -> str | None:
    """Return which fingerprints are missing, if any."""
    remedy = "Ranks write them to stderr. Do not redirect it to a file."
    if not trace.states:
        return f"The log of a trial has no fingerprints. {remedy}"
    last = {rank: step for step, rank in sorted(trace.states)}
    missing = (
        (step, rank)
        for rank in last
        for step in range(trace.steps[0], last[rank])
        if (step, rank) not in trace.states
    )
    return next(
        (
            f"The log of rank {rank} lacks the fingerprints of step {step}. {remedy}"
            for step, rank in missing
        ),
        None,
    )


def judge_traces(
    undisturbed: TrialTrace, disturbed: TrialTrace, repeated: TrialTrace | None = None
) -> ResumeStudyResult:
    """Compare the trials.

    Without ``repeated``, a second undisturbed trial, only the verdict "exact" is final.
    """
    warnings = tuple(dict.fromkeys((*undisturbed.warnings, *disturbed.warnings)))
    problem = _gap(disturbed) or (repeated and _gap(repeated))
    if problem:
        return ResumeStudyResult("unknown", problem, warnings=warnings)
    found = find_differences(
        ComparedRuns(
            undisturbed.states,
            (repeated or undisturbed).states,
            disturbed.states,
            sorted(disturbed.resumed),
        )
    )
    if found.first:
        answer = _blame(found.first[:LISTED], disturbed)
    elif (
        other := _other_length(undisturbed, disturbed, repeated or undisturbed)
        or _lost_state(disturbed)
        or _check_resumed(disturbed)
    ):
        answer = other
    elif found.noise is None:
        after = (
            f"a kill after step {disturbed.resumed[0]} and a suspend after step "
            f"{disturbed.resumed[1]}"
        )
        answer = ResumeStudyResult(
            "exact", f"Training is identical up to step {disturbed.steps[-1]}, with {after}."
        )
    else:
        answer = _explain_close_match(found.noise, disturbed)
    return replace(answer, ignored=found.ignored[:LISTED], warnings=warnings)


def _blame(differences: Sequence[StateDifference], disturbed: TrialTrace) -> ResumeStudyResult:
    first = differences[0]
    restart = max((step for step in disturbed.resumed if step < first.step), default=None)
    where = f"At step {first.step}" + (
        "" if restart is None else f", after the restart from step {restart}"
    )
    ranks = f" on rank {first.rank}" if any(rank for _, rank in disturbed.states) else ""
    what = (
        "differs"
        if None in (first.found, first.expected)
        else f"is {first.found} instead of {first.expected}"
    )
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


def _other_length(
    undisturbed: TrialTrace, disturbed: TrialTrace, repeated: TrialTrace
) -> ResumeStudyResult | None:
    expected = undisturbed.steps[-1]
    found = disturbed.steps[-1]
    if found != expected == repeated.steps[-1]:
        text = (
            f"After the restarts, training went on to step {found}, "
            f"but it should end at step {expected}."
        )
        return ResumeStudyResult(
            "differs",
            f"{text} Let the loop count with `run.steps`, and save what ends it.",
            min(found, expected) + 1,
            "steps",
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
    if not disturbed.events >= {EventReason.DRILL_INJECTED, EventReason.RESUME_REQUESTED}:
        return ResumeStudyResult(
            "unknown",
            "The disturbed trial ended or failed before its kill or its suspend. "
            "Check its events, and try again.",
        )
    if len(disturbed.resumed) < 2 or disturbed.resumed[0] < disturbed.steps[0]:
        return ResumeStudyResult(
            "unknown",
            "The disturbed trial did not resume from a saved state twice, so it proves nothing. "
            "Check its events.",
        )
    return None


def _lost_state(disturbed: TrialTrace) -> ResumeStudyResult | None:
    """Trust a warning that state is lost: it may be used only after training, like averaged
    weights, or noise may hide its effect.
    """
    lost = [
        each.message for each in disturbed.warnings if each.reason == EventReason.STATE_NOT_SAVED
    ]
    certain = [text for text in lost if not any(words in text for words in ONLY_A_RISK)]
    if certain:
        return ResumeStudyResult(
            "differs",
            "A restart loses state that the trials cannot compare. "
            f"{mark_source(certain[0]).rstrip('.')}.",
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
