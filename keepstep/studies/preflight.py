"""The study ``preflight``: the checklist before a long run. PURE.

The trial "mixed" runs the job as it is. The trial "probe" runs KeepStep's own program on the job's
nodes, and measures their network, files and shared memory.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from decimal import ROUND_CEILING, Context
from itertools import pairwise

from keepstep.common.formatting import (
    format_decimal_bytes,
    format_duration,
    format_number,
    format_percent,
    format_quantity,
)
from keepstep.frameworks.registry import FRAMEWORKS, base_framework
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.trial_facts import PROBE_COMMAND, PreflightProbe, combine_probes
from keepstep.studies import precision, resume
from keepstep.studies.findings import (
    Chart,
    Findings,
    Line,
    Table,
    flatten_ranges,
    format_figure,
    thin_out,
)
from keepstep.studies.full_run import (
    NO_LENGTH,
    RunEstimate,
    best_interval,
    checkpoint_interval,
    describe_method,
    estimate_run,
)
from keepstep.studies.study import HOUR, NoAnswerError, Spec, Study, Timing, Trial, change_sections
from keepstep.system.resource_limits import MARGIN

QUESTION = "Is it ready for a long run?"
# Shares of a step.
WARN = 0.1
CRITICAL = 0.2
WARN_SAVING = 0.05
MANY_FILES = 10_000
SMALL_BYTES = 1_000_000
RESUME_STEPS = 40
HEADROOM = 0.25  # of a limit above the range; about the largest error in docs/benchmarks.md
UNCHECKED_END = "KeepStep does not check that your script ends at the step that you gave."
NOTHING = "Nothing to do."
NO_PROBE = "The probe did not measure it. Look at the log of the trial `probe`."


@dataclass
class Check:
    """One line of the checklist. ``verdict``: "ok", "warning", "problem" or "unknown".

    ``value``: the number behind ``figure``, in bytes, seconds or as a share.
    """

    name: str
    verdict: str
    figure: str
    next_step: str = NOTHING
    value: float | None = None


@dataclass(frozen=True)
class Measurements:
    """The job's spec, its first trial and the probe's result."""

    spec: Spec
    trial: Trial
    timing: Timing
    probe: PreflightProbe

    @property
    def exchange_s(self) -> float | None:
        """The time of a ring all-reduce of the gradients, without the latency."""
        size = self.trial.facts.gradient_bytes
        bytes_per_s = self.probe.bus_bytes_per_second
        ranks = self.trial.job["world_size"]
        return size * 2 * (ranks - 1) / ranks / bytes_per_s if size and bytes_per_s else None


def plan_trials(study: Study) -> list[Spec]:
    fp32, _ = precision.plan_trials(study)
    killed = resume.plan_trials(_shorten(study))
    return [*_plan_speed_trials(study), *_plan_probes(study), *killed, fp32]


def _plan_speed_trials(study: Study) -> list[Spec]:
    _, mixed = precision.plan_trials(study)
    repeats = range(2, study.options.repeats + 1)
    return [mixed, *(study.plan_trial(f"speed{number}") for number in repeats)]


def _plan_probes(study: Study) -> list[Spec]:
    """Return the probe, or none for a job whose ranks have roles."""
    spec = study.spec
    probe = study.plan_trial("probe") | {
        "trial": None,
        "command": [*PROBE_COMMAND],
        "start_from": None,
        "framework": base_framework(spec["framework"]),
        "strategy": spec["strategy"],
    }
    # The server would choose the ranks by the command.
    ranks = {"processes_per_node": spec["resources"]["processes_per_node"]}
    return [] if spec["roles"] else [change_sections(probe, resources=ranks)]


def _shorten(study: Study) -> Study:
    steps = min(study.options.steps, RESUME_STEPS)
    return replace(study, options=replace(study.options, steps=steps))


def conclude(study: Study) -> Findings:
    speed_specs = _plan_speed_trials(study)
    trial = study.run(speed_specs[0])
    timing = trial.measure_timing()
    probe = PreflightProbe()
    for spec in _plan_probes(study):
        probe = combine_probes(study.run(spec).logs, study.spec["resources"]["nodes"])
    measured = Measurements(study.spec, trial, timing, probe)
    checks = [
        _check_data(measured),
        _check_files(measured),
        *_check_exchange(measured),
        _check_latency(measured),
        _check_interval(study, measured),
        _check_resume(study),
        _check_precision(study),
        _check_memory(measured),
    ]
    for check in checks:
        if check.verdict == "ok":
            check.next_step = NOTHING
    run = None
    if steps := study.count_total_steps(trial.first_step):
        trials = [*map(study.run, speed_specs)]
        killed = study.run(*resume.plan_trials(_shorten(study)))
        run = estimate_run(study.spec, trials, [steps] * len(trials), study.reliability, killed)
    checks.append(_check_limits(study.spec, run))
    bottleneck, bottleneck_note = _find_bottleneck(measured)
    verdicts = [check.verdict for check in checks]
    rows = [(check.name, check.verdict, check.figure, check.next_step) for check in checks]
    figures = {
        "bottleneck": bottleneck,
        "checks": [*map(asdict, checks)],
        "probe": asdict(probe),
        "steps": run and run.steps,
        "seconds": run and run.seconds,
        "cost": run and run.cost,
        "advised_max_cost": run and run.cost and _advise_limit(run.cost.high),
    }
    return Findings(
        next((verdict for verdict in ("problem", "warning") if verdict in verdicts), "ready"),
        _write_answer(checks),
        tables=[Table("Checklist", ["check", "verdict", "figure", "next step"], rows)],
        charts=_draw_step_times(trial),
        notes=[bottleneck_note, *([*describe_method(study), UNCHECKED_END] if run else [])],
        data=flatten_ranges(figures),
    )


def _write_answer(checks: Sequence[Check]) -> str:
    """Sum up the checklist. Its last check has time and cost."""
    has_problem = any(check.verdict == "problem" for check in checks)
    sentences = ["No, the job is not ready." if has_problem else "Yes, the job is ready."]
    headings = {"problem": "Fix first", "warning": "Worth a look", "unknown": "Not checked"}
    for verdict, heading in headings.items():
        if names := [check.name for check in checks if check.verdict == verdict]:
            sentences.append(f"{heading}: {', '.join(names)}.")
    sentences += [text for text in (checks[-1].figure, checks[-1].next_step) if text != NOTHING]
    return " ".join(sentences)


def _grade(value: float, warn: float = WARN, critical: float = CRITICAL) -> str:
    if value >= critical:
        return "problem"
    return "warning" if value >= warn else "ok"


def _find_bottleneck(measured: Measurements) -> tuple[str, str]:
    """Return the server's verdict, but do not blame a network that the probe found fast enough.

    If another rank is late in each step, the wait looks like communication.
    """
    verdict = measured.trial.ledger["verdict"]
    timing = measured.timing
    wait_share = timing.shares["communication"] or 0.0
    if verdict["kind"] == "communication" and measured.exchange_s is not None:
        network_s = measured.exchange_s + (measured.probe.latency_seconds or 0.0)
        computes_longer = (timing.shares["compute"] or 0.0) >= wait_share
        if computes_longer and network_s < wait_share * timing.step_s / 4:
            return "compute", (
                "Computing limits the speed. "
                f"Ranks wait for each other in {format_percent(wait_share)} of each step."
            )
    return verdict["kind"], verdict["message"]


def _check_data(measured: Measurements) -> Check:
    share = measured.timing.shares["data_wait"]
    advice = FRAMEWORKS[measured.spec["framework"]].advice
    if share is None:
        figure = "KeepStep cannot see the script wait for data."
        return Check("data loading", "unknown", figure, advice.measure_data)
    figure = f"Waiting for data takes {format_percent(share)} of each step."
    return Check("data loading", _grade(share), figure, advice.faster_data, share)


def _check_files(measured: Measurements) -> Check:
    """Many small files are a problem only if the job also waits for data."""
    probe = measured.probe
    if probe.files is None:
        return Check("small files", "unknown", "The files were not counted.", NO_PROBE)
    if not probe.files:
        figure = (
            "The job has no data files in `inputs` or its working directory. "
            "Other places are not checked."
        )
        return Check("small files", "ok", figure)
    median_bytes = probe.median_file_bytes or 0
    figure = (
        f"{'' if probe.walk_complete else 'At least '}{format_quantity(probe.files, 'file')}, "
        f"typically {format_decimal_bytes(median_bytes)}."
    )
    if probe.read_files_per_second:
        figure += f" One thread reads {format_number(probe.read_files_per_second)} per second."
    verdict = "ok"
    if (probe.files >= MANY_FILES or not probe.walk_complete) and median_bytes < SMALL_BYTES:
        verdict = "problem" if (measured.timing.shares["data_wait"] or 0.0) >= WARN else "warning"
    remedy = "Pack them into files of 100 MB or more, such as tar or Parquet shards."
    return Check("small files", verdict, figure, remedy, probe.files)


def _check_exchange(measured: Measurements) -> list[Check]:
    """Grade the measured wait for other ranks, because computing hides a part of the exchange.

    A wait that is far longer than the exchange gets a line of its own.
    """
    job = measured.trial.job
    # With ``devices_per_node``, even a single rank may exchange gradients, among its replicas.
    if job["world_size"] == 1 and not measured.spec["resources"]["devices_per_node"]:
        return [Check("bandwidth", "ok", "One rank exchanges nothing.")]
    probe = measured.probe
    step_s = measured.timing.step_s
    wait_share = measured.timing.shares["communication"]
    exchange_share = None
    figures = []
    if probe.bus_bytes_per_second:
        figures.append(f"The ranks exchange {format_decimal_bytes(probe.bus_bytes_per_second)}/s.")
    if measured.exchange_s:
        exchange_share = min(1.0, measured.exchange_s / step_s)
        figures.append(
            f"{format_decimal_bytes(measured.trial.facts.gradient_bytes or 0)} of gradients "
            f"take {format_duration(measured.exchange_s)}, and a step {format_duration(step_s)}."
        )
    remedy = "Use a faster network, fewer nodes or larger batches, or accumulate gradients."
    if wait_share and exchange_share and exchange_share < wait_share / 4:
        rest = max(0.0, wait_share - exchange_share - (probe.latency_seconds or 0.0) / step_s)
        return [
            Check("bandwidth", _grade(exchange_share), " ".join(figures), remedy, exchange_share),
            Check(
                "waiting for ranks",
                _grade(rest),
                "Besides the exchange of gradients, "
                f"ranks wait for each other in {format_percent(rest)} of each step.",
                "Give each rank equal work and cores of its own. "
                f"Look for a slow one in `keepstep get {job['id']} --ranks`.",
                rest,
            ),
        ]
    if wait_share is not None:
        figures.append(f"Waiting for other ranks takes {format_percent(wait_share)} of each step.")
    share = exchange_share if wait_share is None else wait_share
    figure = " ".join(figures) or "The exchange was not measured."
    if share is None:
        return [Check("bandwidth", "unknown", figure, "Run `keepstep study scaling`.")]
    return [Check("bandwidth", _grade(share), figure, remedy, share)]


def _check_latency(measured: Measurements) -> Check:
    if measured.trial.job["world_size"] == 1:
        return Check("latency", "ok", "One rank exchanges nothing.")
    latency_s = measured.probe.latency_seconds
    if latency_s is None:
        return Check("latency", "unknown", "The latency was not measured.", NO_PROBE)
    share = latency_s / measured.timing.step_s
    figure = (
        f"The smallest exchange takes {format_duration(latency_s)}, "
        f"which is {format_percent(share)} of a step."
    )
    remedy = "Keep the nodes close with resources.same_label, or do more work per step."
    return Check("latency", _grade(share, WARN / 2), figure, remedy, latency_s)


def _check_interval(study: Study, measured: Measurements) -> Check:
    """Weigh the time between checkpoints against the failure rate, and the cost of saving."""
    name = "checkpoint interval"
    nodes = study.spec["resources"]["nodes"]
    between_failures_s = study.reliability.seconds_between_failures(nodes)
    failure_rate = f"Expect a failure every {format_duration(between_failures_s)}."
    checkpoint = measured.trial.checkpoint
    if checkpoint is None:
        figure = f"The trial wrote no checkpoint. {failure_rate}"
        return Check(name, "problem", figure, "Pass the state to `run.restore`.")
    write_s = checkpoint["write_seconds"]
    best_s = best_interval(write_s, nodes)
    every_s = checkpoint_interval(study.spec, measured.timing.step_s, best_s)
    remedy = (
        "Remove checkpoint.every_steps and checkpoint.every_seconds. "
        f"KeepStep then saves about every {format_duration(best_s)}."
    )
    if every_s == math.inf:
        return Check(name, "problem", f"The job asks for no checkpoints. {failure_rate}", remedy)
    figure = (
        f"A checkpoint every {format_duration(every_s)}; writing "
        f"{format_decimal_bytes(checkpoint['bytes'])} takes {format_duration(write_s)}. "
        f"{failure_rate}"
    )
    repeated_share = min(1.0, every_s / 2 / between_failures_s)  # a failure costs half an interval
    verdict = "warning" if every_s < 2 * write_s else _grade(repeated_share, 0.01, 0.05)
    if every_s == best_s:  # snapshots serve most failures, and the rule has weighed the rest
        verdict = "ok"
    saving_share = measured.timing.shares["checkpoint"] or 0.0
    if verdict == "ok" and saving_share >= WARN_SAVING:
        is_auto = study.spec["checkpoint"]["snapshot_every_steps"] == "auto"
        figure += f" Saving takes {format_percent(saving_share)} of each step."
        also = "" if is_auto else ", and set snapshot_every_steps to auto"
        return Check(name, "warning", figure, f"Let the script save less often{also}.", every_s)
    percent = f"{100 * repeated_share:.2g}" if repeated_share >= 1e-4 else "less than 0.01"
    figure += f" Without snapshots, failures would repeat {percent} % of the work."
    return Check(name, verdict, figure, remedy, every_s)


def _check_resume(study: Study) -> Check:
    findings = resume.conclude(_shorten(study))
    # A long run must not rest on an unproven resume.
    verdict = "ok" if findings.verdict in ("exact", "close") else "problem"
    remedy = "Correct that, then run `keepstep study resume` for the details."
    return Check("resume", verdict, findings.message, remedy)


def _check_precision(study: Study) -> Check:
    name = "mixed precision"
    fp32, _ = precision.plan_trials(study)
    if study.run(fp32).find_event(EventReason.NO_MIXED_PRECISION):
        return Check(
            name,
            "warning" if study.spec["resources"]["gpus_per_node"] else "ok",
            "KeepStep found no mixed precision in the script.",
            "Try autocast with bfloat16, which is often much faster on GPUs. "
            "Then run `keepstep study precision`.",
        )
    remedy = "Run `keepstep study precision` for the details."
    try:
        findings = precision.conclude(study)
    except NoAnswerError as error:
        return Check(name, "unknown", str(error), remedy)
    return Check(name, "ok" if findings.verdict == "agree" else "problem", findings.message, remedy)


def _check_memory(measured: Measurements) -> Check:
    """Compare the free memory with the most that snapshots and parity can need.

    A trial does not show whether the state is equal on all ranks. If it is, a node's ranks share it
    and need no parity, so two copies may be enough.
    """
    name = "memory for snapshots"
    state_bytes = measured.trial.facts.state_bytes
    free_bytes = measured.probe.shared_memory_free_bytes
    remedy = "Enlarge /dev/shm on the nodes, or shard the state over more nodes."
    if degraded := measured.trial.find_event(EventReason.SNAPSHOTS_DEGRADED):
        return Check(name, "problem", degraded, remedy)
    if state_bytes is None or free_bytes is None:
        remedy = "Pass the state to `run.restore`." if state_bytes is None else NO_PROBE
        return Check(name, "unknown", "The state was not measured.", remedy)
    node_bytes = state_bytes * measured.spec["resources"]["processes_per_node"]
    max_bytes = round(MARGIN * _count_state_copies(measured.spec) * node_bytes)
    figure = (
        f"Snapshots need up to {format_decimal_bytes(max_bytes)} of shared memory per node, "
        f"and {format_decimal_bytes(free_bytes)} are free."
    )
    if max_bytes <= free_bytes:
        return Check(name, "ok", figure, value=max_bytes)
    verdict = "warning" if MARGIN * 2 * state_bytes <= free_bytes else "problem"
    return Check(name, verdict, figure, remedy, max_bytes)


def _count_state_copies(spec: Spec) -> int:
    """Return how many times a node keeps its part of a large, sharded state in memory, at most.

    See "Memory for snapshots" in docs/recovery.md.
    """
    nodes = spec["resources"]["nodes"]
    snapshots = 2 if spec["checkpoint"]["snapshot_every_steps"] == "auto" else 3
    if nodes == 1:
        return snapshots
    parity = 2 if nodes == 2 and snapshots == 3 else 1
    return snapshots + parity


def _advise_limit(highest: float) -> float:
    """Return ``highest`` with HEADROOM, rounded up to two digits."""
    exact = f"{highest * (1 + HEADROOM):.9g}"  # or float noise would round 110 up to 120
    return float(Context(prec=2, rounding=ROUND_CEILING).create_decimal(exact))


def _check_limits(spec: Spec, run: RunEstimate | None) -> Check:
    """A limit below the estimate is a problem. One inside its range is a warning."""
    if run is None:
        return Check("time and cost", "unknown", "There is no estimate.", NO_LENGTH)
    figure = f"{run.steps:,} steps take {format_figure(run.seconds, format_duration)}"
    if run.cost:
        cost = format_figure(run.cost, run.format_money)
        figure += f" and cost {cost} on {run.describe_hardware()}."
    else:
        figure += f" on {run.hardware}. The nodes have no price."
    verdict = "ok"
    advice = []
    for name, limit, needed in (
        ("timeouts.run_hours", spec["timeouts"]["run_hours"], run.seconds.scaled_by(1 / HOUR)),
        ("max_cost", spec["max_cost"], run.cost),
    ):
        if limit and needed and needed.high > limit:
            advice.append(f"Raise {name} from {limit:.12g} to {_advise_limit(needed.high):.12g}.")
            verdict = "problem" if needed.value > limit or verdict == "problem" else "warning"
    if spec["max_cost"] is None and run.cost and run.cost.high:
        advice.append(
            f"Set `max_cost: {_advise_limit(run.cost.high):.12g}`, "
            f"which leaves at least {format_percent(HEADROOM)} to spare."
        )
    return Check("time and cost", verdict, figure, " ".join(advice) or NOTHING, run.seconds.value)


def _draw_step_times(trial: Trial) -> list[Chart]:
    points = [
        (later.step, 1000 * (later.at - earlier.at) / (later.step - earlier.step))
        for earlier, later in pairwise(thin_out(trial.curve))
    ]
    chart = Chart("Time of each step", "step", "milliseconds", [Line("rank 0", points)])
    return [chart] if points else []
