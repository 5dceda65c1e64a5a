"""The study ``preflight``: the checklist before a long run.

Each line has a figure, a verdict and a next step. PURE.

A trial is a short run of the job. The trial "mixed" runs it as it is, and gives the timing. The
probe is a trial that runs KeepStep's own program on the job's nodes, to measure the network, the
files and the shared memory. ``context.run(name)`` returns a trial's result, or raises
TrialNeededError so that the trial is started and the study is evaluated again later.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Literal

from keepstep.common.formatting.units import format_decimal_bytes, format_money, format_number
from keepstep.frameworks.registry import base_framework
from keepstep.protocol.reasons import EventReason, mark_if_from_job
from keepstep.protocol.trial_facts import PROBE_COMMAND, PreflightProbe, combine_probes
from keepstep.schemas import Chart, Findings
from orchestrator.core.experiments.findings import (
    build_findings,
    build_line,
    build_table,
    format_seconds,
    format_share,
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
# A wait that takes these shares of a step gets a warning, or counts as a problem.
WARN = THRESHOLDS[BottleneckKind.DATA]
CRITICAL = 0.2
MANY_FILES = 10_000
SMALL_BYTES = 1_000_000
SLOTS = 3  # times its state that a rank keeps in shared memory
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

    They are those of the studies ``precision`` and ``resume``, the probe, and repeats that measure
    the speed. The trial in mixed precision is the job as it is, so it also gives the first speed.
    """
    probe_spec = trial_spec(spec, study, "probe")
    probe_changes = {
        "trial": None,
        "command": PROBE_COMMAND,
        "start_from": None,
        "framework": base_framework(spec.framework),
    }
    # The probe runs KeepStep's own program on the job's nodes, to measure network and files. A job
    # whose ranks have roles, such as parameter servers, gets no probe.
    probe = {} if spec.roles else {"probe": probe_spec.model_copy(update=probe_changes)}
    repeats = {name: trial_spec(spec, study, name) for name in _name_repeats(study)}
    resumes = resume.plan_trials(
        spec, study.model_copy(update={"steps": min(study.steps, RESUME_STEPS)})
    )
    return precision.plan_trials(spec, study) | probe | resumes | repeats


def conclude_study(context: StudyContext) -> Findings:
    """Go through the checklist, and return the report.

    Raises TrialNeededError while a trial is missing, and UnusableTrialError if there is no answer.
    """
    spec = context.spec
    trial = context.run("mixed")
    timing = measure_timing(trial)
    probe = (
        combine_probes(context.run("probe").logs, spec.resources.nodes)
        if "probe" in context.planned
        else PreflightProbe()
    )
    checks = [
        _check_data(spec, timing),
        _check_files(probe, timing),
        *_check_exchange(spec, trial, timing, probe),
        _check_latency(spec, timing, probe),
        _check_interval(context, trial, timing),
        _check_resume(context),
        _check_precision(context),
        _check_memory(spec, trial, probe),
    ]
    run = _project_run(context, trial)
    checks.append(_check_limits(spec, run, context.cluster.currency))
    bottleneck = _find_real_bottleneck(spec, trial, timing, probe)
    verdicts = {check.verdict for check in checks}
    if "problem" in verdicts:
        verdict = "problem"
    elif "warning" in verdicts:
        verdict = "warning"
    else:
        verdict = "ready"
    method = [describe_range(context.study.repeats), METHOD, UNCHECKED_END] if run else []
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
                [(check.name, check.verdict, check.figure, check.next_step) for check in checks],
            )
        ],
        charts=_draw_step_times(trial),
        notes=[bottleneck.message, *method, context.cluster.note],
        data={
            "bottleneck": bottleneck.kind.value,
            "checks": [*map(asdict, checks)],
            "probe": asdict(probe),
            **flatten_row(figures),
        },
    )


def _name_repeats(study: Study) -> list[str]:
    """Return the names of the further trials that measure the speed. "mixed" is the first."""
    return [f"speed{number}" for number in range(2, study.repeats + 1)]


def _project_run(context: StudyContext, first: TrialResult) -> RunEstimate | None:
    """Estimate the full run from the trial ``first`` and its repeats; None if it has no length."""
    steps = total_steps(context.spec, context.study, first.first_step)
    if steps is None:
        return None
    runs = [first, *map(context.run, _name_repeats(context.study))]
    # The trial "disturbed" of the resume check shows whether the job survives a kill.
    return estimate_run(
        context.spec, runs, [steps] * len(runs), context.cluster, context.ended.get("disturbed")
    )


def _write_answer(checks: list[PreflightCheck]) -> str:
    """Sum up the checklist in a few sentences. They end with its last check: time and cost."""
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
    if value >= critical:
        return "problem"
    return "warning" if value >= warn else "ok"


def _make_check(
    name: str, verdict: PreflightVerdict, figure: str, remedy: str, value: float | None = None
) -> PreflightCheck:
    """Build a line of the checklist. It shows the ``remedy`` only if the verdict is not "ok"."""
    return PreflightCheck(name, verdict, figure, NOTHING if verdict == "ok" else remedy, value)


def _exchange_s(spec: JobSpec, trial: TrialResult, probe: PreflightProbe) -> float | None:
    """Return the time of one ring all-reduce of the gradients, without the latency."""
    gradient_bytes = trial.facts.gradient_bytes
    bytes_per_s = probe.bus_bytes_per_second
    ranks = spec.resources.world_size
    # In a ring all-reduce, each rank sends 2 (N - 1) / N times the size of the gradients.
    return (
        gradient_bytes * 2 * (ranks - 1) / ranks / bytes_per_s
        if gradient_bytes and bytes_per_s
        else None
    )


def _find_real_bottleneck(
    spec: JobSpec, trial: TrialResult, timing: TrialTiming, probe: PreflightProbe
) -> BottleneckVerdict:
    """Return the trial's bottleneck, but do not blame a network that the probe found fast enough.

    If another rank is late in each step, the wait looks like communication. Only the probe can
    tell them apart.
    """
    verdict = find_bottleneck(trial.attempt, spec)
    exchange_s = _exchange_s(spec, trial, probe)
    # Only a verdict that blames communication is corrected, and only if the probe has measured the
    # network, and computing takes at least as long as the wait.
    if (
        verdict.kind is not BottleneckKind.COMMUNICATION
        or exchange_s is None
        or timing.parts.compute < timing.parts.communication
    ):
        return verdict
    network_s = exchange_s + (probe.latency_seconds or 0.0)
    if network_s >= timing.parts.communication / 4:  # the network explains a fair part of the wait
        return verdict
    text = (
        "Computing limits the speed. "
        f"Ranks wait for each other in {format_share(verdict.share)} of each step."
    )
    return BottleneckVerdict(BottleneckKind.COMPUTE, text, next_step="")


def _check_data(spec: JobSpec, timing: TrialTiming) -> PreflightCheck:
    wait_share = timing.data_wait
    if wait_share is None:
        return PreflightCheck(
            "data loading",
            "unknown",
            "KeepStep cannot see the script wait for data.",
            select_advice(spec).measure_data,
        )
    return _make_check(
        "data loading",
        _grade_value(wait_share),
        f"Waiting for data takes {format_share(wait_share)} of each step.",
        select_advice(spec).faster_data,
        wait_share,
    )


def _check_files(probe: PreflightProbe, timing: TrialTiming) -> PreflightCheck:
    """Check for many small data files. They are a problem only if the job also waits for data."""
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
    count = f"{probe.files:,} file{'s' if probe.files > 1 else ''}"
    if not probe.walk_complete:
        count = f"At least {count}"
    median_bytes = probe.median_file_bytes or 0
    figure = f"{count}, typically {format_decimal_bytes(median_bytes)}.{speed}"
    # The probe may have stopped before it had counted all files.
    has_many_files = probe.files >= MANY_FILES or not probe.walk_complete
    verdict: PreflightVerdict = "ok"
    if has_many_files and median_bytes < SMALL_BYTES:
        verdict = "problem" if (timing.data_wait or 0.0) >= WARN else "warning"
    return _make_check(
        "small files",
        verdict,
        figure,
        "Pack them into files of 100 MB or more, such as tar or Parquet shards.",
        probe.files,
    )


def _check_exchange(
    spec: JobSpec, trial: TrialResult, timing: TrialTiming, probe: PreflightProbe
) -> list[PreflightCheck]:
    """Check whether the network is fast enough to exchange the gradients.

    The verdict follows the measured wait, because computing hides a part of the exchange. A wait
    that is far longer than the exchange gets a line of its own.
    """
    # With ``devices_per_node``, even a single rank may exchange gradients, among its replicas.
    if spec.resources.world_size == 1 and not spec.resources.devices_per_node:
        return [PreflightCheck("bandwidth", "ok", "One rank exchanges nothing.")]
    # The exchange is computed from the probe's bandwidth, and the wait is measured in the trial.
    # Each is taken as a share of a step, and may be unknown.
    exchange_s = _exchange_s(spec, trial, probe)
    exchange_share = None if exchange_s is None else min(1.0, exchange_s / timing.step_s)
    wait_share = timing.communication
    sentences = []
    if probe.bus_bytes_per_second:
        sentences.append(
            f"The ranks exchange {format_decimal_bytes(probe.bus_bytes_per_second)}/s."
        )
    if exchange_s:
        sentences.append(
            f"{format_decimal_bytes(trial.facts.gradient_bytes or 0)} of gradients "
            f"take {format_seconds(exchange_s)}, and a step {format_seconds(timing.step_s)}."
        )
    remedy = "Use a faster network, fewer nodes or larger batches, or accumulate gradients."
    # The exchange explains less than a quarter of the wait, so grade the two separately.
    if wait_share is not None and exchange_share is not None and exchange_share < wait_share / 4:
        unexplained_share = (
            wait_share - exchange_share - (probe.latency_seconds or 0.0) / timing.step_s
        )
        return [
            _make_check(
                "bandwidth",
                _grade_value(exchange_share),
                " ".join(sentences),
                remedy,
                exchange_share,
            ),
            _check_waiting(trial, max(0.0, unexplained_share)),
        ]
    if wait_share is not None:
        sentences.append(f"Waiting for other ranks takes {format_share(wait_share)} of each step.")
    graded_share = exchange_share if wait_share is None else wait_share
    if graded_share is None:
        return [
            PreflightCheck(
                "bandwidth",
                "unknown",
                " ".join(sentences) or "The exchange was not measured.",
                "Run `keepstep study scaling`.",
            )
        ]
    return [
        _make_check(
            "bandwidth", _grade_value(graded_share), " ".join(sentences), remedy, graded_share
        )
    ]


def _check_waiting(trial: TrialResult, wait_share: float) -> PreflightCheck:
    figure = (
        "Besides the exchange of gradients, "
        f"ranks wait for each other in {format_share(wait_share)} of each step."
    )
    remedy = (
        "Give each rank equal work and cores of its own. "
        f"Look for a slow one in `keepstep get {trial.job.id} --ranks`."
    )
    return _make_check("waiting for ranks", _grade_value(wait_share), figure, remedy, wait_share)


def _check_latency(spec: JobSpec, timing: TrialTiming, probe: PreflightProbe) -> PreflightCheck:
    """Check how large a share of a step the smallest exchange between the ranks takes."""
    if spec.resources.world_size == 1:
        return PreflightCheck("latency", "ok", "One rank exchanges nothing.")
    latency_s = probe.latency_seconds
    if latency_s is None:
        return PreflightCheck("latency", "unknown", "The latency was not measured.", NO_PROBE)
    figure = (
        f"The smallest exchange takes {format_seconds(latency_s)}, "
        f"which is {format_share(latency_s / timing.step_s)} of a step."
    )
    remedy = "Keep the nodes close with resources.same_label, or do more work per step."
    return _make_check(
        "latency", _grade_value(latency_s / timing.step_s, WARN / 2), figure, remedy, latency_s
    )


def _check_interval(
    context: StudyContext, trial: TrialResult, timing: TrialTiming
) -> PreflightCheck:
    """Check the time between the job's checkpoints against the cluster's failure rate.

    Too long an interval repeats too much work after a failure. The check also warns if writes take
    over half of the interval, or if saving takes a notable share of each step.
    """
    settings = context.spec.checkpoint
    between_failures_s = context.cluster.seconds_between_failures(context.spec.resources.nodes)
    failure_rate = f"Expect a failure every {format_seconds(between_failures_s)}."
    if trial.checkpoint is None:
        return PreflightCheck(
            "checkpoint interval",
            "problem",
            f"The trial wrote no checkpoint. {failure_rate}",
            "Pass the state to `run.restore`.",
        )
    write_s = trial.checkpoint.write_seconds
    best_s = best_interval(write_s, context.spec.resources.nodes)
    # An interval of "auto" counts as the best one.
    every_s = checkpoint_interval(context.spec, timing.step_s, best_s)
    remedy = (
        "Remove checkpoint.every_steps and checkpoint.every_seconds. "
        f"KeepStep then saves about every {format_seconds(best_s)}."
    )
    if every_s is None:
        return PreflightCheck(
            "checkpoint interval",
            "problem",
            f"The job asks for no checkpoints. {failure_rate}",
            remedy,
        )
    # On average, a failure costs half an interval.
    repeated_share = min(1.0, every_s / 2 / between_failures_s)
    size = format_decimal_bytes(trial.checkpoint.bytes)
    figure = (
        f"A checkpoint every {format_seconds(every_s)}; "
        f"writing {size} takes {format_seconds(write_s)}. {failure_rate}"
    )
    is_too_often = every_s < 2 * write_s
    verdict = "warning" if is_too_often else _grade_value(repeated_share, warn=0.01, critical=0.05)
    if every_s == best_s:  # snapshots serve most failures, and the rule has weighed the rest
        verdict = "ok"
    percent = f"{100 * repeated_share:.2g}" if repeated_share >= 1e-4 else "less than 0.01"
    repeated = f"Without snapshots, failures would repeat {percent} % of the work."
    saving_share = timing.parts.checkpoint / timing.parts.seconds
    if verdict == "ok" and saving_share >= THRESHOLDS[BottleneckKind.CHECKPOINT]:
        remedy = "Let the script save less often."
        if settings.snapshot_every_steps != "auto":
            remedy = "Let the script save less often, and set snapshot_every_steps to auto."
        return PreflightCheck(
            "checkpoint interval",
            "warning",
            f"{figure} Saving takes {format_share(saving_share)} of each step.",
            remedy,
            every_s,
        )
    return _make_check("checkpoint interval", verdict, f"{figure} {repeated}", remedy, every_s)


def _check_resume(context: StudyContext) -> PreflightCheck:
    findings = resume.conclude_study(context)
    # A long run must not rest on an unproven resume.
    verdict: PreflightVerdict = "problem" if findings["verdict"] in ("differs", "unknown") else "ok"
    return _make_check(
        "resume",
        verdict,
        findings["message"],
        "Correct that, then run `keepstep study resume` for the details.",
    )


def _check_precision(context: StudyContext) -> PreflightCheck:
    """Check that the job learns as well in mixed precision as in fp32, and that it uses it."""
    try:
        findings = precision.conclude_study(context)
    except UnusableTrialError as error:
        findings = build_findings("unknown", str(error))
    verdict: PreflightVerdict = "ok"
    if findings["verdict"] == "differ":
        verdict = "problem"
    elif findings["verdict"] == "unknown":
        verdict = "unknown"
    # The fp32 trial says so if it has found no mixed precision to turn off.
    if any(
        event.reason == EventReason.FP32_NOT_FORCED and "found no" in event.message
        for event in context.run("fp32").events
    ):
        on_gpus = context.spec.resources.gpus_per_node > 0
        remedy = (
            "Try autocast with bfloat16, which is often much faster on GPUs. "
            "Then run `keepstep study precision`."
        )
        return _make_check(
            "mixed precision",
            "warning" if on_gpus else "ok",
            "KeepStep found no mixed precision in the script.",
            remedy,
        )
    return _make_check(
        "mixed precision",
        verdict,
        findings["message"],
        "Run `keepstep study precision` for the details.",
    )


def _check_memory(spec: JobSpec, trial: TrialResult, probe: PreflightProbe) -> PreflightCheck:
    """Check that the nodes have enough shared memory for the job's snapshots.

    Each rank keeps two snapshots, and a third or the parity of another node. The worst
    case, ``max_bytes``, is a sharded state. If the state is equal on all ranks, a node's ranks
    share it, so two copies of one rank's state may be enough. If only those fit, the check warns.
    """
    name = "memory for snapshots"
    state_bytes = trial.facts.state_bytes
    free_bytes = probe.shared_memory_free_bytes
    remedy = "Enlarge /dev/shm on the nodes, or shard the state over more nodes."
    # If the trial itself had trouble with its snapshots, no estimate is needed.
    degraded = next(
        (event for event in trial.events if event.reason == EventReason.SNAPSHOTS_DEGRADED), None
    )
    if degraded:
        return PreflightCheck(
            name,
            "problem",
            f"{mark_if_from_job(degraded.message, degraded.source).rstrip('.')}.",
            remedy,
        )
    if state_bytes is None or free_bytes is None:
        return PreflightCheck(
            name,
            "unknown",
            "The state was not measured.",
            "Pass the state to `run.restore`." if state_bytes is None else NO_PROBE,
        )
    max_bytes = SLOTS * state_bytes * spec.resources.processes_per_node
    figure = (
        f"Snapshots need up to {format_decimal_bytes(max_bytes)} of shared memory per node, "
        f"and {format_decimal_bytes(free_bytes)} are free."
    )
    verdict: PreflightVerdict = "problem"
    if max_bytes <= free_bytes:
        verdict = "ok"
    elif 2 * state_bytes <= free_bytes:
        verdict = "warning"
    return _make_check(name, verdict, figure, remedy, max_bytes)


def _advise_limit(highest: float) -> float:
    """Return ``highest`` with HEADROOM, rounded up to two digits."""
    return round_limit_up(highest * (1 + HEADROOM))


def _check_limits(spec: JobSpec, run: RunEstimate | None, currency: str | None) -> PreflightCheck:
    """Show the time and cost of the full run, and check that the job's limits allow them.

    A limit below the estimate is a problem. One inside its range is a warning.
    """
    if run is None:
        return PreflightCheck("time and cost", "unknown", "There is no estimate.", NO_LENGTH)
    figure = f"{run.steps:,} steps take {run.seconds.in_words(format_seconds)}"
    if run.cost:
        figure += f" and cost {run.cost.in_words(lambda amount: format_money(amount, currency))}"
        figure += f" on {run.describe_hardware(currency)}."
    else:
        figure += f" on {run.hardware}. The nodes have no price."
    verdict: PreflightVerdict = "ok"
    advice = []
    limits = (
        ("timeouts.run_hours", spec.timeouts.run_hours, run.seconds.scaled_by(1 / HOUR)),
        ("max_cost", spec.max_cost, run.cost),
    )
    for name, limit, needed in limits:
        if limit is not None and needed is not None and needed.high > limit:
            advice.append(f"Raise {name} from {limit:.12g} to {_advise_limit(needed.high):.12g}.")
            verdict = "problem" if needed.value > limit or verdict == "problem" else "warning"
    if spec.max_cost is None and run.cost and run.cost.high:
        advice.append(
            f"Set `max_cost: {_advise_limit(run.cost.high):.12g}`, "
            f"which leaves at least {format_share(HEADROOM)} to spare."
        )
    return PreflightCheck(
        "time and cost", verdict, figure, " ".join(advice) or NOTHING, run.seconds.value
    )


def _draw_step_times(trial: TrialResult) -> list[Chart]:
    """Return a chart of the time per step, from the times of the metric's values, if it has any."""
    stride = 1 + len(trial.curve) // 200  # keeps at most 200 points
    step_times_ms = [
        (later.step, 1000 * (later.at - earlier.at) / (later.step - earlier.step))
        for earlier, later in pairwise(trial.curve[::stride])
    ]
    if not step_times_ms:
        return []
    line = build_line("rank 0", step_times_ms)
    return [Chart(title="Time of each step", x="step", y="milliseconds", lines=[line])]
