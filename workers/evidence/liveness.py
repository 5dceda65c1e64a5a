"""Track when a rank last showed progress.

Ages use this machine's monotonic clock, so a changed wall clock cannot make a rank look dead.
Scripts that use KeepStep report steps and phases. Between those, their batches and the output of
their training thread show progress. For other scripts, log output and CPU time can count instead,
if the job asks for it. The out-of-memory counters are kept here too, because they must also be read
while the rank runs.
"""

from __future__ import annotations

import contextlib
import math
import time
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.system.process_stat import read_process_stat
from keepstep.system.process_tree import list_descendants
from workers.evidence.activity import BUSY_SHARE, waits_for_process
from workers.evidence.out_of_memory import MemoryWatch, find_oom_evidence, watch_memory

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
        except (OSError, ValueError):  # the thread has ended, or this kernel does not count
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
