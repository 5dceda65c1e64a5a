"""The study ``compare``: what one task would cost in each of several frameworks or settings. PURE.

    total cost = hours of the nodes x their price + hours of people x their wage + cost of failures

All jobs are priced for equal work, and the lowest total wins. Each job has a letter, its ``key``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from keepstep.client.errors import BadInput
from keepstep.common.formatting import format_duration, format_number, format_percent
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.studies import full_run
from keepstep.studies.findings import (
    Bar,
    Chart,
    Findings,
    Line,
    MedianRange,
    Table,
    flatten_ranges,
    format_figure,
    thin_out,
)
from keepstep.studies.full_run import (
    Candidate,
    Candidates,
    EqualWork,
    RunEstimate,
    RunLength,
    estimate_run,
)
from keepstep.studies.study import HOUR, NoAnswerError, Options, Spec, Study, Trial, mean_share


def collect_figures(job: Candidate, killed: Trial, run: RunEstimate) -> dict[str, Any]:
    """Return a job's figures, for the report's tables and its ``data``."""
    timings = [trial.measure_timing() for trial in job.trials]
    price_per_s = (run.hourly or 0.0) / HOUR
    steps_to_target = [distance.steps for distance in job.distances if distance.has_reached]
    seconds_to_target = None
    if len(steps_to_target) == len(timings):
        pairs = zip(timings, steps_to_target, strict=True)
        seconds_to_target = MedianRange.of(
            [timing.seconds_for(steps) - timing.end_s for timing, steps in pairs]
        )
    return {
        "name": job.name,
        "framework": job.spec["framework"],
        "nodes": job.spec["resources"]["nodes"],
        "hardware": run.hardware,
        "price_per_hour": run.hourly,
        "global_batch": job.batch,
        "first_step_seconds": MedianRange.of([timing.start_s for timing in timings]),
        "steps_per_second": MedianRange.of([1 / timing.step_s for timing in timings]),
        "communication": mean_share(timings, "communication"),
        "recovery_seconds": killed.kill and killed.kill["recovery_seconds"],
        "recovery_failed": killed.recovery_failed,
        "trials_at_target": len(steps_to_target),
        "steps_to_target": seconds_to_target and MedianRange.of(steps_to_target),
        "seconds_to_target": seconds_to_target,
        "cost_to_target": run.cost
        and seconds_to_target
        and seconds_to_target.scaled_by(price_per_s),
        "steps": run.steps,
        "seconds": run.seconds,
        "expected_failures": run.failures,
        "cost_of_nodes": run.cost and run.cost.value - run.lost_s * price_per_s,
        "cost_of_failures": run.cost and run.lost_s * price_per_s,
        "cost_of_people": job.labor_cost,
        "total_cost": run.cost and run.cost.scaled_by(1, plus=job.labor_cost or 0.0),
    }


def build_tables(
    rows: Sequence[dict[str, Any]], options: Options, format_money: Callable[[float], str]
) -> list[Table]:
    """Return the table of the trials, and that of the full run. Each job is one column."""

    def line(
        label: str, key: str, format_value: Callable[[Any], str], none: str = "-"
    ) -> list[str]:
        return [label, *(format_figure(row[key], format_value, none) for row in rows)]

    recoveries = (
        format_duration(row["recovery_seconds"])
        or ("failed" if row["recovery_failed"] else "not measured")
        for row in rows
    )
    measured = [
        line("framework", "framework", str),
        line("global batch", "global_batch", str, "unknown"),
        line("time to the first step", "first_step_seconds", format_duration),
        line("steps per second", "steps_per_second", format_number),
        line("communication", "communication", format_percent, "not measured"),
        ["recovery from a kill", *recoveries],
    ]
    if options.target:
        measured += [
            line(f"steps to {options.target}", "steps_to_target", format_number, "not reached"),
            line(f"time to {options.target}", "seconds_to_target", format_duration, "not reached"),
        ]
    projected = [
        line("hardware", "hardware", str),
        line("price per hour", "price_per_hour", format_money),
        line("steps", "steps", format_number),
        line("time", "seconds", format_duration),
        line("expected failures", "expected_failures", _format_failure_count),
        line("cost of nodes", "cost_of_nodes", format_money),
        line("cost of failures", "cost_of_failures", format_money),
        line("cost of people", "cost_of_people", format_money),
        line("total cost", "total_cost", format_money),
    ]
    columns = ["job", *(row["name"] for row in rows)]
    return [Table("Measured", columns, measured), Table("The full run", columns, projected)]


def _format_failure_count(count: float) -> str:
    return format_number(count) if count >= 0.01 else "below 0.01"


def draw_curves(jobs: Candidates, options: Options) -> list[Chart]:
    """Return the metric of each job's last trial by time and by step, if it has reported any."""
    by_time = []
    by_step = []
    for job in jobs.values():
        if curve := thin_out(job.trials[-1].curve):
            offset_s = job.trials[-1].measure_timing().start_s - curve[0].at
            by_time.append(Line(job.name, [(offset_s + point.at, point.value) for point in curve]))
            by_step.append(Line(job.name, [(point.step, point.value) for point in curve]))
    charts = []
    for name, x, lines in (("time", "seconds since the start", by_time), ("step", "step", by_step)):
        xs = [point[0] for line in lines for point in line.points]
        if xs and options.target:
            lines.append(Line("target", [(min(xs), options.until), (max(xs), options.until)], True))
        if xs:
            charts.append(Chart(f"{options.metric} by {name}", x, options.metric, lines))
    return charts


QUESTION = "Which of these jobs should we run?"
NOISE_SHARE = 0.05  # smaller differences never count
LETTERS = "abcdefgh"
KILL_AFTER = 10
KILL_STEPS = 20


@dataclass(frozen=True)
class Ranking:
    """The jobs' full runs. ``totals``: the lowest first; in money, or else in GPU or CPU hours."""

    work: EqualWork
    runs: Mapping[str, RunEstimate]
    totals: Mapping[str, MedianRange]
    format_total: Callable[[float], str]
    caveat: str = ""

    @property
    def is_priced(self) -> bool:
        return all(run.cost for run in self.runs.values())

    @property
    def leaders(self) -> list[str]:
        """The cheapest job, and those that are within its noise."""
        best = min(self.totals.values())
        return [
            key
            for key, total in self.totals.items()
            if total.low <= best.high or total.value <= (1 + NOISE_SHARE) * best.value
        ]


def plan_trials(study: Study) -> list[Spec]:
    """Raises BadInput."""
    options = study.options
    if not 2 <= len(study.jobs) <= len(LETTERS):
        raise BadInput(f"give 2 to {len(LETTERS)} job files, not {len(study.jobs)}", field="FILES")
    if len(options.hours) != (0 if options.wage is None else len(study.jobs)):
        raise BadInput(
            f"needs --wage, and one number for each job: {len(study.jobs)}", field="--hours"
        )
    if options.until is None and _find_length(study) is None:
        raise BadInput(
            "is required to price the full run, because no job has success.steps; "
            "give the steps of the first job",
            field="--total-steps",
        )
    kills = [_plan_kill(study, key) for key in LETTERS[: len(study.jobs)]]
    return [*(spec for _, spec in _plan_speed_trials(study)), *kills]


def _plan_speed_trials(study: Study) -> Iterator[tuple[str, Spec]]:
    """The jobs take turns, so that a busy hour does not hit only one. Repeats have other seeds."""
    for repeat in range(study.options.repeats):
        seed = (study.options.seed + repeat) % 2**32
        for key, job in zip(LETTERS, study.jobs, strict=False):
            yield key, study.plan_trial(f"{key}{repeat + 1}", job, seed=seed)


def _plan_kill(study: Study, key: str) -> Spec:
    job = study.jobs[LETTERS.index(key)]
    return study.plan_trial(f"{key}_kill", job, steps=KILL_STEPS, pauses=[KILL_AFTER])


def _find_length(study: Study) -> RunLength | None:
    if study.options.total_steps:
        return RunLength("a", study.options.total_steps)
    for key, job in zip(LETTERS, study.jobs, strict=False):
        if job.spec["success"]["steps"]:
            return RunLength(key, job.spec["success"]["steps"])
    return None


def conclude(study: Study) -> Findings:
    jobs, failures = _run_speed_trials(study)
    killed = {key: study.run(_plan_kill(study, key)) for key in jobs}
    ranking = _choose_ranking(study, jobs, killed)
    verdict, message = _write_verdict(study.options, jobs, ranking)
    rows = [collect_figures(job, killed[key], ranking.runs[key]) for key, job in jobs.items()]
    format_money = next(iter(ranking.runs.values())).format_money
    tables = build_tables(rows, study.options, format_money)
    highest = max(ranking.totals.values()).value
    bars = [
        Bar(
            name=_label_job(jobs[key]),
            share=total.value / highest if highest else 0.0,
            total=format_figure(total, ranking.format_total),
            detail=f"{ranking.runs[key].steps:,} steps on {ranking.runs[key].describe_hardware()}",
        )
        for key, total in ranking.totals.items()
    ]
    return Findings(
        verdict,
        " ".join([message, *failures]),
        bars=[] if verdict == "unknown" else bars,
        tables=tables[:1] if verdict == "unknown" else tables,
        charts=draw_curves(jobs, study.options),
        notes=[*_write_notes(study, jobs, killed, ranking)],
        data={
            "winner": jobs[ranking.leaders[0]].name if verdict == "winner" else None,
            "equal_work": ranking.work.basis,
            "jobs": [*map(flatten_ranges, rows)],
        },
    )


def _list_candidates(study: Study) -> dict[str, Candidate]:
    names = [job.spec["name"] for job in study.jobs]
    options = study.options
    return {
        key: Candidate(
            name if names.count(name) == 1 else f"{name} ({key})",
            study.jobs[index].spec,
            labor_cost=None if options.wage is None else options.hours[index] * options.wage,
        )
        for index, (key, name) in enumerate(zip(LETTERS, names, strict=False))
    }


def _run_speed_trials(study: Study) -> tuple[Candidates, list[str]]:
    """Return the jobs with their trials, and why others are missing.

    A job that fails once is dropped. Raises NoAnswerError as soon as more trials cannot help.
    """
    jobs = _list_candidates(study)
    length = _find_length(study)
    failures = []
    for key, spec in _plan_speed_trials(study):
        if key not in jobs:
            continue
        try:
            jobs[key] = _add_trial(jobs[key], study.run(spec), study.options)
        except NoAnswerError as error:
            del jobs[key]
            failures.append(str(error))
        if len(jobs) < 2:
            raise NoAnswerError(" ".join(failures))
        if length and length.key not in jobs:
            raise NoAnswerError(
                f"{failures[-1]} That job sets the length of the full run, "
                "so fix it or leave it out."
            )
        _require_equal_work({key: job for key, job in jobs.items() if job.trials}, study.options)
    return jobs, failures


def _add_trial(job: Candidate, trial: Trial, options: Options) -> Candidate:
    if options.target:
        trial.require_curve(options.metric)
        distance = full_run.measure_distance(trial, options.target)
        job = replace(job, distances=[*job.distances, distance])
    trial.measure_timing()  # raises if the trial has not measured its speed
    return replace(job, trials=[*job.trials, trial])


def _require_equal_work(jobs: Candidates, options: Options) -> None:
    """Raise NoAnswerError if one job's steps cannot be converted into those of another."""
    for job in jobs.values():
        if any(distance.is_instant for distance in job.distances):
            raise NoAnswerError(
                f"{job.name} was at {options.target} from its first values, "
                "so KeepStep cannot tell how fast it learns. Choose a harder target for --until."
            )
        if not (job.batch or options.target or full_run.has_same_batch(jobs, options)):
            raise NoAnswerError(
                f"KeepStep cannot see the batch size of {job.name}, so it cannot price equal work. "
                "If all jobs have the same global batch, add --same-batch. "
                f"If not, add --until {options.metric}=VALUE."
            )


def _choose_ranking(study: Study, jobs: Candidates, killed: Mapping[str, Trial]) -> Ranking:
    """Rank the jobs by the best available measure of equal work.

    Without a length, each run ends at the target. Otherwise all jobs get equal samples, or equal
    progress toward the target. Early progress says little about a long run, so it counts only if
    it changes the answer, or if the samples are unknown.
    """
    options = study.options
    length = _find_length(study)
    keys_at_target = [key for key, job in jobs.items() if not job.missed_target]
    if length is None or not keys_at_target:
        return _rank(study, jobs, killed, full_run.match_target(jobs, options))
    samples = full_run.match_samples(jobs, length, options)
    by_samples = _rank(study, jobs, killed, samples) if samples else None
    if by_samples and options.target is None:
        return by_samples
    if length.key not in keys_at_target:
        if samples is None:
            raise NoAnswerError(_describe_miss(jobs, options))
        # Progress needs a job that has reached the target, so let such a job set the length.
        length = RunLength(keys_at_target[0], samples.steps[keys_at_target[0]][0])
    by_progress = _rank(study, jobs, killed, full_run.match_progress(jobs, length, options))
    if by_samples is None or set(by_samples.leaders) != set(by_progress.leaders):
        return by_progress
    other_totals = " and ".join(
        f"{jobs[key].name} costs {by_progress.format_total(total.value)}"
        for key, total in by_progress.totals.items()
        if key in keys_at_target
        and not math.isclose(total.value, by_samples.totals[key].value, rel_tol=NOISE_SHARE)
    )
    caveat = (
        f"If the jobs keep learning as they did up to {options.target}, "
        f"{other_totals} for the same result."
    )
    return replace(by_samples, caveat=caveat if other_totals else "")


def _rank(study: Study, jobs: Candidates, killed: Mapping[str, Trial], work: EqualWork) -> Ranking:
    """Rank the jobs by the cost of ``work``, or without a price by its GPU or CPU hours."""
    runs = {
        key: estimate_run(job.spec, job.trials, work.steps[key], study.reliability, killed[key])
        for key, job in jobs.items()
    }
    totals = {
        key: run.cost.scaled_by(1, plus=jobs[key].labor_cost or 0.0)
        for key, run in runs.items()
        if run.cost
    }
    format_total: Callable[[float], str] = next(iter(runs.values())).format_money
    if len(totals) < len(runs):
        totals = {
            key: run.seconds.scaled_by(_count_devices(jobs[key]) / HOUR)
            for key, run in runs.items()
        }
        has_gpus = any(job.spec["resources"]["gpus_per_node"] for job in jobs.values())
        format_total = _format_gpu_hours if has_gpus else _format_cpu_hours
    return Ranking(work, runs, dict(sorted(totals.items(), key=lambda item: item[1])), format_total)


def _format_gpu_hours(hours: float) -> str:
    return f"{format_number(hours)} GPU hours"


def _format_cpu_hours(hours: float) -> str:
    return f"{format_number(hours)} CPU hours"


def _count_devices(job: Candidate) -> float:
    """Return the GPUs that a job holds, spares included, or its cores if it has no GPUs."""
    resources = job.spec["resources"]
    per_node = resources["gpus_per_node"] or resources["cpus_per_node"]
    return float((resources["nodes"] + resources["spare_nodes"]) * per_node)


def _write_verdict(options: Options, jobs: Candidates, ranking: Ranking) -> tuple[str, str]:
    """Return "winner", "tie" or "unknown", and the message."""
    # The total of a job that missed the target is only a lower bound.
    if any(jobs[key].missed_target for key in ranking.leaders):
        return "unknown", _describe_miss(jobs, options)
    hardware = {
        (job.spec["resources"]["gpus_per_node"] > 0, trial.gpu_types)
        for job in jobs.values()
        for trial in job.trials
    }
    if len(hardware) > 1 and not ranking.is_priced:
        return "unknown", (
            "The trials ran on different hardware, and a price is missing. "
            "Add `prices` to the server's settings, then run this command again."
        )
    best, *others = ranking.totals
    amounts = {key: ranking.format_total(total.value) for key, total in ranking.totals.items()}
    against = " and ".join(f"{amounts[key]} for {_label_job(jobs[key])}" for key in others)
    tied = " and ".join(jobs[key].name for key in ranking.leaders[1:])
    label = _label_job(jobs[best])
    choice = f"No clear winner. {label} is within the noise of {tied}" if tied else f"Use {label}"
    missed = " and ".join(job.name for job in jobs.values() if job.missed_target)
    sentences = [
        f"{choice}: its full run costs {amounts[best]}, against {against}.",
        f"Each job is priced for {ranking.work.text}.",
        ranking.caveat,
        missed and f"{missed} did not reach {options.target} in every trial, and may cost more.",
        "With one trial each, the noise is unknown." if options.repeats == 1 else "",
    ]
    return "tie" if tied else "winner", " ".join(filter(None, sentences))


def _describe_miss(jobs: Candidates, options: Options) -> str:
    missed = " and ".join(job.name for job in jobs.values() if job.missed_target)
    return (
        f"{missed} did not reach {options.target} in every trial, so KeepStep cannot price equal "
        f"work. Choose an easier target, or allow more than --steps {options.steps} and "
        f"--minutes {options.minutes:g}."
    )


def _label_job(job: Candidate) -> str:
    framework = job.spec["framework"]
    return f"{job.name} ({FRAMEWORKS[framework].title or framework})"


def _write_notes(
    study: Study, jobs: Candidates, killed: Mapping[str, Trial], ranking: Ranking
) -> Iterator[str]:
    """Yield only what is special about this comparison. The guide explains the method."""
    if not study.options.target and len({job.batch for job in jobs.values()} - {None}) > 1:
        yield "A larger batch may need more samples for the same result. Measure that with --until."
    for key, job in jobs.items():
        steps = ranking.runs[key].steps
        if (own_steps := job.spec["success"]["steps"]) not in (None, steps):
            yield f"{job.name} is priced for {steps:,} steps, not its own {own_steps:,}."
        if killed[key].recovery_failed:
            yield f"{job.name} did not survive its kill, so each failure costs half of its run."
    if not ranking.is_priced:
        yield "The server lacks a price for these nodes, so only the hours of the hardware count."
