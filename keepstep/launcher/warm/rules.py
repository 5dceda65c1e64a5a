"""Decide whether a job's launcher may be a fork of a warm launcher, and which warm launchers a node
keeps.

PURE.

A warm launcher is a process that keeps a framework imported, and perhaps the libraries of a "first"
job. Each job's launcher that is forked from it saves those imports.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from keepstep.accelerators.vendors import NO_GPUS
from keepstep.launcher.preload.cold_start import READ_AT_IMPORT
from keepstep.patches.patch import OPTIONAL_PATCHES_VARIABLE

THREADS = "OMP_NUM_THREADS"
# Prefixes of variables that the dynamic loader, the C library, Python or a native library may read
# while it loads.
READ_EARLY = (
    *("LD_", "MALLOC_", "GLIBC_", "LANG", "LC_", "TZ", "PYTHON", "OPENSSL_"),
    *("CUDA_", "XLA_", "TPU_", "GRPC_", "GLOG_", "KINETO_", "GOTO_"),
    *READ_AT_IMPORT,
)
# A fork applies the first two itself. A GPU runtime reads the others when it starts, which is never
# before a fork: see ``find_unusable_reason``.
MAY_DIFFER = (THREADS, "TMPDIR", *NO_GPUS)
# Libraries read these in native code, in a subprocess or by a scan of all variables, so we do not
# see it.
READ_BY_LIBRARIES = (
    "FSSPEC_",
    "ARROW_",
    "JE_",
    "MIMALLOC_",
    "RUST_",
    "RAYON_",
    "TRITON_",
    "PATH",
    "HOME",
    *NO_GPUS,
)
JOB_MARKS = ("KEEPSTEP_GROUP", "KEEPSTEP_AGENT_PID")  # a process with these ends with its job
# All warm launchers of a node may use this share of the machine's memory, or at least these bytes.
BUDGET_SHARE = 0.1
LEAST_BUDGET_BYTES = 4 * 2**30
STUCK_S = 600.0  # an import that takes longer is stuck
QUIET_CPU_PERCENT = 50
# These count the memory that is in use.
AMPLE_MEMORY_PERCENT = 75
SHORT_MEMORY_PERCENT = 90


def find_refusal_reason(
    job: Mapping[str, str], warm: Mapping[str, str], read: Collection[str] = ()
) -> str | None:
    """Return why a job cannot be forked from a warm launcher, or None if it can.

    This is for a warm launcher that has imported only a framework, and no job's libraries. The
    reason names variables, but does not show their values.

    ``job`` and ``warm`` are the environments of the job's launcher and of the warm one. ``read``
    has the variables that the warm launcher saw its imports read.
    """
    if job.get(OPTIONAL_PATCHES_VARIABLE) == "0":
        return (
            f"{OPTIONAL_PATCHES_VARIABLE} is 0, and warm launchers have applied these patches "
            "already"
        )
    different = sorted(
        name for name in {*job, *warm} if job.get(name) != warm.get(name) and name not in MAY_DIFFER
    )
    read_at_import = [name for name in different if name.startswith(READ_EARLY) or name in read]
    if read_at_import:
        return (
            f"{', '.join(read_at_import[:5])} must be set before the import; "
            "to start faster, move that from the job's `env` to the nodes"
        )
    # The fork passes this number to the C functions that size the thread pools.
    threads = job.get(THREADS, "")
    is_short_number = threads.isascii() and threads.isdecimal() and len(threads) < 5
    if not is_short_number or int(threads) == 0:
        return f"{THREADS} is not a single number from 1 to 9999"
    if job.get("PYTHONPATH") and not all(
        folder.startswith("/") for folder in job["PYTHONPATH"].split(":")
    ):
        return (
            "the node's PYTHONPATH has a relative or empty entry, which depends on the job's folder"
        )
    return None


def find_differing_variables(
    job: Mapping[str, str],
    first: Mapping[str, str],
    read: Collection[str],
    of_script: Collection[str],
) -> list[str]:
    """Return the variables that keep a job from using what was imported for the ``first`` job.

    ``job`` and ``first`` are their environments. ``read`` are the variables that we saw the imports
    read, but we do not see what native code or a subprocess reads. So only two kinds may differ:
    KeepStep's own variables, and those in ``of_script``, which the script names in its source or
    gets as arguments. GPUs and threads must be equal too, because libraries remember them.
    """
    # TMPDIR may differ, because a fork moves the remembered paths to its own job's folder.
    different = {name for name, _ in job.items() ^ first.items()} - {"TMPDIR"}
    may_differ = {name for name in different if name.startswith("KEEPSTEP_")}
    # A script's variable may have another value, but both jobs must set it.
    may_differ |= job.keys() & first.keys() & set(of_script)
    natively_read_prefixes = (*READ_EARLY, *READ_BY_LIBRARIES, OPTIONAL_PATCHES_VARIABLE)
    return sorted(
        name
        for name in different
        if name in read or name not in may_differ or name.startswith(natively_read_prefixes)
    )


def find_argument_variables(
    job: Mapping[str, str],
    first: Mapping[str, str],
    command: Sequence[str],
    first_command: Sequence[str],
) -> set[str]:
    """Return the variables whose change between two jobs also shows in an argument of the command.

    An example is LR in a sweep with ``--lr $LR``. ``job`` and ``first`` are their environments.
    """
    changed = [(old, new) for old, new in zip(first_command, command, strict=False) if old != new]
    return {
        name
        for name in job.keys() & first.keys()
        for old, new in changed
        if old.replace(first[name], job[name]) == new
    }


def import_environment(job: Mapping[str, str], tmp: str) -> dict[str, str]:
    """Return the variables with which a warm launcher imports for a job, which it must outlive."""
    return {name: value for name, value in job.items() if name not in JOB_MARKS} | {"TMPDIR": tmp}


def find_unusable_reason(framework: str, read: Collection[str]) -> str | None:
    """Return why no job can use a warm launcher whose imports have ``read`` these variables.

    Return None if jobs can. The launcher sees all GPUs of its node, so if an import has looked at
    the visible GPUs, it would remember the wrong ones for a job.
    """
    for name in NO_GPUS:  # the variables that choose the visible GPUs
        if name in read:
            return f"a plugin reads {name} while {framework} loads, and each job has other GPUs"
    return None


@dataclass(frozen=True)
class WarmLauncherState:
    """A running warm launcher.

    ``used_at``: Unix time of its start or its last fork. ``importing_s``: 0 once it is ready.
    """

    framework: str
    used_at: float
    resident_bytes: int
    importing_s: float = 0.0
    uid: int = 0


def choose_launchers_to_end(
    running: Sequence[WarmLauncherState],
    allowed: Collection[str],
    machine_bytes: int,
    memory_percent: float,
) -> list[WarmLauncherState]:
    """Return the warm launchers that must end.

    All end if the machine is short of memory. Otherwise a launcher ends if its framework is not in
    ``allowed``, if its import is stuck, or if it does not fit the memory budget. The Unix user that
    takes the most memory gives way first, so no project can push out the others.
    """
    if memory_percent >= SHORT_MEMORY_PERCENT:
        return list(running)
    bytes_left = max(LEAST_BUDGET_BYTES, BUDGET_SHARE * machine_bytes)
    to_end = []
    bytes_by_user = Counter[int]()
    for launcher in running:
        bytes_by_user[launcher.uid] += launcher.resident_bytes

    # A higher value stays first: the user with the least memory, then a launcher that is still
    # importing, then the one that was used last.
    def priority(launcher: WarmLauncherState) -> tuple[int, bool, float]:
        is_importing = launcher.importing_s > 0
        return -bytes_by_user[launcher.uid], is_importing, launcher.used_at

    for launcher in sorted(running, key=priority, reverse=True):
        if (
            launcher.framework not in allowed
            or launcher.importing_s > STUCK_S
            or launcher.resident_bytes > bytes_left
        ):
            to_end.append(launcher)
        else:
            bytes_left -= launcher.resident_bytes
    return to_end


def choose_framework_to_warm(
    wanted: Sequence[str],
    ready: Mapping[str, bool],
    has_jobs: bool,
    cpu_percent: float,
    memory_percent: float,
) -> str | None:
    """Return the framework to import before a job asks for it: one at a time, on an idle machine.

    ``ready`` says for the framework of each running warm launcher whether its import has finished.
    """
    if (
        has_jobs
        or cpu_percent >= QUIET_CPU_PERCENT
        or memory_percent >= AMPLE_MEMORY_PERCENT
        or not all(ready.values())
    ):
        return None
    return next((name for name in wanted if name not in ready), None)
