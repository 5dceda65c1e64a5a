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

from keepstep.system.process_stat import read_process_stat
from keepstep.system.process_tree import list_descendants
from workers.evidence.activity import waits_for_process
from workers.evidence.out_of_memory import MemoryWatch, find_oom_evidence, watch_memory

SAME_WRITE_S = 1.0  # the counter and the log may show one write in different samples
# Between two samples; this much counts without log output, as when a model is saved.
LARGE_BYTES = 1 << 20


SAMPLE_INTERVAL_S = 0.2  # each sample reads several files in /proc
WATCH_OUTPUT_S = 0.5  # output matters only after this long without a step
BUSY_SHARE = 0.02  # of one core; idle threads use less


@dataclass
class OutputWatch:
    """Tells output of the thread that trains from that of background threads.

    Those keep printing while it hangs. The log does not say who wrote a line, but the kernel
    counts the bytes that each thread writes: ``wchar`` in proc_pid_io(5). Times are monotonic
    seconds."""

    # Thread, bytes that it wrote, bytes that its process wrote, state of the log.
    _last: tuple[int, int, int, object] | None = None
    _wrote_at: float = -math.inf
    _printed_at: float = -math.inf

    def progress_at(self, thread: int, printed: object, now: float) -> float:
        """Return when ``thread`` last showed progress, or -inf.

        ``printed`` changes whenever the rank's log grows.
        """
        try:
            own, everyone = (
                _read_written_bytes(f"/proc/{thread}/task/{thread}/io"),
                _read_written_bytes(f"/proc/{thread}/io"),
            )
        except (OSError, ValueError):  # the thread has ended, or this kernel does not count
            return -math.inf
        last = self._last
        self._last = (thread, own, everyone, printed)
        if last is None or last[0] != thread:
            return -math.inf
        _, own_before, everyone_before, printed_before = last
        if printed != printed_before:
            self._printed_at = now
        if own - own_before >= LARGE_BYTES:
            return now
        child_printed = (
            printed != printed_before and everyone == everyone_before and waits_for_process(thread)
        )
        if own != own_before or child_printed:
            self._wrote_at = now
        return (
            min(self._wrote_at, self._printed_at)
            if abs(self._wrote_at - self._printed_at) <= SAME_WRITE_S
            else -math.inf
        )

    def pause(self) -> None:
        """Forget the last sample, because none are taken for a while."""
        self._last = None


def _read_written_bytes(path: str) -> int:
    with open(path) as file:
        return sum(int(line.split()[1]) for line in file if line.startswith("wchar:"))


@dataclass
class LivenessTracker:
    """Tracks when a rank last showed progress or activity.

    ``shown`` is the last progress that the rank reported, ``printed`` the size of its output.

    Only changes matter.
    """

    shown: object = None
    shown_at: float = field(default_factory=time.monotonic)
    thread: int = 0  # the one that trains, if the rank has named it
    batches: int = 0
    progress_at: float = field(default_factory=time.monotonic)
    _output: OutputWatch = field(default_factory=OutputWatch)
    printed: object = None
    busy_at: float = field(default_factory=time.monotonic)
    _cpu: float = 0.0
    _cpu_at: float = field(default_factory=time.monotonic)
    _sampled_at: float = 0.0
    memory: MemoryWatch | None = None

    def show(self, what: object) -> None:
        if what != self.shown:
            self.shown = what
            self.shown_at = time.monotonic()

    def count(self, batches: int, thread: int) -> None:
        self.thread = thread
        if batches != self.batches:
            self.batches = batches
            self.progress_at = time.monotonic()

    def sample(self, pid: int, printed: object, activity: bool) -> None:
        """Sample the process's signs of progress and its out-of-memory counters.

        Call this often while the process runs. ``activity``: also track output and CPU time.
        """
        now = time.monotonic()
        if now - self._sampled_at < SAMPLE_INTERVAL_S:
            return
        self._sampled_at = now
        self.memory = watch_memory(pid, self.memory)
        if self.silent_s < WATCH_OUTPUT_S:
            self._output.pause()
        else:
            self.progress_at = max(
                self.progress_at, self._output.progress_at(self.thread or pid, printed, now)
            )
        if not activity:
            return
        if printed != self.printed:
            self.printed = printed
            self.busy_at = now
        if now - self._cpu_at >= 1.0:
            used = cpu_seconds(pid)
            # The time of a child that ended is gone from the sum, so a lower value is a change too.
            if used < self._cpu or used - self._cpu > BUSY_SHARE * (now - self._cpu_at):
                self.busy_at = now
            self._cpu = used
            self._cpu_at = now

    def oom_killed(self) -> str | None:
        return find_oom_evidence(self.memory)

    @property
    def silent_s(self) -> float:
        return time.monotonic() - self.shown_at

    @property
    def idle_s(self) -> float:
        return time.monotonic() - max(self.shown_at, self.progress_at)

    @property
    def quiet_s(self) -> float:
        return time.monotonic() - self.busy_at


def cpu_seconds(pid: int) -> float:
    """Return the CPU time, in seconds, that a process and its descendants have used."""
    total = 0.0
    for one in (pid, *list_descendants(pid)):
        with contextlib.suppress(OSError):
            total += read_process_stat(one).cpu_seconds
    return total
