"""Drills: inject real faults into ranks.

Each rank installs the signal handlers at its start; the agent then triggers the fault. A drill
never simulates a fault. It sends a signal, stops a process, blocks its main thread, or has the
kernel kill it for lack of memory. If the real fault is impossible on this machine, the answer says
what happened instead.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import signal
from pathlib import Path
from types import FrameType

from keepstep.system.process_tree import read_process_state
from keepstep.system.resource_limits import memory_folder

# Its handler is libc's _exit, so the signal number becomes the exit code.
EXIT_SIGNAL = signal.SIGRTMIN + 1
# Its handler is libc's pause, so the thread that receives it blocks forever.
HANG_SIGNAL = signal.SIGRTMIN + 2
EXHAUST_MEMORY_SIGNAL = signal.SIGRTMIN + 3
MEMORY_ERROR_SIGNAL = signal.SIGRTMIN + 4
REHEARSAL = "rehearsal"
SIGNALS = {
    "kill": signal.SIGKILL,
    REHEARSAL: signal.SIGKILL,
    "stop": signal.SIGSTOP,
    "exit": EXIT_SIGNAL,
    "hang": HANG_SIGNAL,
}
DRILL_CGROUP_BYTES = 64 << 20  # memory limit of the oom drill's cgroup
ALLOCATED_BYTES = 4 * DRILL_CGROUP_BYTES


def install_drill_handlers() -> None:
    """Install the signal handlers that cause the faults. Run it in a rank before the user's code.

    The handlers for an exit and a hang are libc's own ``_exit`` and ``pause``. Unlike Python
    handlers, they work even while the interpreter is stuck.
    """
    libc = ctypes.CDLL(None)
    libc.signal.argtypes = (ctypes.c_int, ctypes.c_void_p)
    libc.signal(EXIT_SIGNAL, ctypes.cast(libc._exit, ctypes.c_void_p))
    libc.signal(HANG_SIGNAL, ctypes.cast(libc.pause, ctypes.c_void_p))
    signal.signal(EXHAUST_MEMORY_SIGNAL, _exhaust_memory)
    signal.signal(MEMORY_ERROR_SIGNAL, _raise_memory_error)


def inject_fault(
    fault: str, pid: int, python: bool, hang_is_detected: bool
) -> tuple[str, Path | None]:
    """Inject a fault.

    Returns a sentence about what was done, and the cgroup that was created for it, if any.

    ``python``: the rank was forked from our interpreter. ``hang_is_detected``: KeepStep would
    notice its hang. Raises ValueError if the drill cannot work.
    """
    # These faults need a signal handler to run. The state "T" means that the process is stopped.
    if fault in ("exit", "hang", "oom") and read_process_state(pid) == "T":
        raise ValueError(
            f"process {pid} is stopped (SIGSTOP) and cannot react; "
            "run `keepstep drill JOB kill`, or wait until the rank restarts"
        )
    if fault in ("hang", "stop") and not hang_is_detected:
        raise ValueError(
            "KeepStep cannot detect a hang: the script reports no steps; "
            "set timeouts.silence_s or call keepstep.start()"
        )
    # Only a fork of our interpreter has the handlers for these two.
    if fault in ("hang", "oom") and not python:
        raise ValueError(
            f"the drill {fault} needs a command of the form [python, script.py, ...] or [python, "
            "-m, module, ...]"
        )
    if fault == "oom":
        return _drill_oom(pid)
    os.kill(pid, SIGNALS[fault])
    return f"sent signal {int(SIGNALS[fault])} to process {pid}", None


def _drill_oom(pid: int) -> tuple[str, Path | None]:
    """Make a rank run out of memory in a small cgroup, or else raise MemoryError in it.

    Return the same as ``inject_fault``.
    """
    try:
        folder = _move_to_small_cgroup(pid)
    except OSError as error:
        os.kill(pid, MEMORY_ERROR_SIGNAL)
        outcome = (
            f"cannot create a cgroup for process {pid} here ({error.strerror}); "
            "it raises MemoryError instead"
        )
        return outcome, None
    os.kill(pid, EXHAUST_MEMORY_SIGNAL)
    outcome = (
        f"process {pid} allocates memory in a cgroup of {DRILL_CGROUP_BYTES >> 20} MiB, "
        f"{folder}, until the kernel kills it"
    )
    return outcome, folder


def _move_to_small_cgroup(pid: int) -> Path:
    """Move the process to a new cgroup below its own.

    Raises OSError if this machine does not permit that.
    """
    current_cgroup = memory_folder(pid)
    if current_cgroup is None:
        raise FileNotFoundError(errno.ENOENT, "no memory cgroup is visible")
    folder = current_cgroup / f"keepstep-drill-{pid}"
    folder.mkdir()
    try:
        limit_file = folder / "memory.limit_in_bytes"  # cgroup v1
        if not limit_file.exists():
            limit_file = folder / "memory.max"
        limit_file.write_text(str(DRILL_CGROUP_BYTES))
        (folder / "cgroup.procs").write_text(str(pid))
    except OSError:
        with contextlib.suppress(OSError):
            folder.rmdir()
        raise
    return folder


def remove_cgroup(folder: Path | None) -> None:
    """Remove a drill's cgroup once its processes have ended; until then, do nothing."""
    if folder is not None:
        with contextlib.suppress(OSError):
            folder.rmdir()


def _exhaust_memory(number: int, frame: FrameType | None) -> None:
    """Handle the signal of the drill "oom": allocate 1 MiB at a time until the kernel kills us.

    The rank is in a small cgroup by now, whose limit is well below ALLOCATED_BYTES.
    """
    allocations = []
    for _ in range(ALLOCATED_BYTES >> 20):
        allocations.append(bytearray(b"x" * (1 << 20)))
    raise MemoryError(
        f"drill oom: allocated {ALLOCATED_BYTES >> 20} MiB, but the kernel did not kill the process"
    )


def _raise_memory_error(number: int, frame: FrameType | None) -> None:
    raise MemoryError("drill oom")
