"""Judges the machine and the jobs of `keepstep doctor --gpu`. PURE.

One job trains undisturbed. Its times show what snapshots and a checkpoint cost. We compare whole
steps, so a cost includes waits for the GIL, the copy engine and memory. The baseline is the same
training under plain torchrun, without KeepStep. The report calls it "bare".

In each of the other jobs, the last rank gets a fault halfway through: "kill", "hang" or "assert".
KeepStep injects the first two as drills. Ranks report values such as "weights", a hash of the
weights at a fixed step, and "halfway", a hash of the weights just before the fault.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import pairwise
from statistics import fmean, median
from typing import Any, Literal

from keepstep.common.formatting import format_decimal_bytes, format_duration, format_quantity
from keepstep.schemas import Checkpoint, Incident

DEFAULT_BYTES_PER_GPU = 4 * 10**9
MIN_STATE_BYTES = 8 * 10**6
ASSUMED_GPU_BYTES = 64 * 10**6  # for an accelerator that does not report its memory
HANG_LIMIT_S = 60  # the jobs' limit for a hang without proof
MAX_LOST_STEPS = 2  # one without a snapshot yet, and one that is repeated to verify the resume
EXCERPT_LINES = 40
# Each job, named after its fault -> the class and the cause of its incident.
EXPECTED_INCIDENTS = {
    "kill": ("infrastructure", "signal"),
    "hang": ("infrastructure", "hang"),
    "assert": ("user_error", "exception"),
}
REPORT_REMEDY = "send this report to KeepStep's maintainers"
NO_PROOF_REMEDY = (
    "let processes read each other's memory (in a container: --cap-add SYS_PTRACE). "
    f"If they already can, {REPORT_REMEDY}"
)


@dataclass(frozen=True)
class AcceptanceCheck:
    """One line of the report.

    ``remedy`` and ``excerpt`` are for failures. ``figures``: the numbers in ``detail``, for
    programs.
    """

    name: str
    status: Literal["pass", "fail", "skipped"]
    detail: str
    remedy: str | None = None
    excerpt: str = ""
    figures: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class DetectedGpu:
    """A GPU of this machine.

    ``id``: its entry in the list of visible GPUs. ``memory``: in bytes; 0 if unknown.
    """

    id: str
    name: str
    memory: int
    in_use: bool


@dataclass(frozen=True)
class DoctorJobResult:
    """How a job went.

    ``problem``: why it did not succeed. ``ranks``: what each one has reported. ``warnings``: about
    snapshots.
    """

    problem: str | None
    ranks: Sequence[Mapping[str, Any]]
    incidents: Sequence[Incident] = ()
    warnings: Sequence[str] = ()
    log: str = ""
    checkpoints: Sequence[Checkpoint] = ()

    def values_by_rank(self, name: str) -> list[Any]:
        """Return the value of each rank, or nothing if a rank has not reported it."""
        return (
            [rank[name] for rank in self.ranks] if all(name in rank for rank in self.ranks) else []
        )

    def failed_check(self, name: str, detail: str, remedy: str = REPORT_REMEDY) -> AcceptanceCheck:
        """Return a failed check, with excerpts of this job's first incidents and of its log."""
        lines = []
        for incident in self.incidents[:2]:
            lines.append(incident["message"])
            lines += incident["excerpt"].splitlines()[-EXCERPT_LINES:]
        lines += self.log.splitlines()[-EXCERPT_LINES:]
        return AcceptanceCheck(name, "fail", detail, remedy, excerpt="\n".join(lines))


def judge_machine(
    gpus: Sequence[DetectedGpu] | None, error: str, taken: bool
) -> Iterator[AcceptanceCheck]:
    """Yield the checks of whether this machine has GPUs that the test can use.

    The test goes on unless a check fails.

    ``gpus``: None if PyTorch supports none. ``taken``: a running cluster offers GPUs here.
    """
    if gpus is None:
        remedy = (
            "install a CUDA or ROCm build of torch into this environment: "
            "see https://pytorch.org/get-started/locally/"
        )
        yield AcceptanceCheck("GPUs", "fail", "PyTorch is missing or built only for CPUs", remedy)
    elif not gpus:
        remedy = (
            "check that `nvidia-smi` or `amd-smi` lists GPUs, that the driver suits torch, "
            "and that no *_VISIBLE_DEVICES hides them"
        )
        detail = f"PyTorch finds no GPU: {error}" if error else "PyTorch finds no GPU"
        yield AcceptanceCheck("GPUs", "fail", detail, remedy)
    elif taken:
        remedy = "stop `keepstep join` or its service, or run `keepstep down`. Then try again"
        yield AcceptanceCheck(
            "GPUs",
            "fail",
            "a running Ray cluster may give this machine's GPUs to a job at any time",
            remedy,
        )
    elif idle := [gpu.id for gpu in gpus if not gpu.in_use]:
        yield AcceptanceCheck(
            "GPUs", "pass", f"{len(idle)} of {len(gpus)} are idle: GPU {', '.join(idle)}"
        )
        yield from (
            AcceptanceCheck(f"GPU {gpu.id}", "skipped", "another program uses it")
            for gpu in gpus
            if gpu.in_use
        )
    else:
        yield AcceptanceCheck(
            "GPUs",
            "fail",
            "other programs use every GPU",
            "end them or wait for them. `nvidia-smi` or `amd-smi` lists them",
        )


def judge_size(
    wanted_gb: float | None, gpus: Sequence[DetectedGpu], free_shm_bytes: int, free_disk_bytes: int
) -> AcceptanceCheck:
    """Choose the size of the training state, as the figure "bytes", and check that it fits."""
    # A GPU also holds gradients and activations. Shared memory holds up to three snapshots, and the
    # disk two checkpoints.
    limits_bytes = {
        "GPU memory": len(gpus) * min(gpu.memory or ASSUMED_GPU_BYTES for gpu in gpus) // 4,
        "shared memory (/dev/shm)": free_shm_bytes // 4,
        "the temporary folder (TMPDIR)": free_disk_bytes // 3,
    }
    place, limit_bytes = min(limits_bytes.items(), key=lambda limit: limit[1])
    default_bytes = max(MIN_STATE_BYTES, min(len(gpus) * DEFAULT_BYTES_PER_GPU, limit_bytes))
    size_bytes = round(wanted_gb * 1e9) if wanted_gb else default_bytes
    detail = (
        f"{format_decimal_bytes(size_bytes)} of state; "
        f"{place} allows up to {format_decimal_bytes(limit_bytes)}"
    )
    if size_bytes > limit_bytes:
        return AcceptanceCheck("size", "fail", detail, "choose a smaller --state-gb, or make room")
    return AcceptanceCheck("size", "pass", detail, figures={"bytes": size_bytes})


def judge_training(job: DoctorJobResult, gpus: Sequence[str]) -> Iterator[AcceptanceCheck]:
    """Judge the undisturbed job. ``gpus``: the ids of the GPUs that it was given."""
    yield _judge_final_weights(job, len(gpus))
    yield _judge_gpu_assignment(job, gpus)
    if len(gpus) == 1:
        yield AcceptanceCheck(
            "collectives",
            "skipped",
            "one GPU cannot show traffic between GPUs, a hang in a collective, "
            "or blame among ranks",
        )


def _judge_final_weights(job: DoctorJobResult, gpu_count: int) -> AcceptanceCheck:
    """Check that the job needed no restart, and that all ranks have equal, finite weights."""
    weights = job.values_by_rank("weights")
    remedy = "read the log excerpt. For errors of NCCL, run this again with NCCL_DEBUG=INFO"
    if job.problem:
        return job.failed_check("training", job.problem, remedy)
    if job.incidents:
        return job.failed_check("training", "it needed a restart", remedy)
    if not weights:
        return job.failed_check("training", "a rank reported no weights", remedy)
    if len(set(weights)) > 1 or not all(job.values_by_rank("finite")):
        detail = "the weights differ between ranks, or are not finite"
        return job.failed_check(
            "training", detail, "test the GPUs and their links, for example with `dcgmi diag -r 3`"
        )
    detail = f"FSDP on {format_quantity(gpu_count, 'GPU')} reaches the weights {weights[0]}"
    return AcceptanceCheck("training", "pass", detail)


def _judge_gpu_assignment(job: DoctorJobResult, gpus: Sequence[str]) -> AcceptanceCheck:
    """Check that the ranks used exactly the GPUs that the job was given."""
    used_gpus = job.values_by_rank("gpu")
    if not used_gpus:
        return AcceptanceCheck("own GPU", "skipped", "not every rank has started")
    if set(used_gpus) != set(gpus):
        return job.failed_check(
            "own GPU",
            f"the ranks use {', '.join(gpu or 'the CPU' for gpu in used_gpus)} instead of GPU "
            f"{', '.join(gpus)}",
        )
    detail = ", ".join(f"rank {rank} on GPU {gpu}" for rank, gpu in enumerate(used_gpus))
    return AcceptanceCheck("own GPU", "pass", detail)


def judge_fault(
    fault: str, job: DoctorJobResult, undisturbed: DoctorJobResult
) -> Iterator[AcceptanceCheck]:
    """Judge a job whose last rank got ``fault``."""
    yield _judge_verdict(fault, job)
    # An assert is an error of the script. The test job allows no restart after one, so it has no
    # recovery.
    if fault != "assert":
        yield _judge_recovery(f"{fault}: recovery", job)
        yield _judge_weights(f"{fault}: weights", job, undisturbed)


def _judge_verdict(fault: str, job: DoctorJobResult) -> AcceptanceCheck:
    """Check that KeepStep noticed the fault, named its cause, and blamed the right rank."""
    name = f"{fault}: verdict"
    expected_class, expected_cause = EXPECTED_INCIDENTS[fault]
    victim_rank = len(job.ranks) - 1
    if not job.incidents:
        return job.failed_check(name, f"no incident: {job.problem or 'the job succeeded'}")
    incident = job.incidents[0]
    verdict = f"{incident['class']}, {incident['cause']}, rank {incident['blamed_rank']}"
    if (incident["class"], incident["cause"], incident["blamed_rank"]) != (
        expected_class,
        expected_cause,
        victim_rank,
    ):
        return job.failed_check(
            name, f"{verdict} instead of {expected_class}, {expected_cause}, rank {victim_rank}"
        )
    # Check that this is our fault and not an accidental one. The rank must have got halfway, and
    # the incident must name our drill. An assert has no drill, because the script causes it.
    expected_drill = None if fault == "assert" else fault
    if "halfway" not in job.ranks[victim_rank] or incident["drill"] != expected_drill:
        return job.failed_check(name, f"{verdict}, but the test did not cause this failure")
    if fault == "assert":
        return AcceptanceCheck(name, "pass", f"{verdict}, after step {incident['last_step']}")
    # KeepStep should prove a hang quickly, instead of waiting for the job's time limit.
    detect_s = incident["phases_ms"].get("detect", HANG_LIMIT_S * 1000) / 1000
    if fault == "hang" and detect_s >= HANG_LIMIT_S:
        return job.failed_check(
            name,
            f"{verdict}, but only the time limit of {HANG_LIMIT_S} s ended the hang",
            NO_PROOF_REMEDY,
        )
    return AcceptanceCheck(
        name,
        "pass",
        f"{verdict}, {'proved' if fault == 'hang' else 'noticed'} in {detect_s:.2f} s",
        figures={"detect_s": detect_s},
    )


def _judge_recovery(name: str, job: DoctorJobResult) -> AcceptanceCheck:
    """Check that the job continued from memory after one restart, and lost almost no steps."""
    if not job.incidents:
        return AcceptanceCheck(name, "skipped", "there was no incident")
    incident = job.incidents[0]
    recovery_s = incident["recovery_seconds"]
    lost_steps = incident["lost_steps"]
    if job.problem or recovery_s is None or lost_steps is None or len(job.incidents) > 1:
        return job.failed_check(name, job.problem or "training did not continue after one restart")
    summary = (
        f"{format_quantity(lost_steps, 'step')} lost, state from {incident['restored_from']}, "
        f"verification: {incident['verification'] or 'none'}"
    )
    if (
        lost_steps > MAX_LOST_STEPS
        or incident["restored_from"] != "memory"
        or incident["verification"] == "differs"
    ):
        return job.failed_check(
            name,
            f"{summary}; expected at most {MAX_LOST_STEPS}, from memory, and no difference",
            f"check the room in /dev/shm, or {REPORT_REMEDY}",
        )
    phases = ", ".join(f"{phase} {ms / 1000:.2f}" for phase, ms in incident["phases_ms"].items())
    return AcceptanceCheck(
        name,
        "pass",
        f"{recovery_s:.2f} s ({phases}), {summary}",
        figures={"recovery_s": recovery_s, "lost_steps": lost_steps},
    )


def _judge_weights(
    name: str, job: DoctorJobResult, undisturbed: DoctorJobResult
) -> AcceptanceCheck:
    """Check that the job with the fault ended with the same weights as the undisturbed job."""
    actual = job.values_by_rank("weights")
    expected = undisturbed.values_by_rank("weights")
    if not (actual and expected and job.incidents):
        return AcceptanceCheck(
            name, "skipped", "this needs a finished run with the fault, and one without"
        )
    if actual == expected:
        return AcceptanceCheck(name, "pass", f"{actual[0]}, equal to the undisturbed run")
    # Each rank also reports its weights halfway, just before the fault.
    if job.values_by_rank("halfway") != undisturbed.values_by_rank("halfway"):
        remedy = (
            "these GPUs do not repeat their own results. Run this again with NCCL_ALGO=Ring. "
            "If that does not help, test the GPUs"
        )
        return job.failed_check(
            name, "they differed from the undisturbed run even before the fault", remedy
        )
    return job.failed_check(
        name,
        f"{', '.join(dict.fromkeys(actual))} instead of {expected[0]}, "
        "although they were equal before the fault",
    )


SNAPSHOT_EVERY = 6
WARM_UP_STEPS = 3 * SNAPSHOT_EVERY  # the first snapshots allocate memory, and are checked in full
CHECKPOINT_STEP = WARM_UP_STEPS + 4 * SNAPSHOT_EVERY


def judge_timing(job: DoctorJobResult, baseline: DoctorJobResult) -> Iterator[AcceptanceCheck]:
    """Report the costs in a job that has succeeded. No time is too long to pass.

    ``baseline``: the same training without KeepStep.
    """
    seconds = _measure_steps(job)
    periods = [
        seconds[first : first + SNAPSHOT_EVERY]
        for first in range(WARM_UP_STEPS, CHECKPOINT_STEP, SNAPSHOT_EVERY)
    ]
    # A period begins with a snapshot, which has ended before its last two steps.
    step_s = median(one for period in periods for one in period[-2:])
    yield _judge_step(step_s, baseline)
    yield _judge_snapshot(job, [sum(period) - SNAPSHOT_EVERY * step_s for period in periods])
    yield _judge_checkpoint(job, step_s)


def _measure_steps(job: DoctorJobResult) -> list[float]:
    """Return the seconds of rank 0's steps, each with its ``run.step``. The index is the step."""
    return [0.0, *(end - begin for begin, end in pairwise(job.ranks[0]["began_at"]))]


def _judge_step(step_s: float, baseline: DoctorJobResult) -> AcceptanceCheck:
    if baseline.problem:
        return baseline.failed_check("step", baseline.problem)
    baseline_s = median(_measure_steps(baseline)[WARM_UP_STEPS:])
    detail = (
        f"{format_duration(baseline_s)} bare, {_compare(step_s, baseline_s)} without a snapshot"
    )
    return AcceptanceCheck("step", "pass", detail, figures={"bare_s": baseline_s, "step_s": step_s})


def _judge_snapshot(job: DoctorJobResult, costs_s: list[float]) -> AcceptanceCheck:
    if job.warnings:
        return job.failed_check("snapshot", job.warnings[0])
    return AcceptanceCheck(
        "snapshot",
        "pass",
        f"adds {median(costs_s) * 1000:.0f} ms to the steps "
        f"({min(costs_s) * 1000:.0f} to {max(costs_s) * 1000:.0f} in {len(costs_s)} snapshots)",
        figures={"cost_s": median(costs_s)},
    )


def _judge_checkpoint(job: DoctorJobResult, step_s: float) -> AcceptanceCheck:
    began_at = job.ranks[0]["began_at"]
    checkpoint = min(job.checkpoints, key=lambda one: one["step"], default=None)
    # The final checkpoint does not count, because no step runs beside it.
    if checkpoint is None or checkpoint["step"] >= len(began_at):
        return job.failed_check("checkpoint", "none was written during training")
    committed_at = datetime.fromisoformat(checkpoint["committed_at"]).timestamp()
    last_step = sum(at < committed_at for at in began_at)
    beside_s = _measure_steps(job)[checkpoint["step"] : last_step + 1]
    return AcceptanceCheck(
        "checkpoint",
        "pass",
        f"{format_decimal_bytes(checkpoint['bytes'])} written in "
        f"{format_duration(checkpoint['write_seconds'])}; {len(beside_s)} steps meanwhile took "
        f"{_compare(fmean(beside_s), step_s)} each, with their snapshots",
        figures={"write_s": checkpoint["write_seconds"], "step_s": fmean(beside_s)},
    )


def _compare(seconds: float, reference_s: float) -> str:
    return f"{format_duration(seconds)} ({100 * (seconds / reference_s - 1):+.1f} %)"
