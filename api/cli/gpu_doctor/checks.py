"""The lines of the report of `keepstep doctor --gpu`, and the checks before any job runs. PURE."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from api.cli.gpu_doctor.cases import Case
from keepstep.common.formatting import format_decimal_bytes
from keepstep.system.accelerators.vendors import NVIDIA

DEFAULT_BYTES_PER_GPU = 4 * 10**9
MIN_STATE_BYTES = 8 * 10**6
ASSUMED_GPU_BYTES = 64 * 10**6  # for accelerators that do not report their memory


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
class Inventory:
    """The environment ``venv`` in which ranks run, with its libraries and the GPUs that it sees.

    ``variable`` lists the visible GPUs. ``error`` says why there are none.
    """

    venv: str = ""
    versions: Mapping[str, str] = field(default_factory=dict)
    variable: str = NVIDIA.visible
    gpus: Sequence[DetectedGpu] = ()
    error: str = ""

    @property
    def idle_gpus(self) -> list[DetectedGpu]:
        return [gpu for gpu in self.gpus if not gpu.in_use]


def judge_machine(inventory: Inventory, taken: bool) -> Iterator[AcceptanceCheck]:
    """Yield the checks of whether this machine has GPUs that the test can use.

    The test goes on unless a check fails. ``taken``: a running cluster offers GPUs here.
    """
    gpus = inventory.gpus
    if not gpus:
        remedy = (
            "activate an environment with a CUDA or ROCm build of torch, or name it with --venv. "
            "Check that `nvidia-smi` or `amd-smi` lists GPUs, that the driver suits torch, "
            "and that no *_VISIBLE_DEVICES hides them"
        )
        yield AcceptanceCheck("GPUs", "fail", f"no GPU is usable. {inventory.error}", remedy)
    elif taken:
        remedy = "stop `keepstep join` or its service, or run `keepstep down`. Then try again"
        yield AcceptanceCheck(
            "GPUs",
            "fail",
            "a running Ray cluster may give this machine's GPUs to a job at any time",
            remedy,
        )
    elif idle := [gpu.id for gpu in inventory.idle_gpus]:
        yield AcceptanceCheck(
            "GPUs", "pass", f"{len(idle)} of {len(gpus)} are idle: GPU {', '.join(idle)}"
        )
        yield from (
            AcceptanceCheck(f"GPU {gpu.id}", "skipped", "another program uses it")
            for gpu in gpus
            if gpu.in_use
        )
        if len(idle) == 1:
            detail = "one GPU cannot show traffic between GPUs, or blame among ranks"
            yield AcceptanceCheck("collectives", "skipped", detail)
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
    smallest_bytes = min((gpu.memory for gpu in gpus), default=0)
    # A GPU also holds gradients and activations. Shared memory holds up to three snapshots, and the
    # disk two checkpoints.
    limits_bytes = {
        "GPU memory": (len(gpus) * smallest_bytes or ASSUMED_GPU_BYTES) // 6,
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


def skip_case(case: Case, inventory: Inventory) -> AcceptanceCheck | None:
    """Return a skipped check if the environment lacks a library that the case needs."""
    needed = [*case.libraries, *(case.gpu_libraries if inventory.gpus else ())]
    missing = ", ".join(name for name in needed if name not in inventory.versions)
    return AcceptanceCheck(case.name, "skipped", f"not installed: {missing}") if missing else None
