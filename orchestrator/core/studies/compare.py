"""The study ``compare``: one task in several frameworks or settings, and what its full run would cost in each. PURE.

    total cost = hours of the nodes x their price + hours of people x their wage + cost of failures

A failure costs the measured recovery and the start of a new process on another node. Work since the last snapshot counts as one step.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from statistics import fmean, median
from typing import Any

from keepstep.client.answers import Chart, Findings
from orchestrator.core.cost_limits import money
from orchestrator.core.ledger.periods import HOUR
from orchestrator.core.sets.findings import digits, duration, findings, line, share, table
from orchestrator.core.spec import JobSpec
from orchestrator.core.spec_sets import Study
from orchestrator.core.spec_values import STORED
from orchestrator.core.studies.trials import (
    Curve,
    Spread,
    Trial,
    Trials,
    Unusable,
    flat,
    full_price,
    known_mean,
    timing,
    total_steps,
    trial_spec,
)

WINDOW = 10  # values per mean, because single steps are noisy
NOISE = 0.05  # smaller differences never count
KILL_AFTER, KILL_STEPS = 10, 20
POINTS = 200  # of a curve in the chart
Row = dict[str, Any]


def rivals(spec: JobSpec, study: Study) -> dict[str, JobSpec]:
    """Return the jobs by letter. The others have the study's name, project, secrets and labels, so that their trials are found with it."""
    shared = {"name": spec.name, "project": spec.project, "secrets": spec.secrets, "labels": spec.labels}
    others = (JobSpec.model_validate_json(json.dumps(other), context=STORED).model_copy(update=shared) for other in study.others)
    return dict(zip("abcdefgh", (spec, *others), strict=False))


def planned(spec: JobSpec, study: Study) -> dict[str, JobSpec]:
    """The jobs take turns, so that a busy hour does not hit only one. Each repeat has another seed."""
    jobs, specs = rivals(spec, study), dict[str, JobSpec]()
    for repeat in range(study.repeats):
        seed = (study.seed + repeat) % 2**32
        specs |= {f"{key}{repeat + 1}": trial_spec(job, study, f"{key}{repeat + 1}", seed=seed) for key, job in jobs.items()}
    return specs | {
        f"{key}_kill": trial_spec(job, study, f"{key}_kill", steps=KILL_STEPS, pauses=[KILL_AFTER]) for key, job in jobs.items()
    }


def reached(curve: Curve, metric: str, target: float) -> int | None:
    """Return the index of the point at which the mean of the last WINDOW values has reached ``target``.

    A loss must fall. Any other metric must cross the target, coming from its first value."""
    known = [(index, point.value) for index, point in enumerate(curve) if point.value is not None]
    window = WINDOW if len(curve) > 1 and curve[1].step - curve[0].step < WINDOW else 1  # rare values are means already
    sign = 1 if "loss" in metric.lower() or (known and known[0][1] >= target) else -1
    for end in range(window, len(known) + 1):
        if sign * fmean(value for _, value in known[end - window : end]) <= sign * target:
            return known[end - 1][0]
    return None


def conclude(trials: Trials) -> Findings:
    study, currency, jobs = trials.study, trials.cluster.currency, rivals(trials.spec, trials.study)
    runs, failed = _run(trials, [*jobs])
    names = [trials.spec.name, *(str(other["name"]) for other in study.others)]
    labels = {key: name if names.count(name) == 1 else f"{name} ({key})" for key, name in zip(jobs, names, strict=True)}
    hours = dict(zip(jobs, study.hours, strict=False))
    rows = [_row(labels[key], jobs[key], own, trials.run(f"{key}_kill"), hours.get(key), trials) for key, own in runs.items()]
    verdict, winner, message = _judge(rows, study, currency)
    notes = [*failed, *_notes(trials, rows)]
    return findings(
        verdict, " ".join([message, *failed]), tables=_tables(rows, study, currency), notes=[*filter(None, notes)],
        charts=_charts({labels[key]: own[-1] for key, own in runs.items()}, study), data={"winner": winner, "jobs": [*map(flat, rows)]},
    )  # fmt: skip


def _run(trials: Trials, keys: Sequence[str]) -> tuple[dict[str, list[Trial]], list[str]]:
    """Return the trials by job, and why jobs are missing. A job that fails once does not run again."""
    runs, failed, study = {key: list[Trial]() for key in keys}, dict[str, str](), trials.study
    for name in (name for name in trials.planned if not name.endswith("_kill")):
        if name[0] not in failed:
            try:
                timing(trial := trials.run(name), may_be_cancelled=study.until is not None and _has_reached(trials.ended[name], study))
                if study.until is not None and not trial.curve:
                    raise Unusable(
                        f"{trial.job.name} reported no metric {study.metric!r}. It has: {', '.join(trial.job.metrics) or 'none'}."
                    )
                runs[name[0]].append(trial)
            except Unusable as error:
                failed[name[0]] = str(error)
        if len(keys) - len(failed) < 2:
            raise Unusable(" ".join(failed.values()))
    return {key: own for key, own in runs.items() if key not in failed}, [*failed.values()]


def _has_reached(trial: Trial, study: Study) -> bool:
    return study.until is not None and reached(trial.curve, study.metric, study.until) is not None


def _row(name: str, spec: JobSpec, runs: Sequence[Trial], killed: Trial, hours: float | None, trials: Trials) -> Row:
    study, timings = trials.study, [timing(each, may_be_cancelled=True) for each in runs]
    hourly, step_s = full_price(runs, spec), median(each.step_s for each in timings)
    start = Spread.of([each.start_s for each in timings])
    recovery_s = next((each.recovery_seconds for each in killed.incidents if each.drill and each.recovery_seconds is not None), None)
    found = [None if study.until is None else reached(each.curve, study.metric, study.until) for each in runs]
    needed = [each.curve[index].step - each.first_step for each, index in zip(runs, found, strict=True) if index is not None]
    target = (
        Spread.of([t.seconds_for(steps) - t.end_s for t, steps in zip(timings, needed, strict=True)]) if len(needed) == len(runs) else None
    )
    steps = total_steps(spec, study, runs[0].first_step)[0]
    full = Spread.of([each.seconds_for(steps) for each in timings])
    failures = trials.cluster.failures_per_node_hour * spec.resources.nodes * full.value / HOUR
    is_fatal = recovery_s is None and any(each.drill for each in killed.incidents)  # a restart or preemption can forestall the kill
    lost_s = failures * (full.value / 2 if is_fatal else (recovery_s or 0.0) + start.value + step_s)
    people = (hours or 0.0) * (study.wage or 0.0)
    return {
        "name": name, "framework": spec.framework, "nodes": spec.resources.nodes, "global_batch": runs[0].facts.global_batch,
        "first_step_seconds": start, "steps_per_second": Spread.of([1 / each.step_s for each in timings]),
        "communication": known_mean([each.communication for each in timings]), "recovery_seconds": recovery_s,
        "recovery_failed": is_fatal,
        "trials_at_target": len(needed), "steps_to_target": Spread.of(needed) if target else None, "seconds_to_target": target,
        "cost_to_target": target.times(hourly / HOUR) if target and hourly is not None else None,
        "steps": steps, "seconds": full, "expected_failures": failures, "cost_of_people": None if hours is None else people,
        "cost_of_nodes": None if hourly is None else full.value * hourly / HOUR,
        "cost_of_failures": None if hourly is None else lost_s * hourly / HOUR,
        "total_cost": None if hourly is None else Spread(*((seconds + lost_s) * hourly / HOUR + people for seconds in full)),
    }  # fmt: skip


def _judge(rows: Sequence[Row], study: Study, currency: str | None) -> tuple[str, str | None, str]:
    """Return the verdict, the winner and a sentence for each criterion. The first that applies decides."""
    in_money, priced = lambda amount: money(amount, currency), all(row["total_cost"] for row in rows)
    whole = ("total_cost", "costs least over the full run", in_money) if priced else ("seconds", "ends the full run first", duration)
    criteria: list[tuple[str, str, Callable[[float], str | None]]] = [whole]
    goal = f"{study.metric} {study.until or 0:g}"
    if study.until is not None:
        first = ("cost_to_target", f"reaches {goal} at the lowest cost", in_money) if priced else None
        criteria.insert(bool(study.hours), first or ("seconds_to_target", f"reaches {goal} first", duration))
    missed = [row["name"] for row in rows if study.until is not None and row["seconds_to_target"] is None]
    if not (rows := [row for row in rows if row["name"] not in missed]):
        return "unknown", None, f"No job reached {goal} in every trial. Raise --steps or --minutes, or choose an easier target."
    judged = [_best(rows, *criterion, repeats=study.repeats) for criterion in criteria]
    late = [f"{', '.join(missed)} did not reach {goal} in every trial; raise --steps or --minutes."] if missed else []
    return "winner" if judged[0][0] else "tie", judged[0][0], " ".join([*(text for _, text in judged), *late])


def _best(rows: Sequence[Row], key: str, claim: str, text: Callable[[float], str | None], repeats: int) -> tuple[str | None, str]:
    """A difference counts if the ranges of the repeats do not overlap, and it is above NOISE."""
    first, *others = sorted((row for row in rows if row[key]), key=lambda row: row[key].value)
    close = [row for row in others if row[key].low <= first[key].high or row[key].value <= (1 + NOISE) * first[key].value]
    figures = ", ".join(f"{text(row[key].value)} for {row['name']}" for row in others)
    sentence = f"{first['name']} {claim}: {text(first[key].value)}{f', against {figures}' if others else ''}."
    if close:
        return None, f"{sentence} The difference to {' and '.join(row['name'] for row in close)} is within the noise."
    return first["name"], sentence + " With one trial each, the noise is unknown." * (repeats == 1 and bool(others))


def _tables(rows: Sequence[Row], study: Study, currency: str | None) -> list[Any]:
    def in_money(amount: float | None) -> str | None:
        return None if amount is None else money(amount, currency)

    def cells(label: str, key: str, text: Callable[[Any], str | None], missing: str = "-") -> list[str | None]:
        return [label, *(missing if row[key] is None else _ranged(row[key], text) for row in rows)]

    measured: list[list[str | None]] = [
        cells("framework", "framework", str), cells("nodes", "nodes", str), cells("global batch", "global_batch", str, "unknown"),
        cells("time to the first step", "first_step_seconds", duration), cells("steps per second", "steps_per_second", digits),
        cells("communication", "communication", share, "not measured"),
        ["recovery from a kill", *("failed" if r["recovery_failed"] else duration(r["recovery_seconds"]) or "not measured" for r in rows)],
    ]  # fmt: skip
    for label, text in (("steps", digits), ("seconds", duration), ("cost", in_money)) if study.until is not None else ():
        title = f"{label.replace('seconds', 'time')} to {study.metric} {study.until:g}"
        measured.append(cells(title, f"{label}_to_target", text, "-" if label == "cost" else "not reached"))
    projected = [
        cells("steps", "steps", digits), cells("time", "seconds", duration), cells("expected failures", "expected_failures", _chance),
        *(cells(f"cost of {part}", f"cost_of_{part}", in_money) for part in ("nodes", "failures", "people")),
        cells("total cost", "total_cost", in_money),
    ]  # fmt: skip
    return [
        table(title, ["job", *(row["name"] for row in rows)], body) for title, body in (("Measured", measured), ("The full run", projected))
    ]


def _chance(count: float) -> str:
    return digits(count) if count >= 0.01 else "below 0.01"


def _ranged(value: Any, text: Callable[[Any], str | None]) -> str | None:
    return value.in_words(text) if isinstance(value, Spread) else text(value)


def _charts(trials: dict[str, Trial], study: Study) -> list[Chart]:
    curves = {name: trial.curve[:: 1 + len(trial.curve) // POINTS] for name, trial in trials.items() if trial.curve}
    starts = {name: timing(trials[name], may_be_cancelled=True).start_s - curve[0].at for name, curve in curves.items()}
    by_time = [line(name, ((starts[name] + point.at, point.value) for point in curve)) for name, curve in curves.items()]
    by_step = [line(name, ((point.step, point.value) for point in curve)) for name, curve in curves.items()]
    charts = []
    for x, lines in (("seconds since the start", by_time), ("step", by_step)) if curves else ():
        ends = [point[0] for each in lines for point in each["points"]]
        target = [] if study.until is None else [line("target", ((end, study.until) for end in (min(ends), max(ends))), guide=True)]
        charts.append(Chart(title=f"{study.metric} by {'step' if x == 'step' else 'time'}", x=x, y=study.metric, lines=[*lines, *target]))
    return charts


def _notes(trials: Trials, rows: Sequence[Row]) -> list[str]:
    study = trials.study
    return [
        f"Each job ran {study.repeats} time{'s' * (study.repeats > 1)}. Figures are medians, with the lowest and highest."
        f" A difference counts if these ranges do not overlap, and it is above {share(NOISE)}.",
        f"A job has reached the target when the mean of its last {WINDOW} values has." * (study.until is not None),
        "The jobs have different global batches, so their steps are not the same work."
        * (len({r["global_batch"] for r in rows} - {None}) > 1),
        next(filter(None, (total_steps(job, study)[1] for job in rivals(trials.spec, study).values())), ""),
        "Total cost = hours of the nodes x price + hours of people x wage + cost of failures. A failure costs the measured"
        " recovery, one start and one step. If the job did not recover from its kill, it costs half of the run.",
        trials.cluster.note,
        "The work of people is not counted. Add it with --hours and --wage." * (not study.hours),
        "The server has no price for these nodes, so costs are missing." * any(row["total_cost"] is None for row in rows),
    ]
