"""Tell whether a process is working, and what its threads wait for in the kernel.

A thread that waits for a lock of its own process, without a time limit, depends on another thread.
One that sleeps or waits for the network does not. This module only reads /proc. If something cannot
be read, we report it as unknown, never as idle.

Sources: proc(5) for ``syscall``, ``schedstat`` and ``io``; the kernel's system call tables for the
numbers.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from dataclasses import dataclass

from workers.contract.agent_messages import KernelWait

BUSY_SHARE = 0.02  # of one core; idle background threads of frameworks use less
BUSY_BYTES = 64 << 10  # through system calls; heartbeats need less
SLICE_NS = 500_000  # a thread with work runs at least this long each time it is scheduled
# Each gloo group has a thread that wakes 100 times a second, also when there is nothing to do.
POLLS_PER_S = 150

# Above this rate of disk and network traffic, the machine may be serving the file that a rank waits
# for.
MACHINE_KB_PER_S = 1024

# What each system call waits for: (numbers on x86_64, numbers on aarch64).
_CALLS = {
    # flock, fcntl, open, openat, openat2, close, stat, fstat, lstat, newfstatat, statx, statfs,
    # access, faccessat, getdents, getdents64 fsync, fdatasync, sync, syncfs, msync, ftruncate,
    # fallocate, rename, renameat2, unlink, unlinkat, mkdir, mkdirat
    KernelWait.FILE: (
        (
            73,
            72,
            2,
            257,
            437,
            3,
            4,
            5,
            6,
            262,
            332,
            137,
            21,
            269,
            78,
            217,
            74,
            75,
            162,
            306,
            26,
            77,
            285,
            82,
            316,
            87,
            263,
            83,
            258,
        ),
        (32, 25, 56, 437, 57, 80, 79, 291, 43, 48, 61, 82, 83, 81, 267, 227, 46, 47, 276, 35, 34),
    ),
    KernelWait.SIGNAL: ((34, 130), (133,)),  # pause, rt_sigsuspend
    KernelWait.PROCESS: ((61, 247), (260, 95)),  # wait4, waitid
}
_ARM = platform.machine() == "aarch64"
_KINDS = {number: kind for kind, numbers in _CALLS.items() for number in numbers[_ARM]}
# read, write, pread64, pwrite64, readv, writev, preadv, pwritev: what they wait for depends on the
# file
_TRANSFERS = ((0, 1, 17, 18, 19, 20, 295, 296), (63, 64, 67, 68, 65, 66, 69, 70))[_ARM]
FUTEX_PRIVATE = 128  # FUTEX_PRIVATE_FLAG of futex(2): the lock is not shared with other processes
_FUTEX = (202, 98)[_ARM]
_PPOLL = (271, 73)[_ARM]


@dataclass(frozen=True)
class ProcessCounters:
    """Counters of one process.

    ``threads``: thread id -> (nanoseconds running, nanoseconds queued for a processor, times
    scheduled).
    """

    at: float  # monotonic seconds
    threads: dict[int, tuple[int, int, int]]
    io_bytes: int  # read and written
    machine_traffic_kb: int  # disk and network traffic of the whole machine


def read_counters(pid: int, at: float) -> ProcessCounters | None:
    """Return the counters of a process; None if it is gone or they cannot be read."""
    try:
        threads = {
            int(tid): _thread_times(pid, int(tid)) for tid in os.listdir(f"/proc/{pid}/task")
        }
        with open(f"/proc/{pid}/io") as file:
            io_bytes = sum(
                int(line.split()[1]) for line in file if not line.startswith(("sysc", "cancelled"))
            )
        return ProcessCounters(at, threads, io_bytes, _machine_traffic_kb())
    except (OSError, ValueError):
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
    polls = POLLS_PER_S * seconds
    used = sum(
        _cpu_demand(before.threads.get(tid, (0, 0, 0)), now, 0 if tid == pid else polls)
        for tid, now in after.threads.items()
    )
    return used > BUSY_SHARE * 1e9 * seconds or after.io_bytes - before.io_bytes > BUSY_BYTES


def _cpu_demand(before: tuple[int, int, int], now: tuple[int, int, int], polls: float) -> int:
    """Return the nanoseconds that a thread ran or would have run.

    Time in the queue counts only for a thread with real work. Up to ``polls`` brief runs count as
    nothing. Their cost adds up on a slow machine, or with many threads, but they are not work.
    """
    on, queued, times = (b - a for a, b in zip(before, now, strict=True))
    if on > SLICE_NS * times:
        return on + queued
    return on if times > polls else 0


def classify_wait(
    pid: int, tid: int, before: ProcessCounters | None, after: ProcessCounters | None
) -> KernelWait:
    """Return what a thread has been waiting for ever since ``before``.

    A thread that ran in between, however briefly, is not stuck.
    """
    if before is None or after is None or tid not in before.threads:
        return KernelWait.UNKNOWN
    if before.threads[tid] != after.threads.get(tid):
        return KernelWait.SOMETHING
    kind = _kernel_wait(pid, tid)
    return (
        KernelWait.SOMETHING
        if kind is KernelWait.FILE and machine_was_busy(before, after)
        else kind
    )


def machine_was_busy(before: ProcessCounters | None, after: ProcessCounters | None) -> bool:
    """Return whether disks or network may have moved data between two readings."""
    return not (
        before and after
    ) or after.machine_traffic_kb - before.machine_traffic_kb > MACHINE_KB_PER_S * (
        after.at - before.at
    )


def waits_for_work(pid: int, tid: int) -> bool:
    """Return whether the thread waits for another thread.

    One that sleeps, does I/O or waits with a time limit, as timers do, does not.
    """
    return _kernel_wait(pid, tid) is KernelWait.LOCK


def waits_for_process(tid: int) -> bool:
    """Return whether the thread waits for another process, such as a command that it has
    started.
    """
    return _kernel_wait(tid, tid) is KernelWait.PROCESS


def waits_for_native_thread(pid: int, libraries: Sequence[str]) -> bool:
    """Return whether the main thread waits for another thread, even with a time limit, and one of
    ``libraries`` is loaded.
    """
    try:
        with (
            open(f"/proc/{pid}/syscall") as call,
            open(f"/proc/{pid}/maps", errors="replace") as maps,
        ):
            return call.read().startswith(f"{_FUTEX} ") and any(
                library in line for line in maps for library in libraries
            )
    except OSError:
        return False


def _kernel_wait(pid: int, tid: int) -> KernelWait:
    try:
        with open(f"/proc/{pid}/task/{tid}/syscall") as file:
            number, *arguments = file.read().split()
        if not number.isdigit():  # "running", or -1 outside of system calls
            return KernelWait.SOMETHING
        if int(number) == _FUTEX:
            return _futex(int(arguments[1], 16), has_limit=int(arguments[3], 16) != 0)
        # Libc's pause() on machines without that system call.
        if int(number) == _PPOLL and not any(int(a, 16) for a in arguments[1:3]):
            return KernelWait.SIGNAL
        if int(number) in _TRANSFERS:
            return _descriptor(pid, int(arguments[0], 16))
        return _KINDS.get(int(number), KernelWait.SOMETHING)
    except (OSError, ValueError, IndexError):
        return KernelWait.UNKNOWN


def _futex(operation: int, has_limit: bool) -> KernelWait:
    if has_limit:
        return KernelWait.SOMETHING
    # Shared between processes, like multiprocessing.Lock.
    return KernelWait.LOCK if operation & FUTEX_PRIVATE else KernelWait.PROCESS


def _descriptor(pid: int, number: int) -> KernelWait:
    """Judge by the name of the open file only, because its file system may be the one
    that hangs.
    """
    target = os.readlink(f"/proc/{pid}/fd/{number}")
    if target.startswith("pipe:"):
        return KernelWait.PROCESS
    return (
        KernelWait.SOMETHING
        if target.startswith(("socket:", "anon_inode:", "/dev/"))
        else KernelWait.FILE
    )


def _machine_traffic_kb() -> int:
    with open("/proc/vmstat") as file:
        disks = sum(
            int(line.split()[1]) for line in file if line.startswith(("pgpgin ", "pgpgout "))
        )
    with open("/proc/net/dev") as file:
        cards = [
            line.partition(":")[2].split()
            for line in file
            if ":" in line and not line.lstrip().startswith("lo:")
        ]
    return disks + sum(int(card[0]) + int(card[8]) for card in cards) // 1024


def _thread_times(pid: int, tid: int) -> tuple[int, int, int]:
    with open(f"/proc/{pid}/task/{tid}/schedstat") as file:
        on, queued, times = file.read().split()
    return int(on), int(queued), int(times)
