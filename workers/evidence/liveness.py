"""Tracks when a rank last showed progress, and whether the kernel has killed it for its memory.

Ages use this machine's monotonic clock, so a changed wall clock cannot make a rank look dead.
Scripts that use KeepStep report steps and phases. Between those, their batches and the output of
their training thread show progress. For other scripts, log output and CPU time can count instead,
if the job asks for it.

We read the kill counter of the rank's cgroup while it runs, and compare it after it ends, so
earlier kills never count. Only if no cgroup is visible, the machine's counter serves. That one
includes the kills in other jobs, so it is weak evidence, and the message says so.
"""

import contextlib
import math
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from keepstep.system import resource_limits
from keepstep.system.process_tree import list_descendants, read_process_stat
from keepstep.system.resource_limits import memory_folder, read_counter
from workers.evidence.activity import BUSY_SHARE, waits_for_process

SAME_WRITE_S = 1.0  # the counter and the log may show one write in different samples
# Writing this much between two samples is progress even without log output, as in saving a model.
LARGE_BYTES = 1 << 20
SAMPLE_INTERVAL_S = 0.2  # each sample reads several files in /proc
WATCH_OUTPUT_S = 0.5  # output matters only after this long without a step
CPU_INTERVAL_S = 1.0  # between two readings of the CPU time


class _OutputSample(NamedTuple):
    """How much a rank had written at one moment."""

    thread: int
    thread_bytes: int
    process_bytes: int
    log_state: object  # changes whenever the rank's log grows


@dataclass
class OutputWatch:
    """Tells output of the thread that trains from that of background threads.

    Those keep printing while it hangs. The log does not say who wrote a line, but the kernel
    counts the bytes that each thread writes: ``wchar`` in proc_pid_io(5). Times are monotonic
    seconds."""

    _last_sample: _OutputSample | None = None
    _wrote_at: float = -math.inf  # when the thread last wrote anything
    _printed_at: float = -math.inf  # when the log last grew

    def progress_at(self, thread: int, printed: object, now: float) -> float:
        """Take a sample, and return when ``thread`` last showed progress, or -inf.

        Progress is a large write, as in saving a model, or any write while the log grew.
        ``printed`` changes whenever the rank's log grows.
        """
        try:
            thread_bytes = _read_written_bytes(f"/proc/{thread}/task/{thread}/io")
            process_bytes = _read_written_bytes(f"/proc/{thread}/io")
        except OSError, ValueError:  # the thread has ended, or this kernel does not count
            return -math.inf
        last = self._last_sample
        self._last_sample = _OutputSample(thread, thread_bytes, process_bytes, printed)
        if last is None or last.thread != thread:
            return -math.inf
        has_log_grown = printed != last.log_state
        if has_log_grown:
            self._printed_at = now
        if thread_bytes - last.thread_bytes >= LARGE_BYTES:
            return now
        # If the log grew although this process wrote nothing, a child has printed. That counts as
        # the thread's own output if the thread waits for a child.
        child_printed = (
            has_log_grown and process_bytes == last.process_bytes and waits_for_process(thread)
        )
        if thread_bytes != last.thread_bytes or child_printed:
            self._wrote_at = now
        # A write counts only if the log grew at about the same time, which suggests that it went
        # there.
        is_same_write = abs(self._wrote_at - self._printed_at) <= SAME_WRITE_S
        return min(self._wrote_at, self._printed_at) if is_same_write else -math.inf

    def pause(self) -> None:
        """Forget the last sample, because none are taken for a while."""
        self._last_sample = None


def _read_written_bytes(path: str) -> int:
    with open(path) as file:
        return sum(int(line.split()[1]) for line in file if line.startswith("wchar:"))


@dataclass
class LivenessTracker:
    """Tracks when a rank last showed progress or activity. Times are monotonic seconds.

    ``last_report`` is the last step and phase that the rank reported, and ``log_state`` the state
    of its log. Their values do not matter, only when they change.
    """

    last_report: object = None
    reported_at: float = field(default_factory=time.monotonic)
    thread: int = 0  # the one that trains, if the rank has named it
    batches: int = 0
    progress_at: float = field(default_factory=time.monotonic)  # of its last batch or output
    _output: OutputWatch = field(default_factory=OutputWatch)
    log_state: object = None
    busy_at: float = field(default_factory=time.monotonic)  # of its last output or use of the CPU
    _cpu_s: float = 0.0
    _cpu_sampled_at: float = field(default_factory=time.monotonic)
    _sampled_at: float = 0.0
    memory: MemoryWatch | None = None

    def note_report(self, reported: object) -> None:
        """Note the step and phase that the rank reports. Any change is progress."""
        if reported != self.last_report:
            self.last_report = reported
            self.reported_at = time.monotonic()

    def note_batches(self, batches: int, thread: int) -> None:
        """Note how many batches the rank has taken, and which of its threads trains."""
        self.thread = thread
        if batches != self.batches:
            self.batches = batches
            self.progress_at = time.monotonic()

    def sample(self, pid: int, printed: object, activity: bool) -> None:
        """Sample the process's signs of progress and its out-of-memory counters.

        Call this often while the process runs. ``printed`` changes whenever its log grows. With
        ``activity``, any output and any use of CPU time are tracked too, for ``quiet_s``.
        """
        now = time.monotonic()
        if now - self._sampled_at < SAMPLE_INTERVAL_S:
            return
        self._sampled_at = now
        self.memory = watch_memory(pid, self.memory)
        if self.silent_s < WATCH_OUTPUT_S:  # recent steps show the progress already
            self._output.pause()
        else:
            output_at = self._output.progress_at(self.thread or pid, printed, now)
            self.progress_at = max(self.progress_at, output_at)
        if activity:
            self._sample_activity(pid, printed, now)

    def _sample_activity(self, pid: int, printed: object, now: float) -> None:
        """Set ``busy_at`` to ``now`` if the log has grown, or the processes have used the CPU."""
        if printed != self.log_state:
            self.log_state = printed
            self.busy_at = now
        if now - self._cpu_sampled_at >= CPU_INTERVAL_S:
            cpu_s = cpu_seconds(pid)
            # The time of a child that ended is gone from the sum, so a lower value is a change too.
            if cpu_s < self._cpu_s or cpu_s - self._cpu_s > BUSY_SHARE * (
                now - self._cpu_sampled_at
            ):
                self.busy_at = now
            self._cpu_s = cpu_s
            self._cpu_sampled_at = now

    def oom_killed(self) -> str | None:
        """Return the evidence that the kernel has killed the rank for its memory, or None."""
        return find_oom_evidence(self.memory)

    @property
    def silent_s(self) -> float:
        """Seconds since the rank last reported a new step or phase."""
        return time.monotonic() - self.reported_at

    @property
    def idle_s(self) -> float:
        """Like ``silent_s``, but batches and output of the training thread count too."""
        return time.monotonic() - max(self.reported_at, self.progress_at)

    @property
    def quiet_s(self) -> float:
        """Seconds without any log output or use of CPU time."""
        return time.monotonic() - self.busy_at


def cpu_seconds(pid: int) -> float:
    """Return the CPU time, in seconds, that a process and its descendants have used."""
    total_s = 0.0
    for process_id in (pid, *list_descendants(pid)):
        with contextlib.suppress(OSError):
            total_s += read_process_stat(process_id).cpu_seconds
    return total_s


VMSTAT = Path("/proc/vmstat")
_PF_EXITING = 4  # include/linux/sched.h
_NO_LIMIT = 1 << 60  # cgroup v1 reports "no limit" as a very large number


@dataclass(frozen=True)
class MemoryWatch:
    """The kill counter, taken while the rank ran.

    ``folder``: its memory cgroup, None if it has no visible one.
    """

    folder: Path | None
    kills: int
    # /proc/PID/cgroup, from which ``folder`` follows.
    membership: bytes = field(default=b"", compare=False)


def watch_memory(pid: int, earlier: MemoryWatch | None) -> MemoryWatch | None:
    """Return the baseline of the kill counter for a running process.

    The baseline stays ``earlier`` while the process is in the same memory cgroup, and once it
    exits.
    """
    # This is a cheap check: if the list of its cgroups is unchanged, so is its memory cgroup.
    membership = _read_membership(pid)
    if earlier is not None and earlier.membership == membership:
        return earlier
    folder = memory_folder(pid)
    # An exiting process shows up in the root cgroup, so ``folder`` may be wrong.
    if is_exiting(pid):
        return earlier
    if earlier is not None and earlier.folder == folder:
        return replace(earlier, membership=membership)
    return MemoryWatch(folder, _count_kills(folder), membership)


def _read_membership(pid: int) -> bytes:
    """Return the list of the cgroups of a process, or no bytes if it is gone."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/cgroup", "rb", buffering=0) as file:
        return file.read()
    return b""


def is_exiting(pid: int) -> bool:
    """Return whether the process is gone or exiting.

    The kernel then shows it in the root cgroup instead of its own.
    """
    try:
        flags = read_process_stat(pid).flags
    except OSError:
        return True
    return bool(flags & _PF_EXITING)


def find_oom_evidence(before: MemoryWatch | None) -> str | None:
    """Return the evidence for an out-of-memory kill since ``before``, or None if there was none.

    The evidence is part of a sentence for the user.
    """
    if before is None or _count_kills(before.folder) <= before.kills:
        return None
    if before.folder is None:
        return "the kernel killed a process on this machine for lack of memory while the rank ran"
    limit = memory_limit(before.folder)
    limit_text = (
        "it has no memory limit"
        if limit is None
        else f"its memory limit is {limit / 2**20:.0f} MiB"
    )
    kill = f"the kernel killed a process in its cgroup {before.folder} for lack of memory"
    return f"{kill}; {limit_text}"


def memory_limit(folder: Path) -> int | None:
    """Return the lowest limit, in bytes, of a cgroup and its parents."""
    limits = []
    while folder not in (resource_limits.ROOT, resource_limits.ROOT.parent):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with contextlib.suppress(OSError, ValueError):
                limits.append(int((folder / name).read_text()))
        folder = folder.parent
    return min((limit for limit in limits if limit < _NO_LIMIT), default=None)


def _count_kills(folder: Path | None) -> int:
    """Return how many processes the kernel has killed in a cgroup, or else on the machine."""
    if folder is None:
        return read_counter(VMSTAT, "oom_kill")
    counter_files = ("memory.events", "memory.oom_control")  # of cgroup v2 and v1
    return max(read_counter(folder / name, "oom_kill") for name in counter_files)
