"""Decide whether a job's launcher may be a fork of a warm launcher, and which warm launchers a node keeps. PURE."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from keepstep.accelerators.vendors import NO_GPUS
from keepstep.launcher.cold_start import READ_AT_IMPORT
from keepstep.patches.patch import OPTIONAL_PATCHES_VARIABLE

THREADS = "OMP_NUM_THREADS"
# Prefixes of variables that the dynamic loader, the C library, Python or a native library may read while it loads.
READ_EARLY = (
    *("LD_", "MALLOC_", "GLIBC_", "LANG", "LC_", "TZ", "PYTHON", "OPENSSL_"),
    *("CUDA_", "XLA_", "TPU_", "GRPC_", "GLOG_", "KINETO_", "GOTO_"),
    *READ_AT_IMPORT,
)
# A fork applies the first two itself. A GPU runtime reads the others when it starts, which is never before a fork: see ``unusable``.
MAY_DIFFER = (THREADS, "TMPDIR", *NO_GPUS)
MOST_OF_RUNTIMES = 4  # on a node, besides those of its own Python
STUCK_S = 600.0  # for an import
QUIET_CPU_PERCENT = 50
ROOMY_MEMORY_PERCENT, SHORT_MEMORY_PERCENT = 75, 90  # in use


def refusal(job: Mapping[str, str], warm: Mapping[str, str], read: Collection[str] = ()) -> str | None:
    """Return why a job cannot use a warm launcher; None if it can. Never shows a value.

    ``job``, ``warm``: the environments of the two launchers. ``read``: variables that the warm launcher saw its imports read."""
    if job.get(OPTIONAL_PATCHES_VARIABLE) == "0":
        return f"{OPTIONAL_PATCHES_VARIABLE} is 0, and warm launchers have applied these patches already"
    different = sorted(name for name in {*job, *warm} if job.get(name) != warm.get(name) and name not in MAY_DIFFER)
    if early := [name for name in different if name.startswith(READ_EARLY) or name in read]:
        return f"{', '.join(early[:5])} must be set before the import; to start faster, move that from the job's `env` to the nodes"
    threads = job.get(THREADS, "")
    if not (threads.isascii() and threads.isdecimal() and len(threads) < 5 and int(threads) > 0):
        return f"{THREADS} is not a single number from 1 to 9999"
    if job.get("PYTHONPATH") and not all(folder.startswith("/") for folder in job["PYTHONPATH"].split(":")):
        return "the node's PYTHONPATH has a relative or empty entry, which depends on the job's folder"
    return None


def unusable(framework: str, read: Collection[str]) -> str | None:
    """Return why no job can use a warm launcher whose imports have ``read`` these variables; None if jobs can.

    It sees all GPUs of its node, so a number of GPUs that it remembers would be wrong for a job."""
    name = next((name for name in NO_GPUS if name in read), None)
    return name and f"a plugin reads {name} while {framework} loads, and each job has other GPUs"


def to_end(wanted: Collection[str], importing_s: Mapping[str, float], memory_percent: float) -> list[str]:
    """Return the frameworks whose warm launchers must end. ``importing_s``: by running launcher; 0 once it is ready."""
    short = memory_percent >= SHORT_MEMORY_PERCENT
    return [name for name, seconds in importing_s.items() if short or name not in wanted or seconds > STUCK_S]


def runtimes_to_end(used_at: Mapping[str, float], memory_percent: float) -> list[str]:
    """Return the warm launchers of jobs' runtimes that must end. ``used_at``: when a job last asked each one."""
    return sorted(used_at, key=used_at.__getitem__, reverse=True)[0 if memory_percent >= SHORT_MEMORY_PERCENT else MOST_OF_RUNTIMES :]


def to_start(wanted: Sequence[str], ready: Mapping[str, bool], has_jobs: bool, cpu_percent: float, memory_percent: float) -> str | None:
    """Return the framework to import before a job asks for it: one at a time, on an idle machine. ``ready``: by running launcher."""
    if has_jobs or cpu_percent >= QUIET_CPU_PERCENT or memory_percent >= ROOMY_MEMORY_PERCENT or not all(ready.values()):
        return None
    return next((name for name in wanted if name not in ready), None)
