"""Tell whether a process is working, and what its threads wait for in the kernel.

A thread that waits for a lock of its own process, without a time limit, depends on another thread.
One that sleeps or waits for the network does not. This module only reads /proc. If something cannot
be read, we report it as unknown, never as idle.

Sources: proc(5) for ``syscall``, ``schedstat`` and ``io``; the kernel's system call tables for the
numbers.
"""

import os
import platform
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from workers.contract.agent_messages import KernelWait

BUSY_SHARE = 0.02  # of one core; idle background threads of frameworks use less
BUSY_BYTES = 64 << 10  # through system calls; heartbeats need less
SLICE_NS = 500_000  # a thread with work runs at least this long each time it is scheduled
# Each gloo group has a thread that wakes 100 times a second, also when there is nothing to do.
POLLS_PER_S = 150

# Above this rate of disk and network traffic, the machine may be serving the file that a rank waits
# for.
MACHINE_KB_PER_S = 1024

_IS_ARM = platform.machine() == "aarch64"
# The numbers of system calls, as (on x86_64, on aarch64). None: that architecture lacks the call.
_CallNumbers = dict[str, tuple[int, int | None]]
_FILE_CALLS: _CallNumbers = {
    "flock": (73, 32),
    "fcntl": (72, 25),
    "open": (2, None),
    "openat": (257, 56),
    "openat2": (437, 437),
    "close": (3, 57),
    "stat": (4, None),
    "fstat": (5, 80),
    "lstat": (6, None),
    "newfstatat": (262, 79),
    "statx": (332, 291),
    "statfs": (137, 43),
    "access": (21, None),
    "faccessat": (269, 48),
    "getdents": (78, None),
    "getdents64": (217, 61),
    "fsync": (74, 82),
    "fdatasync": (75, 83),
    "sync": (162, 81),
    "syncfs": (306, 267),
    "msync": (26, 227),
    "ftruncate": (77, 46),
    "fallocate": (285, 47),
    "rename": (82, None),
    "renameat2": (316, 276),
    "unlink": (87, None),
    "unlinkat": (263, 35),
    "mkdir": (83, None),
    "mkdirat": (258, 34),
}
_SIGNAL_CALLS: _CallNumbers = {"pause": (34, None), "rt_sigsuspend": (130, 133)}
_PROCESS_CALLS: _CallNumbers = {"wait4": (61, 260), "waitid": (247, 95)}
# What these wait for depends on the file.
_TRANSFER_CALLS: _CallNumbers = {
    "read": (0, 63),
    "write": (1, 64),
    "pread64": (17, 67),
    "pwrite64": (18, 68),
    "readv": (19, 65),
    "writev": (20, 66),
    "preadv": (295, 69),
    "pwritev": (296, 70),
}


def _select_numbers(calls: _CallNumbers) -> list[int]:
    """Return the numbers that these system calls have on this machine."""
    numbers = (on_arm if _IS_ARM else on_x86 for on_x86, on_arm in calls.values())
    return [number for number in numbers if number is not None]


_WAIT_BY_CALL = {
    **dict.fromkeys(_select_numbers(_FILE_CALLS), KernelWait.FILE),
    **dict.fromkeys(_select_numbers(_SIGNAL_CALLS), KernelWait.SIGNAL),
    **dict.fromkeys(_select_numbers(_PROCESS_CALLS), KernelWait.PROCESS),
}
_TRANSFERS = _select_numbers(_TRANSFER_CALLS)
_FUTEX = 98 if _IS_ARM else 202
_PPOLL = 73 if _IS_ARM else 271
FUTEX_PRIVATE = 128  # FUTEX_PRIVATE_FLAG of futex(2): the lock is not shared with other processes


class ThreadTimes(NamedTuple):
    """The scheduler's counters of a thread, from its ``schedstat``."""

    running_ns: int
    queued_ns: int  # waiting for a processor
    times_scheduled: int


@dataclass(frozen=True)
class ProcessCounters:
    """One reading of the counters of a process. ``threads`` is by thread id."""

    at: float  # monotonic seconds
    threads: dict[int, ThreadTimes]
    io_bytes: int  # read and written
    machine_traffic_kb: int  # disk and network traffic of the whole machine


def read_counters(pid: int, at: float) -> ProcessCounters | None:
    """Return the counters of a process; None if it is gone or they cannot be read."""
    try:
        threads = {
            int(tid): _read_thread_times(pid, int(tid)) for tid in os.listdir(f"/proc/{pid}/task")
        }
        with open(f"/proc/{pid}/io") as file:
            # Sum all lines but those that count system calls and canceled writes.
            io_bytes = sum(
                int(line.split()[1]) for line in file if not line.startswith(("sysc", "cancelled"))
            )
        return ProcessCounters(at, threads, io_bytes, _read_machine_traffic_kb())
    except OSError, ValueError:
        return None


def was_busy(
    pid: int, before: ProcessCounters | None, after: ProcessCounters | None
) -> bool | None:
    """Return whether the process ran, waited for a processor, or moved data between two readings.

    None if unknown.
    """
    if before is None or after is None:
        return None
    seconds = after.at - before.at
    demand_ns = 0
    for tid, times in after.threads.items():
        times_before = before.threads.get(tid, ThreadTimes(0, 0, 0))
        # Background threads may poll while they are idle. The main thread gets no such allowance.
        idle_polls = 0 if tid == pid else POLLS_PER_S * seconds
        demand_ns += _measure_cpu_demand_ns(times_before, times, idle_polls)
    has_computed = demand_ns > BUSY_SHARE * 1e9 * seconds
    has_moved_data = after.io_bytes - before.io_bytes > BUSY_BYTES
    return has_computed or has_moved_data


def _measure_cpu_demand_ns(before: ThreadTimes, after: ThreadTimes, idle_polls: float) -> int:
    """Return the nanoseconds that a thread ran or would have run between two readings.

    Time spent waiting for a processor counts only for a thread with real work. A thread that only
    polls counts as 0 unless it woke up more than ``idle_polls`` times. Such wake-ups add up on a
    slow machine, or with many threads, but they are not work.
    """
    running_ns, queued_ns, runs = (new - old for old, new in zip(before, after, strict=True))
    # A thread with real work runs for long each time. One that only polls runs very briefly.
    has_real_work = running_ns > SLICE_NS * runs
    if has_real_work:
        return running_ns + queued_ns
    return running_ns if runs > idle_polls else 0


def classify_wait(
    pid: int, tid: int, before: ProcessCounters | None, after: ProcessCounters | None
) -> KernelWait:
    """Return what a thread has been waiting for ever since ``before``.

    SOMETHING means that the wait may end by itself. That is also the answer for a thread that ran
    in between, however briefly, because it is not stuck.
    """
    if before is None or after is None or tid not in before.threads:
        return KernelWait.UNKNOWN
    if before.threads[tid] != after.threads.get(tid):
        return KernelWait.SOMETHING
    kind = _read_kernel_wait(pid, tid)
    if kind is KernelWait.FILE and machine_was_busy(before, after):
        # The machine's disk or network traffic may be for that file, which is then only slow.
        return KernelWait.SOMETHING
    return kind


def machine_was_busy(before: ProcessCounters | None, after: ProcessCounters | None) -> bool:
    """Return whether disks or network may have moved data between two readings.

    If a reading is missing, they may have.
    """
    if before is None or after is None:
        return True
    traffic_kb = after.machine_traffic_kb - before.machine_traffic_kb
    return traffic_kb > MACHINE_KB_PER_S * (after.at - before.at)


def waits_for_work(pid: int, tid: int) -> bool:
    """Return whether the thread waits for another thread.

    One that sleeps, does I/O or waits with a time limit, as timers do, does not.
    """
    return _read_kernel_wait(pid, tid) is KernelWait.LOCK


def waits_for_process(tid: int) -> bool:
    """Return whether the thread waits for another process, such as a command it has started."""
    return _read_kernel_wait(tid, tid) is KernelWait.PROCESS


def waits_for_native_thread(pid: int, libraries: Sequence[str]) -> bool:
    """Return whether the main thread may be waiting for a thread of one of ``libraries``.

    That takes a futex wait, with or without a time limit, while such a library is loaded.
    """
    try:
        with (
            open(f"/proc/{pid}/syscall") as call,
            open(f"/proc/{pid}/maps", errors="replace") as maps,
        ):
            if not call.read().startswith(f"{_FUTEX} "):
                return False
            return any(library in line for line in maps for library in libraries)
    except OSError:
        return False


def _read_kernel_wait(pid: int, tid: int) -> KernelWait:
    """Return what a thread waits for right now, judged by its system call and the arguments."""
    try:
        with open(f"/proc/{pid}/task/{tid}/syscall") as file:
            first_word, *arguments = file.read().split()  # the arguments are hexadecimal
        if not first_word.isdigit():  # "running", or -1 outside of system calls
            return KernelWait.SOMETHING
        call = int(first_word)
        if call == _FUTEX:  # futex(address, operation, value, timeout, ...)
            operation = int(arguments[1], 16)
            timeout_address = int(arguments[3], 16)
            return _classify_futex_wait(operation, has_limit=timeout_address != 0)
        # ppoll(fds, count, timeout, ...) without files and timeout is libc's pause() on machines
        # that lack that system call.
        if call == _PPOLL and not any(int(argument, 16) for argument in arguments[1:3]):
            return KernelWait.SIGNAL
        if call in _TRANSFERS:
            return _classify_transfer_wait(pid, fd=int(arguments[0], 16))
        return _WAIT_BY_CALL.get(call, KernelWait.SOMETHING)
    except OSError, ValueError, IndexError:
        return KernelWait.UNKNOWN


def _classify_futex_wait(operation: int, has_limit: bool) -> KernelWait:
    if has_limit:  # the wait ends by itself
        return KernelWait.SOMETHING
    # A futex that is not private is shared between processes, like multiprocessing.Lock.
    return KernelWait.LOCK if operation & FUTEX_PRIVATE else KernelWait.PROCESS


def _classify_transfer_wait(pid: int, fd: int) -> KernelWait:
    """Return what a blocked read or write on the descriptor ``fd`` waits for.

    It looks only at the name of the open file, because its file system may be the one that hangs.
    """
    target = os.readlink(f"/proc/{pid}/fd/{fd}")
    if target.startswith("pipe:"):
        return KernelWait.PROCESS
    if target.startswith(("socket:", "anon_inode:", "/dev/")):
        return KernelWait.SOMETHING
    return KernelWait.FILE


def _read_machine_traffic_kb() -> int:
    """Return the KiB that this machine's disks and network cards have moved since its boot."""
    with open("/proc/vmstat") as file:
        disk_kb = sum(
            int(line.split()[1]) for line in file if line.startswith(("pgpgin ", "pgpgout "))
        )
    network_bytes = 0
    with open("/proc/net/dev") as file:
        for line in file:
            if ":" not in line or line.lstrip().startswith("lo:"):
                continue  # a heading, or the loopback device
            counters = line.partition(":")[2].split()
            received_bytes = int(counters[0])
            sent_bytes = int(counters[8])
            network_bytes += received_bytes + sent_bytes
    return disk_kb + network_bytes // 1024


def _read_thread_times(pid: int, tid: int) -> ThreadTimes:
    with open(f"/proc/{pid}/task/{tid}/schedstat") as file:
        running_ns, queued_ns, times_scheduled = file.read().split()
    return ThreadTimes(int(running_ns), int(queued_ns), int(times_scheduled))
