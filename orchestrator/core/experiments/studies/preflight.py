"""The study ``preflight``: the checklist before a long run.

Each line has a figure, a verdict and a next step. PURE.
"""

from __future__ import annotations

from dataclasses import asdict, astuple, dataclass
from itertools import pairwise
from typing import Literal

from keepstep.common.formatting.units import format_decimal_bytes, format_money, format_number
from keepstep.frameworks.registry import base_framework
from keepstep.protocol.trial_facts import PROBE_COMMAND, PreflightProbe, combine_probes
from keepstep.reasons import EventReason, mark_source
from keepstep.schemas import Chart, Findings
from orchestrator.core.experiments.findings import (
    build_findings,
    build_line,
    build_table,
    duration,
    share,
)
from orchestrator.core.experiments.studies import precision, resume
from orchestrator.core.experiments.studies.full_run import (
    METHOD,
    NO_LENGTH,
    RunEstimate,
    best_interval,
    checkpoint_interval,
    describe_range,
    estimate_run,
)
from orchestrator.core.experiments.trials import (
    StudyContext,
    TrialResult,
    TrialTiming,
    UnusableTrialError,
    flatten_row,
    measure_timing,
    total_steps,
    trial_spec,
)
from orchestrator.core.insights.bottleneck import (
    THRESHOLDS,
    BottleneckKind,
    BottleneckVerdict,
    find_bottleneck,
    select_advice,
)
from orchestrator.core.model.cost_limits import round_limit_up
from orchestrator.core.model.periods import HOUR
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec

PreflightVerdict = Literal["ok", "warning", "problem", "unknown"]
# Shares of a step.
WARN = THRESHOLDS[BottleneckKind.DATA]
CRITICAL = 0.2
MANY_FILES = 10_000
SMALL_BYTES = 1_000_000
SLOTS = 3  # snapshots that a rank keeps in shared memory
RESUME_STEPS = 40
HEADROOM = 0.25  # of a limit above the range; about the largest error in docs/benchmarks.md
UNCHECKED_END = "KeepStep does not check that your script ends at the step that you gave."
NOTHING = "Nothing to do."
NO_PROBE = "The probe did not measure it. Look at the log of the trial `probe`."


@dataclass(frozen=True)
class PreflightCheck:
    """One line of the preflight checklist.

    ``value``: the number behind ``figure``, in bytes, seconds or as a share.
    """

    name: str
    verdict: PreflightVerdict
    figure: str
    next_step: str = NOTHING
    value: float | None = None


def plan_trials(spec: JobSpec, study: Study) -> dict[str, JobSpec]:
    """Return the specs of the checklist's trials, by name.

    The trial in mixed precision is the job as it is, so it is the first of those that give the
    speed.
    """
    plain = trial_spec(spec, study, "probe")
    changes = {
        "trial": None,
        "command": PROBE_COMMAND,
        "start_from": None,
        "framework": base_framework(spec.framework),
    }
    probe = {} if spec.roles else {"probe": plain.model_copy(update=changes)}
    repeats = {name: trial_spec(spec, study, name) for name in _name_repeats(study)}
    resumes = resume.plan_trials(
        spec, study.model_copy(update={"steps": min(study.steps, RESUME_STEPS)})
    )
    return precision.plan_trials(spec, study) | probe | resumes | repeats


def conclude_study(trials: StudyContext) -> Findings:
    spec = trials.spec
    trial = trials.run("mixed")
    timed = measure_timing(trial)
    probe = (
        combine_probes(trials.run("probe").logs, spec.resources.nodes)
        if "probe" in trials.planned
        else PreflightProbe()
    )
    checks = [
        _check_data(spec, timed),
        _check_files(probe, timed),
        *_check_exchange(spec, trial, timed, probe),
        _check_latency(spec, timed, probe),
        _check_interval(trials, trial, timed),
        _check_resume(trials),
        _check_precision(trials),
        _check_memory(spec, trial, probe),
    ]
    run = _project_run(trials, trial)
    checks.append(_check_limits(spec, run, trials.cluster.currency))
    bottleneck = _bottleneck(spec, trial, timed, probe)
    verdict = next(
        (each for each in ("problem", "warning") if any(check.verdict == each for check in checks)),
        "ready",
    )
    method = [describe_range(trials.study.repeats), METHOD, UNCHECKED_END] if run else []
    figures = {
        "steps": run and run.steps,
        "seconds": run and run.seconds,
        "cost": run and run.cost,
        "advised_max_cost": _advise_limit(run.cost.high) if run and run.cost else None,
    }
    return build_findings(
        verdict,
        _write_answer(checks),
        tables=[
            build_table(
                "Checklist",
                ["check", "verdict", "figure", "next step"],
                [astuple(check)[:4] for check in checks],
            )
        ],
        charts=_step_times(trial),
        notes=[bottleneck.message, *method, trials.cluster.note],
        data={
            "bottleneck": bottleneck.kind.value,
            "checks": [*map(asdict, checks)],
            "probe": asdict(probe),
            **flatten_row(figures),
        },
    )


def _name_repeats(study: Study) -> list[str]:
    return [f"speed{number}" for number in range(2, study.repeats + 1)]


def _project_run(trials: StudyContext, first: TrialResult) -> RunEstimate | None:
    steps = total_steps(trials.spec, trials.study, first.first_step)
    if steps is None:
        return None
    runs = [first, *map(trials.run, _name_repeats(trials.study))]
    return estimate_run(
        trials.spec, runs, [steps] * len(runs), trials.cluster, trials.ended.get("disturbed")
    )


def _write_answer(checks: list[PreflightCheck]) -> str:
    """The last check is that of time and cost."""
    has_problem = any(check.verdict == "problem" for check in checks)
    sentences = ["No, the job is not ready." if has_problem else "Yes, the job is ready."]
    for verdict, words in (
        ("problem", "Fix first"),
        ("warning", "Worth a look"),
        ("unknown", "Not checked"),
    ):
        names = [check.name for check in checks if check.verdict == verdict]
        if names:
            sentences.append(f"{words}: {', '.join(names)}.")
    sentences.append(checks[-1].figure)
    if checks[-1].next_step != NOTHING:
        sentences.append(checks[-1].next_step)
    return " ".join(sentences)


def _grade_value(value: float, warn: float = WARN, critical: float = CRITICAL) -> PreflightVerdict:
    return "problem" if value >= critical else "warning" if value >= warn else "ok"


def _check(
    name: str, verdict: PreflightVerdict, figure: str, remedy: str, value: float | None = None
) -> PreflightCheck:
    return PreflightCheck(name, verdict, figure, NOTHING if verdict == "ok" else remedy, value)


def _exchange_s(spec: JobSpec, trial: TrialResult, probe: PreflightProbe) -> float | None:
    """Return the time of one ring all-reduce of the gradients, without the latency."""
    gradients = trial.facts.gradient_bytes
    speed = probe.bus_bytes_per_second
    ranks = spec.resources.world_size
    return gradients * 2 * (ranks - 1) / ranks / speed if gradients and speed else None


def _bottleneck(
    spec: JobSpec, trial: TrialResult, timed: TrialTiming, probe: PreflightProbe
) -> BottleneckVerdict:
    """If another rank is late in each step, the wait looks like communication.

    Only the probe can tell them apart.
    """
    found = find_bottleneck(trial.attempt, spec)
    needed_s = _exchange_s(spec, trial, probe)
    if (
        found.kind is not BottleneckKind.COMMUNICATION
        or needed_s is None
        or timed.parts.compute < timed.parts.communication
    ):
        return found
    if needed_s + (probe.latency_seconds or 0.0) >= timed.parts.communication / 4:
        return found
    text = (
        f"Computing limits the speed. Ranks wait for each other in {share(found.share)} of each "
        "step."
    )
    return BottleneckVerdict(BottleneckKind.COMPUTE, text, "")


def _check_data(spec: JobSpec, timed: TrialTiming) -> PreflightCheck:
    wait = timed.data_wait
    if wait is None:
        return PreflightCheck(
            "data loading",
            "unknown",
            "KeepStep cannot see the script wait for data.",
            select_advice(spec).measure_data,
        )
    return _check(
        "data loading",
        _grade_value(wait),
        f"Waiting for data takes {share(wait)} of each step.",
        select_advice(spec).faster_data,
        wait,
    )


def _check_files(probe: PreflightProbe, timed: TrialTiming) -> PreflightCheck:
    if probe.files is None:
        return PreflightCheck("small files", "unknown", "The files were not counted.", NO_PROBE)
    if not probe.files:
        return PreflightCheck(
            "small files",
            "ok",
            "The job has no data files in `inputs` or its working directory. "
            "Other places are not checked.",
        )
    speed = (
        f" One thread reads {format_number(probe.read_files_per_second)} per second."
        if probe.read_files_per_second
        else ""
    )
    count = (
        f"{'At least ' * (not probe.walk_complete)}{probe.files:,} file{'s' * (probe.files > 1)}"
    )
    figure = f"{count}, typically {format_decimal_bytes(probe.median_file_bytes or 0)}.{speed}"
    is_many = (probe.files >= MANY_FILES or not probe.walk_complete) and (
        probe.median_file_bytes or 0
    ) < SMALL_BYTES
    verdict: PreflightVerdict = (
        "ok" if not is_many else "problem" if (timed.data_wait or 0.0) >= WARN else "warning"
    )
    return _check(
        "small files",
        verdict,
        figure,
        "Pack them into files of 100 MB or more, such as tar or Parquet shards.",
        probe.files,
    )


def _check_exchange(
    spec: JobSpec, trial: TrialResult, timed: TrialTiming, probe: PreflightProbe
) -> list[PreflightCheck]:
    """The verdict follows the measured wait, because computing hides a part of the exchange.

    A wait that is far longer than the exchange gets a line of its own."""
    if spec.resources.world_size == 1 and not spec.resources.devices_per_node:
        return [PreflightCheck("bandwidth", "ok", "One rank exchanges nothing.")]
    needed_s = _exchange_s(spec, trial, probe)
    needed = None if needed_s is None else min(1.0, needed_s / timed.step_s)
    wait = timed.communication
    parts = []
    if probe.bus_bytes_per_second:
        parts.append(f"The ranks exchange {format_decimal_bytes(probe.bus_bytes_per_second)}/s.")
    if needed_s:
        parts.append(
            f"{format_decimal_bytes(trial.facts.gradient_bytes or 0)} of gradients "
            f"take {duration(needed_s)}, and a step {duration(timed.step_s)}."
        )
    remedy = "Use a faster network, fewer nodes or larger batches, or accumulate gradients."
    if wait is not None and needed is not None and needed < wait / 4:
        rest = wait - needed - (probe.latency_seconds or 0.0) / timed.step_s
        return [
            _check("bandwidth", _grade_value(needed), " ".join(parts), remedy, needed),
            _check_waiting(trial, max(0.0, rest)),
        ]
    if wait is not None:
        parts.append(f"Waiting for other ranks takes {share(wait)} of each step.")
    taken = needed if wait is None else wait
    if taken is None:
        return [
            PreflightCheck(
                "bandwidth",
                "unknown",
                " ".join(parts) or "The exchange was not measured.",
                "Run `keepstep study scaling`.",
            )
        ]
    return [_check("bandwidth", _grade_value(taken), " ".join(parts), remedy, taken)]


def _check_waiting(trial: TrialResult, wait: float) -> PreflightCheck:
    figure = (
        f"Besides the exchange of gradients, ranks wait for each other in {share(wait)} of each "
        "step."
    )
    remedy = (
        "Give each rank equal work and cores of its own. "
        f"Look for a slow one in `keepstep get {trial.job.id} --ranks`."
    )
    return _check("waiting for ranks", _grade_value(wait), figure, remedy, wait)


def _check_latency(spec: JobSpec, timed: TrialTiming, probe: PreflightProbe) -> PreflightCheck:
    if spec.resources.world_size == 1:
        return PreflightCheck("latency", "ok", "One rank exchanges nothing.")
    seconds = probe.latency_seconds
    if seconds is None:
        return PreflightCheck("latency", "unknown", "The latency was not measured.", NO_PROBE)
    figure = (
        f"The smallest exchange takes {duration(seconds)}, "
        f"which is {share(seconds / timed.step_s)} of a step."
    )
    remedy = "Keep the nodes close with resources.same_label, or do more work per step."
    return _check(
        "latency", _grade_value(seconds / timed.step_s, WARN / 2), figure, remedy, seconds
    )


def _check_interval(trials: StudyContext, trial: TrialResult, timed: TrialTiming) -> PreflightCheck:
    given = trials.spec.checkpoint
    between_s = trials.cluster.seconds_between_failures(trials.spec.resources.nodes)
    expected = f"Expect a failure every {duration(between_s)}."
    if trial.checkpoint is None:
        return PreflightCheck(
            "checkpoint interval",
            "problem",
            f"The trial wrote no checkpoint. {expected}",
            "Pass the state to `run.restore`.",
        )
    write_s = trial.checkpoint.write_seconds
    best_s = best_interval(write_s, between_s)
    every_s = checkpoint_interval(trials.spec, timed.step_s, best_s)
    remedy = f"Set checkpoint.every_steps to auto. The best interval is about {duration(best_s)}."
    if every_s is None:
        return PreflightCheck(
            "checkpoint interval", "problem", f"The job asks for no checkpoints. {expected}", remedy
        )
    risk = min(1.0, every_s / 2 / between_s)
    size = format_decimal_bytes(trial.checkpoint.bytes)
    figure = (
        f"A checkpoint every {duration(every_s)}; writing {size} takes {duration(write_s)}. "
        f"{expected}"
    )
    verdict = "warning" if every_s < 2 * write_s else _grade_value(risk, 0.01, 0.05)
    repeated = (
        "Without snapshots, failures would repeat "
        f"{f'{100 * risk:.2g}' if risk >= 1e-4 else 'less than 0.01'} % of the work."
    )
    if (
        verdict == "ok"
        and (pauses := timed.parts.checkpoint / timed.parts.seconds)
        >= THRESHOLDS[BottleneckKind.CHECKPOINT]
    ):
        remedy = (
            "Let the script save less often"
            + ", and set snapshot_every_steps to auto" * (given.snapshot_every_steps != "auto")
            + "."
        )
        return PreflightCheck(
            "checkpoint interval",
            "warning",
            f"{figure} Saving takes {share(pauses)} of each step.",
            remedy,
            every_s,
        )
    return _check("checkpoint interval", verdict, f"{figure} {repeated}", remedy, every_s)


def _check_resume(trials: StudyContext) -> PreflightCheck:
    found = resume.conclude_study(trials)
    verdict: PreflightVerdict = (
        "problem" if found["verdict"] in ("differs", "unknown") else "ok"
    )  # a long run must not rest on an unproven resume
    return _check(
        "resume",
        verdict,
        found["message"],
        "Correct that, then run `keepstep study resume` for the details.",
    )


def _check_precision(trials: StudyContext) -> PreflightCheck:
    try:
        found = precision.conclude_study(trials)
    except UnusableTrialError as error:
        found = build_findings("unknown", str(error))
    verdict: PreflightVerdict = (
        "problem"
        if found["verdict"] == "differ"
        else "unknown"
        if found["verdict"] == "unknown"
        else "ok"
    )
    if any(
        event.reason == EventReason.FP32_NOT_FORCED and "found no" in event.message
        for event in trials.run("fp32").events
    ):
        on_gpus = trials.spec.resources.gpus_per_node > 0
        remedy = (
            "Try autocast with bfloat16, which is often much faster on GPUs. "
            "Then run `keepstep study precision`."
        )
        return _check(
            "mixed precision",
            "warning" if on_gpus else "ok",
            "KeepStep found no mixed precision in the script.",
            remedy,
        )
    return _check(
        "mixed precision",
        verdict,
        found["message"],
        "Run `keepstep study precision` for the details.",
    )


def _check_memory(spec: JobSpec, trial: TrialResult, probe: PreflightProbe) -> PreflightCheck:
    """Ranks of a node share what is equal on all, so only a sharded state needs the upper
    figure.
    """
    name = "memory for snapshots"
    state = trial.facts.state_bytes
    free = probe.shared_memory_free_bytes
    remedy = "Enlarge /dev/shm on the nodes, or shard the state over more nodes."
    degraded = next(
        (event for event in trial.events if event.reason == EventReason.SNAPSHOTS_DEGRADED), None
    )
    if degraded:
        return PreflightCheck(
            name,
            "problem",
            f"{mark_source(degraded.message, degraded.source).rstrip('.')}.",
            remedy,
        )
    if state is None or free is None:
        return PreflightCheck(
            name,
            "unknown",
            "The state was not measured.",
            "Pass the state to `run.restore`." if state is None else NO_PROBE,
        )
    most = SLOTS * state * spec.resources.processes_per_node
    figure = (
        f"Snapshots need up to {format_decimal_bytes(most)} of shared memory per node, "
        f"and {format_decimal_bytes(free)} are free."
    )
    return _check(
        name,
        "ok" if most <= free else "warning" if 2 * state <= free else "problem",
        figure,
        remedy,
        most,
    )


def _advise_limit(highest: float) -> float:
    """Return ``highest`` with HEADROOM, rounded up to two digits."""
    return round_limit_up(highest * (1 + HEADROOM))


def _check_limits(spec: JobSpec, run: RunEstimate | None, currency: str | None) -> PreflightCheck:
    """A limit below the estimate is a problem. One inside its range is a warning."""
    if run is None:
        return PreflightCheck("time and cost", "unknown", "There is no estimate.", NO_LENGTH)
    figure = f"{run.steps:,} steps take {run.seconds.in_words(duration)}"
    if run.cost:
        figure += f" and cost {run.cost.in_words(lambda amount: format_money(amount, currency))}"
    figure += (
        f" on {run.describe_hardware(currency)}."
        if run.cost
        else f" on {run.hardware}. The nodes have no price."
    )
    verdict: PreflightVerdict = "ok"
    advice = []
    limits = (
        ("timeouts.run_hours", spec.timeouts.run_hours, run.seconds.times(1 / HOUR)),
        ("max_cost", spec.max_cost, run.cost),
    )
    for name, limit, needed in limits:
        if limit is not None and needed is not None and needed.high > limit:
            advice.append(f"Raise {name} from {limit:.12g} to {_advise_limit(needed.high):.12g}.")
            verdict = "problem" if needed.value > limit or verdict == "problem" else "warning"
    if spec.max_cost is None and run.cost and run.cost.high:
        advice.append(
            f"Set `max_cost: {_advise_limit(run.cost.high):.12g}`, "
            f"which leaves at least {share(HEADROOM)} to spare."
        )
    return PreflightCheck(
        "time and cost", verdict, figure, " ".join(advice) or NOTHING, run.seconds.value
    )


def _step_times(trial: TrialResult) -> list[Chart]:
    curve = trial.curve[:: 1 + len(trial.curve) // 200]
    times = [
        (now.step, 1000 * (now.at - before.at) / (now.step - before.step))
        for before, now in pairwise(curve)
    ]
    return (
        [
            Chart(
                title="Time of each step",
                x="step",
                y="milliseconds",
                lines=[build_line("rank 0", times)],
            )
        ]
        if times
        else []
    )
