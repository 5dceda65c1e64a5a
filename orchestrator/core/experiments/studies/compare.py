"""The study ``compare``: what one task would cost in each of several frameworks or settings.

PURE. Each compared job is known by a letter, its ``key``. Its trials are named a1, a2 and a_kill.

    total cost = hours of the nodes x their price + hours of people x their wage + cost of failures

All jobs are priced for equal work, and the lowest total wins.

A trial is a short run of a job, and the full run is the real training that the study prices. The
target is ``study.until``, a value of the metric to reach. ``length`` gives the full run as the
steps of one job. ``context.run(name)`` returns a trial's result, or raises TrialNeededError so that
the trial is started and the study is evaluated again later.
"""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from keepstep.common.formatting.units import format_money, format_number
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.schemas import Bar, Findings
from orchestrator.core.experiments.findings import build_findings, format_share
from orchestrator.core.experiments.studies import equal_work
from orchestrator.core.experiments.studies.compare_report import (
    ComparisonRow,
    build_tables,
    collect_figures,
    draw_curves,
)
from orchestrator.core.experiments.studies.equal_work import (
    WINDOW,
    ComparedJob,
    EqualWork,
    RunLength,
    describe_target,
)
from orchestrator.core.experiments.studies.full_run import (
    METHOD,
    RunEstimate,
    describe_range,
    estimate_run,
)
from orchestrator.core.experiments.trials import (
    MedianRange,
    StudyContext,
    TrialResult,
    UnusableTrialError,
    flatten_row,
    measure_timing,
    study_name,
    trial_spec,
)
from orchestrator.core.model.periods import HOUR
from orchestrator.core.spec.errors import FieldError, InvalidSpecError
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.core.spec.value_types import STORED

NOISE_SHARE = 0.05  # smaller differences never count
LETTERS = "abcdefgh"
KILL_AFTER = 10
KILL_STEPS = 20


@dataclass(frozen=True)
class CostRanking:
    """The jobs' full runs by letter.

    ``totals``: the lowest first; in money, or without prices in GPU or CPU hours.
    """

    work: EqualWork
    runs: Mapping[str, RunEstimate]
    rows: Mapping[str, ComparisonRow]
    totals: Mapping[str, MedianRange]
    format_total: Callable[[float], str]
    caveat: str = ""

    @property
    def leaders(self) -> list[str]:
        """The letters of the cheapest job, and of those that are within its noise.

        A job is within the noise if their ranges overlap, or if it costs at most ``NOISE_SHARE``
        more.
        """
        best = min(self.totals.values())
        return [
            key
            for key, total in self.totals.items()
            if total.low <= best.high or total.value <= (1 + NOISE_SHARE) * best.value
        ]


def build_compared_specs(spec: JobSpec, study: Study) -> dict[str, JobSpec]:
    """Return the specs of the compared jobs by letter: ``spec`` itself, then ``study.others``.

    The other jobs get the name, project, secrets and labels of ``spec``, so that a search for the
    study also finds their trials.
    """
    shared = {
        "name": spec.name,
        "project": spec.project,
        "secrets": spec.secrets,
        "labels": spec.labels,
    }
    others = (
        JobSpec.model_validate_json(json.dumps(other), context=STORED).model_copy(update=shared)
        for other in study.others
    )
    return dict(zip(LETTERS, (spec, *others), strict=False))


def plan_trials(spec: JobSpec, study: Study) -> dict[str, JobSpec]:
    """Return the specs of each job's trials, by name.

    The jobs take turns, so that a busy hour does not hit only one.

    Each repeat has another seed.
    """
    jobs = build_compared_specs(spec, study)
    specs = dict[str, JobSpec]()
    for repeat in range(study.repeats):
        seed = (study.seed + repeat) % 2**32
        for key, job in jobs.items():
            name = f"{key}{repeat + 1}"
            specs[name] = trial_spec(job, study, name, seed=seed)
    # One more trial of each job measures how it recovers from a kill.
    for key, job in jobs.items():
        name = f"{key}_kill"
        specs[name] = trial_spec(job, study, name, steps=KILL_STEPS, pauses=[KILL_AFTER])
    return specs


def require_length(spec: JobSpec, study: Study) -> None:
    """Raise InvalidSpecError if nothing says where the full run ends."""
    if (
        study.until is None
        and equal_work.find_length(build_compared_specs(spec, study), study) is None
    ):
        text = (
            "is required to price the full run, because no job has success.steps. "
            "Give the steps of the first job"
        )
        raise InvalidSpecError(
            FieldError(
                "study.total_steps", f"{text}: `keepstep study compare FILES --total-steps N`"
            )
        )


def conclude_study(context: StudyContext) -> Findings:
    """Rank the compared jobs by the cost of their full run, and return the report.

    Raises TrialNeededError while a trial is missing, and UnusableTrialError if there is no answer.
    """
    study = context.study
    specs = build_compared_specs(context.spec, study)
    length = equal_work.find_length(specs, study)
    jobs, failures = _run_trials(context, specs, length)
    ranking = _choose_ranking(context, jobs, length)
    verdict, message = _write_verdict(context, jobs, ranking)
    winner = jobs[ranking.leaders[0]].name if verdict == "winner" else None
    rows = [*ranking.rows.values()]
    measured, projected = build_tables(rows, study, context.cluster.currency)
    return build_findings(
        verdict,
        " ".join([message, *failures]),
        bars=[] if verdict == "unknown" else _build_bars(jobs, ranking, context.cluster.currency),
        tables=[measured] if verdict == "unknown" else [measured, projected],
        charts=draw_curves({job.name: job.runs[-1] for job in jobs.values()}, study),
        notes=_write_notes(context, jobs, ranking),
        data={
            "winner": winner,
            "equal_work": ranking.work.basis,
            "jobs": [*map(flatten_row, rows)],
        },
    )


def _run_trials(
    context: StudyContext, specs: Mapping[str, JobSpec], length: RunLength | None
) -> tuple[dict[str, ComparedJob], list[str]]:
    """Collect each job's speed trials. Return the jobs by letter, and why others are missing.

    A job that fails once is dropped, and does not run again. The trials with a kill are left to
    ``_rank_jobs``. Raises UnusableTrialError as soon as more trials cannot lead to an answer.
    """
    names = [context.spec.name, *(str(other["name"]) for other in context.study.others)]
    labels = {
        key: name if names.count(name) == 1 else f"{name} ({key})"
        for key, name in zip(specs, names, strict=True)
    }
    jobs: dict[str, ComparedJob] = {}
    failures: dict[str, str] = {}
    for name in context.planned:
        key = name[0]  # a trial's name begins with its job's letter
        if name.endswith("_kill") or key in failures:
            continue
        job = jobs.get(key) or ComparedJob(labels[key], specs[key], runs=(), distances=())
        try:
            jobs[key] = _add_trial(job, context.run(name), context.study)
        except UnusableTrialError as error:
            jobs.pop(key, None)
            failures[key] = str(error)
        if len(specs) - len(failures) < 2:  # nothing is left to compare
            raise UnusableTrialError(" ".join(failures.values()))
        if length and length.key in failures:
            raise UnusableTrialError(
                f"{failures[length.key]} That job sets the length of the full run, "
                "so fix it or leave it out."
            )
        _require_equal_work(context, jobs)
    return jobs, [*failures.values()]


def _add_trial(job: ComparedJob, trial: TrialResult, study: Study) -> ComparedJob:
    """Return the job with one more trial, and with that trial's distance to the target, if any.

    Raises UnusableTrialError if the trial lacks the metric, or has not measured its speed.
    """
    distances = [*job.distances]
    if study.until is not None:
        if not trial.curve:
            raise UnusableTrialError(
                trial.failure
                or (
                    f"{trial.job.name} reported no metric {study.metric!r}. "
                    f"It has: {', '.join(trial.job.metrics) or 'none'}."
                )
            )
        distances.append(equal_work.measure_distance(trial, study.metric, study.until))
    measure_timing(trial)  # raises if the trial has not measured its speed
    return ComparedJob(job.name, job.spec, [*job.runs, trial], distances)


def _require_equal_work(context: StudyContext, jobs: Mapping[str, ComparedJob]) -> None:
    """Raise UnusableTrialError if one job's steps cannot be converted into those of another.

    The conversion goes by the steps that each job needs to the target, or without a target by the
    batch sizes.
    """
    study = context.study
    with_target = _retry_command(context, "until=VALUE")
    for job in jobs.values():
        if any(distance.is_instant for distance in job.distances):
            text = (
                f"{job.name} was at {describe_target(study)} from its first values, "
                "so KeepStep cannot tell how fast it learns."
            )
            raise UnusableTrialError(f"{text} Choose a harder target: {with_target}.")
        if job.batch is None and study.until is None and not equal_work.has_same_batch(jobs, study):
            raise UnusableTrialError(
                f"KeepStep cannot see the batch size of {job.name}, "
                "so it cannot price equal work. If all jobs have the same global batch, "
                f"run {_retry_command(context, 'batch=fixed')}. "
                f"If not, give the {study.metric} to reach: "
                f"{_retry_command(context, 'until=VALUE', 'steps=10000')}."
            )


def _choose_ranking(
    context: StudyContext, jobs: Mapping[str, ComparedJob], length: RunLength | None
) -> CostRanking:
    """Rank the jobs by the best available measure of equal work.

    Without a ``length``, each run ends at the target. Otherwise all jobs get equal samples, or
    equal progress toward the target. Early progress says little about a long run, so it counts only
    if it changes the answer, or if the samples are unknown.
    """
    study = context.study
    keys_at_target = [key for key, job in jobs.items() if not job.missed_target]
    # If no job has reached the target, this ranking only leads to the verdict "unknown".
    if length is None or not keys_at_target:
        return _rank_jobs(context, jobs, equal_work.match_target(jobs, study))
    samples = equal_work.match_samples(jobs, length, study)
    by_samples = _rank_jobs(context, jobs, samples) if samples else None
    if by_samples and study.until is None:
        return by_samples
    if length.key not in keys_at_target:
        if samples is None:
            raise UnusableTrialError(_describe_miss(context, [jobs[length.key].name]))
        # Progress is scaled by the job that sets the length, but that job has missed the target.
        # Let one that has reached it set the length instead, with its steps for equal samples.
        # These steps are listed once for each trial and are all equal, so take the first.
        key = keys_at_target[0]
        length = RunLength(key, samples.steps[key][0])
    by_progress = _rank_jobs(context, jobs, equal_work.match_progress(jobs, length, study))
    # The leaders are the cheapest job and those within its noise, so they are the answer.
    if by_samples is None or set(by_samples.leaders) != set(by_progress.leaders):
        return by_progress
    return replace(by_samples, caveat=_describe_other_totals(jobs, by_samples, by_progress, study))


def _describe_other_totals(
    jobs: Mapping[str, ComparedJob], by_samples: CostRanking, by_progress: CostRanking, study: Study
) -> str:
    """Name the totals for equal progress that differ from those for equal samples.

    A job that missed the target has none.
    """
    totals = [
        f"{jobs[key].name} costs {by_progress.format_total(total.value)}"
        for key, total in by_progress.totals.items()
        if not jobs[key].missed_target
        and not math.isclose(total.value, by_samples.totals[key].value, rel_tol=NOISE_SHARE)
    ]
    if not totals:
        return ""
    return (
        f"If the jobs keep learning as they did up to {describe_target(study)}, "
        f"{' and '.join(totals)} for the same result."
    )


def _rank_jobs(
    context: StudyContext, jobs: Mapping[str, ComparedJob], work: EqualWork
) -> CostRanking:
    """Project each job's full run for ``work``, and rank the jobs by its total cost.

    If a price is missing, rank them by their GPU or CPU hours instead.
    """
    study = context.study
    labor_costs = {
        key: hours * (study.wage or 0.0) for key, hours in zip(LETTERS, study.hours, strict=False)
    }
    runs: dict[str, RunEstimate] = {}
    rows: dict[str, ComparisonRow] = {}
    for key, job in jobs.items():
        killed = context.run(f"{key}_kill")
        runs[key] = estimate_run(job.spec, job.runs, work.steps[key], context.cluster, killed)
        rows[key] = collect_figures(job, killed, runs[key], labor_costs.get(key))
    if all(run.cost for run in runs.values()):
        costs = {key: row["total_cost"] for key, row in rows.items()}
        return CostRanking(
            work,
            runs,
            rows,
            _sort_totals(costs),
            partial(format_money, currency=context.cluster.currency),
        )
    hours = {
        key: run.seconds.scaled_by(_count_devices(jobs[key].spec) / HOUR)
        for key, run in runs.items()
    }
    unit = (
        "GPU hours"
        if any(job.spec.resources.gpus_per_node for job in jobs.values())
        else "CPU hours"
    )
    return CostRanking(
        work, runs, rows, _sort_totals(hours), lambda amount: f"{format_number(amount)} {unit}"
    )


def _sort_totals(totals: Mapping[str, MedianRange]) -> dict[str, MedianRange]:
    return dict(sorted(totals.items(), key=lambda item: item[1]))


def _count_devices(spec: JobSpec) -> float:
    """Return the GPUs that a job holds, spares included, or its cores if it has no GPUs."""
    resources = spec.resources
    return (resources.nodes + resources.spare_nodes) * (
        resources.gpus_per_node or resources.cpus_per_node
    )


def _write_verdict(
    context: StudyContext, jobs: Mapping[str, ComparedJob], ranking: CostRanking
) -> tuple[str, str]:
    """Return the verdict, which is "winner", "tie" or "unknown", and the report's message.

    If a job missed the target, its total is only a lower bound. So the verdict is "unknown" if such
    a job is among the leaders, which are the cheapest job and those within its noise.
    """
    missed_names = [job.name for job in jobs.values() if job.missed_target]
    if any(jobs[key].missed_target for key in ranking.leaders):
        return "unknown", _describe_miss(context, missed_names)
    # Without prices, the totals are hours, which cannot be compared across kinds of hardware.
    hardware = {
        (job.spec.resources.gpus_per_node > 0, run.gpu_types)
        for job in jobs.values()
        for run in job.runs
    }
    if len(hardware) > 1 and not all(run.cost for run in ranking.runs.values()):
        text = "The trials ran on different hardware, and a price is missing."
        return (
            "unknown",
            f"{text} Add `prices` to the server's settings, then run {_retry_command(context)}.",
        )

    best, *others = ranking.totals
    amounts = {key: ranking.format_total(total.value) for key, total in ranking.totals.items()}
    against = " and ".join(f"{amounts[key]} for {_label_job(jobs[key])}" for key in others)
    figures = f"its full run costs {amounts[best]}, against {against}."
    tied_names = " and ".join(jobs[key].name for key in ranking.leaders[1:])
    if tied_names:
        sentences = [
            f"No clear winner. {_label_job(jobs[best])} is within the noise of {tied_names}: "
            f"{figures}"
        ]
    else:
        sentences = [f"Use {_label_job(jobs[best])}: {figures}"]
    sentences.append(f"Each job is priced for {ranking.work.text}.")
    if ranking.caveat:
        sentences.append(ranking.caveat)
    if missed_names:
        sentences.append(
            f"{' and '.join(missed_names)} did not reach {describe_target(context.study)} in every "
            "trial, and may cost more."
        )
    if context.study.repeats == 1:
        sentences.append("With one trial each, the noise is unknown.")
    return "tie" if tied_names else "winner", " ".join(sentences)


def _describe_miss(context: StudyContext, names: Sequence[str]) -> str:
    study = context.study
    longer = _retry_command(context, "steps=N", "minutes=M")
    text = (
        f"{' and '.join(names)} did not reach {describe_target(study)} in every trial, "
        "so KeepStep cannot price equal work."
    )
    return (
        f"{text} Choose an easier target, or allow more than {study.steps:,} steps and "
        f"{study.minutes:g} min: {longer}."
    )


def _retry_command(context: StudyContext, *changes: str) -> str:
    """Return the command that runs this study again, with ``changes`` such as "steps=N"."""
    options = "".join(f" --set study.{change}" for change in changes)
    return f"`keepstep retry {shlex.quote(study_name(context.spec, context.study))}{options}`"


def _label_job(job: ComparedJob) -> str:
    return f"{job.name} ({FRAMEWORKS[job.spec.framework].title or job.spec.framework})"


def _build_bars(
    jobs: Mapping[str, ComparedJob], ranking: CostRanking, currency: str | None
) -> list[Bar]:
    """Return one bar per job, whose length is its total as a share of the highest one."""
    highest = max(ranking.totals.values()).value
    return [
        Bar(
            name=_label_job(jobs[key]),
            share=total.value / highest if highest else 0.0,
            total=total.in_words(ranking.format_total),
            detail=(
                f"{ranking.runs[key].steps:,} steps on "
                f"{ranking.runs[key].describe_hardware(currency)}"
            ),
        )
        for key, total in ranking.totals.items()
    ]


def _write_notes(
    context: StudyContext, jobs: Mapping[str, ComparedJob], ranking: CostRanking
) -> list[str]:
    """Return the report's notes: how the figures came about, and what they leave out."""
    study = context.study
    notes = [
        (
            f"{describe_range(study.repeats)} A difference counts if the ranges do not overlap, "
            f"and it is above {format_share(NOISE_SHARE)}."
        )
    ]
    if study.until is not None:
        notes.append(f"A job has reached the target when the mean of its last {WINDOW} values has.")
    elif len({job.batch for job in jobs.values()} - {None}) > 1:  # the known batch sizes differ
        notes.append(
            "A larger batch may need more samples for the same result. Measure that with --until."
        )
    for key, job in jobs.items():
        if job.spec.success.steps not in (None, ranking.runs[key].steps):
            notes.append(
                f"{job.name} is priced for {ranking.runs[key].steps:,} steps, "
                f"but its success.steps is {job.spec.success.steps:,}."
            )
        if ranking.rows[key]["recovery_failed"]:
            notes.append(
                f"{job.name} did not recover from its kill, so each failure costs half of its run."
            )
    notes += [METHOD, context.cluster.note]
    if not all(run.cost for run in ranking.runs.values()):
        notes.append(
            "The server has no price for some of these nodes, "
            "so only the hours of the hardware count."
        )
    elif not study.hours:
        notes.append("The work of people is not counted. Add it with --hours and --wage.")
    return notes
