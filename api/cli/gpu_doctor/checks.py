"""Judges the machine and the jobs of `keepstep doctor --gpu`. PURE."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from keepstep.schemas import Incident

MIB = 1 << 20
GIB = 1 << 30
HANG_S = 60  # the jobs' limit for a hang without proof
MAX_LOST_STEPS = 1
EXCERPT_LINES = 40
# Each job, named after its fault -> the class and the cause of its incident.
EXPECTED = {
    "kill": ("infrastructure", "signal"),
    "hang": ("infrastructure", "hang"),
    "assert": ("user_error", "exception"),
}
REPORT = "send this report to KeepStep's maintainers"
NO_PROOF = (
    "let processes read each other's memory (in a container: --cap-add SYS_PTRACE). "
    f"If they already can, {REPORT}"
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

    def values(self, name: str) -> list[Any]:
        """Return the value of each rank, or nothing if a rank has not reported it."""
        return (
            [rank[name] for rank in self.ranks] if all(name in rank for rank in self.ranks) else []
        )

    def failure(self, name: str, detail: str, remedy: str = REPORT) -> AcceptanceCheck:
        incidents = [
            line
            for each in self.incidents[:2]
            for line in (each["message"], *each["excerpt"].splitlines()[-EXCERPT_LINES:])
        ]
        return AcceptanceCheck(
            name,
            "fail",
            detail,
            remedy,
            "\n".join([*incidents, *self.log.splitlines()[-EXCERPT_LINES:]]),
        )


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
        yield AcceptanceCheck(
            "GPUs", "fail", f"PyTorch finds no GPU{': ' * bool(error)}{error}", remedy
        )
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


def choose_state_bytes(gpus: Sequence[DetectedGpu], free_bytes: int) -> int:
    """Return the size of the training state.

    ``free_bytes``: in shared memory and on disk. Both hold several copies.
    """
    return max(
        8 * MIB, min(len(gpus) * GIB, 4 * GIB, free_bytes // 8, *(gpu.memory // 6 for gpu in gpus))
    )


def judge_training(job: DoctorJobResult, gpus: Sequence[str]) -> Iterator[AcceptanceCheck]:
    """Judge the undisturbed job."""
    weights = job.values("weights")
    used = job.values("gpu")
    stalls = job.values("stall_s")
    if job.problem or job.incidents or not weights:
        problem = job.problem or (
            "it needed a restart" if job.incidents else "a rank reported no weights"
        )
        yield job.failure(
            "training",
            problem,
            "read the log excerpt. For errors of NCCL, run this again with NCCL_DEBUG=INFO",
        )
    elif len(set(weights)) > 1 or not all(job.values("finite")):
        detail = "the weights differ between ranks, or are not finite"
        yield job.failure(
            "training", detail, "test the GPUs and their links, for example with `dcgmi diag -r 3`"
        )
    else:
        yield AcceptanceCheck(
            "training",
            "pass",
            f"DDP with dropout on {_format_count(len(gpus), 'GPU')} ends with weights {weights[0]}",
        )
    if not used:
        yield AcceptanceCheck("own GPU", "skipped", "not every rank has started")
    elif set(used) != set(gpus):
        yield job.failure(
            "own GPU",
            f"the ranks use {', '.join(gpu or 'the CPU' for gpu in used)} instead of GPU "
            f"{', '.join(gpus)}",
        )
    else:
        yield AcceptanceCheck(
            "own GPU",
            "pass",
            ", ".join(f"rank {rank} on GPU {gpu}" for rank, gpu in enumerate(used)),
        )
    if job.warnings:
        yield job.failure("snapshot", job.warnings[0], f"follow that warning, or {REPORT}")
    elif stalls:
        stall = max(stalls)
        size = job.ranks[0]["bytes"]
        detail = (
            f"stalls training for {stall * 1000:.0f} ms: {size / MIB:.0f} MiB at "
            f"{size / stall / 1e9:.2f} GB/s"
        )
        yield AcceptanceCheck(
            "snapshot",
            "pass",
            detail,
            figures={"stall_s": stall, "bytes": size, "gb_per_s": size / stall / 1e9},
        )
    else:
        yield AcceptanceCheck("snapshot", "skipped", "training did not finish")
    if len(gpus) == 1:
        yield AcceptanceCheck(
            "collectives",
            "skipped",
            "one GPU cannot show traffic between GPUs, a hang in a collective, "
            "or blame among ranks",
        )


def judge_fault(
    fault: str, job: DoctorJobResult, undisturbed: DoctorJobResult
) -> Iterator[AcceptanceCheck]:
    """Judge a job whose last rank got ``fault``."""
    yield _judge_verdict(fault, job)
    if fault != "assert":
        yield _judge_recovery(f"{fault}: recovery", job)
        yield _judge_weights(f"{fault}: weights", job, undisturbed)


def _judge_verdict(fault: str, job: DoctorJobResult) -> AcceptanceCheck:
    name = f"{fault}: verdict"
    (kind, cause) = EXPECTED[fault]
    victim = len(job.ranks) - 1
    if not job.incidents:
        return job.failure(name, f"no incident: {job.problem or 'the job succeeded'}")
    first = job.incidents[0]
    found = f"{first['class']}, {first['cause']}, rank {first['blamed_rank']}"
    if (first["class"], first["cause"], first["blamed_rank"]) != (kind, cause, victim):
        return job.failure(name, f"{found} instead of {kind}, {cause}, rank {victim}")
    if "halfway" not in job.ranks[victim] or first["drill"] != (
        None if fault == "assert" else fault
    ):
        return job.failure(name, f"{found}, but the test did not cause this failure")
    if fault == "assert":
        return AcceptanceCheck(name, "pass", f"{found}, after step {first['last_step']}")
    seconds = first["phases_ms"].get("detect", HANG_S * 1000) / 1000
    if fault == "hang" and seconds >= HANG_S:
        return job.failure(
            name, f"{found}, but only the time limit of {HANG_S} s ended the hang", NO_PROOF
        )
    return AcceptanceCheck(
        name,
        "pass",
        f"{found}, {'proved' if fault == 'hang' else 'noticed'} in {seconds:.2f} s",
        figures={"detect_s": seconds},
    )


def _judge_recovery(name: str, job: DoctorJobResult) -> AcceptanceCheck:
    if not job.incidents:
        return AcceptanceCheck(name, "skipped", "there was no incident")
    first = job.incidents[0]
    seconds = first["recovery_seconds"]
    lost = first["lost_steps"]
    if job.problem or seconds is None or lost is None or len(job.incidents) > 1:
        return job.failure(name, job.problem or "training did not continue after one restart")
    found = f"{_format_count(lost, 'step')} lost, state from {first['restored_from']}"
    if lost > MAX_LOST_STEPS or first["restored_from"] != "memory":
        return job.failure(
            name,
            f"{found}; expected at most {MAX_LOST_STEPS}, from memory",
            f"check the room in /dev/shm, or {REPORT}",
        )
    phases = ", ".join(f"{phase} {ms / 1000:.2f}" for phase, ms in first["phases_ms"].items())
    return AcceptanceCheck(
        name,
        "pass",
        f"{seconds:.2f} s ({phases}), {found}",
        figures={"recovery_s": seconds, "lost_steps": lost},
    )


def _judge_weights(
    name: str, job: DoctorJobResult, undisturbed: DoctorJobResult
) -> AcceptanceCheck:
    found = job.values("weights")
    expected = undisturbed.values("weights")
    if not (found and expected and job.incidents):
        return AcceptanceCheck(
            name, "skipped", "this needs a finished run with the fault, and one without"
        )
    if found == expected:
        return AcceptanceCheck(name, "pass", f"{found[0]}, equal to the undisturbed run")
    if job.values("halfway") != undisturbed.values("halfway"):
        remedy = (
            "these GPUs do not repeat their own results. Run this again with NCCL_ALGO=Ring. "
            "If that does not help, test the GPUs"
        )
        return job.failure(
            name, "they differed from the undisturbed run even before the fault", remedy
        )
    return job.failure(
        name,
        f"{', '.join(dict.fromkeys(found))} instead of {expected[0]}, "
        "although they were equal before the fault",
    )


def _format_count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"
