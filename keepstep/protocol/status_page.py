"""The status page: a small memory-mapped file on which a rank shows its step, phase and metrics
without a system call.

The rank is the only writer, except for the requests, which the agent writes. Each field is one
aligned 8-byte word, so readers never see half a value. Metrics carry a sequence number, and readers
drop them if it changed. The file outlives the rank, so the agent can still read the last step of a
killed one.
"""

from __future__ import annotations

import json
import math
import mmap
import os
import struct
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.protocol.report import MeasuredSaves, RankPhase, StepTimes
from keepstep.protocol.sanitizing import LATEST_TIME, MAX_INTEGER, MetricValue, parse_json, sanitize

MAGIC = 0x4B53424F41524431  # "KSBOARD1"
SIZE = 12288
RING_STEPS = 64  # number of recent steps kept with their times
MAX_STEP = MAX_INTEGER
KILLED = 137  # a shell's exit code for SIGKILL
unix_time = time.time  # a reference, in case the script replaces time.time

_METRICS_TYPE = tuple[dict[str, MetricValue], dict[str, int]]
_PHASES = tuple(RankPhase)
_WORD = struct.Struct("<Q")
_TIME = struct.Struct("<d")
_STEP = struct.Struct("<Qdd")  # step, time of its end, seconds in announced phases before it
_TIMES = struct.Struct("<QQ6d")  # step, then the fields of StepTimes with NaN for None
_TRAINING = struct.Struct("<QQB7x")  # the fields of TrainingProcess
_SAVE_COSTS = struct.Struct("<Qdd")  # the fields of MeasuredSaves
# The byte offsets of the fields.
_AT_MAGIC = 0
_AT_GENERATION = 8
_AT_PID = 16
_AT_PHASE = 24
_AT_PHASE_AT = 32
_AT_STEP = 40
_AT_LOADED_AT = 48
_AT_RESTORED = 56
_AT_RESTORED_AT = 64
_AT_STARTED_AT = 72
_AT_TRAINING_THREAD = 80
_AT_CHECKPOINT_REQUEST = 88
_AT_FIRST_STEP_AT = 96
_AT_FAILED_AT = 104
_AT_NONFINITE_SINCE = 112
_AT_LONGEST_PAUSE = 120
_AT_PAUSE_REQUEST = 128
_AT_ELASTIC = 136
_AT_PROGRESS = 152
_AT_RING = 160
# Also a ring, so that a kill while writing leaves the last step's entry intact.
_AT_TIMES = _AT_RING + RING_STEPS * _STEP.size
_AT_METRICS_SEQUENCE = _AT_TIMES + RING_STEPS * _TIMES.size  # odd while the rank writes
_AT_METRICS_LENGTH = _AT_METRICS_SEQUENCE + 8
_AT_METRICS_TEXT = _AT_METRICS_SEQUENCE + 16
_AT_UNASKED = SIZE - 16
_AT_LEFT_TRAINER = SIZE - 8
_AT_TERMINATED = SIZE - 24
_AT_FINITE_STEP = SIZE - 32
_AT_NAN_STEP = SIZE - 40
_AT_TRAINING = _AT_NAN_STEP - _TRAINING.size
_AT_SAVE_COSTS = _AT_TRAINING - _SAVE_COSTS.size
_METRICS_CAPACITY = _AT_SAVE_COSTS - _AT_METRICS_TEXT


class TrainingProcess(NamedTuple):
    """The process of a rank's last training. ``pid`` is 0 if there was none."""

    pid: int = 0
    parent_pid: int = 0
    exit_code: int = 0  # if it ended now


@dataclass(frozen=True)
class StatusView:
    """The contents at one moment.

    Times are in Unix seconds. ``step`` and ``restored`` are 0 if there is none.
    """

    generation: int
    pid: int
    phase: RankPhase
    phase_at: float
    step: int
    step_at: float | None
    steps: tuple[tuple[int, float], ...]  # recent steps, oldest first
    gaps: tuple[float, ...]  # seconds between them, without announced phases
    longest_pause: float  # longest time between two steps of this generation, in seconds
    started_at: float
    first_step_at: float | None
    restored: int
    restored_at: float | None
    failed_at: float | None
    reports_steps: bool  # the script called keepstep.start()
    metrics: dict[str, float]
    # Metric -> first step of this generation where it was NaN or infinite.
    nonfinite: dict[str, int]
    nonfinite_since: int  # see MetricPublisher.nonfinite_since
    elastic: bool = False  # the script allows another number of ranks
    times: StepTimes | None = None  # up to ``step``
    # The kernel's id of the thread that trains; 0 until the script calls keepstep.start().
    thread: int = 0
    progress: int = 0  # grows with each batch
    loaded_at: float | None = None  # when the script asked for its state
    problem: str | None = None  # why some metrics are left out
    has_left_trainer: bool = False  # see ``StatusPage.leave_trainer``
    is_unasked: bool = False  # see ``StatusPage.mark_unasked``
    is_terminated: bool = False  # see ``StatusPage.mark_terminated``
    finite_step: int = 0  # see ``StatusPage.mark_weights``
    nan_step: int = 0
    training: TrainingProcess = field(default_factory=TrainingProcess)
    save_costs: MeasuredSaves | None = None


def metrics_fit(values: dict[str, float], nonfinite: dict[str, int]) -> bool:
    """Whether ``StatusPage.metrics`` has capacity for these."""
    return len(_metrics_text(values, nonfinite)) <= _METRICS_CAPACITY


def _metrics_text(values: dict[str, float], nonfinite: dict[str, int]) -> bytes:
    # Names may contain lone surrogates.
    return json.dumps([values, nonfinite], ensure_ascii=False).encode("utf-8", "replace")


class StatusPage:
    """The memory-mapped file on which a rank shows its step, phase and metrics."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory

    @classmethod
    def create(cls, path: Path, generation: int, pid: int) -> StatusPage:
        """Create a status page.

        It replaces an older one by rename, which does not disturb readers of the old file.
        """
        draft = path.with_name(f"{path.name}.{pid}.new")
        with open(draft, "w+b") as file:
            # So that a full /dev/shm raises here instead of causing SIGBUS later.
            os.posix_fallocate(file.fileno(), 0, SIZE)
            status_page = cls(mmap.mmap(file.fileno(), SIZE))
        now = unix_time()
        status_page._put_word(_AT_GENERATION, generation)
        status_page._put_word(_AT_PID, pid)
        status_page._put_word(_AT_PHASE, _PHASES.index(RankPhase.START))
        status_page._put_time(_AT_PHASE_AT, now)
        status_page._put_time(_AT_STARTED_AT, now)
        status_page._put_word(_AT_MAGIC, MAGIC)
        os.replace(draft, path)
        return status_page

    @classmethod
    def open(cls, path: Path) -> StatusPage:
        """Map an existing status page.

        Raises FileNotFoundError, or ValueError if the file is something else.
        """
        with open(path, "r+b") as file:
            if os.fstat(file.fileno()).st_size != SIZE:
                raise ValueError(f"{path} is not a status page: wrong size")
            status_page = cls(mmap.mmap(file.fileno(), SIZE))
        if status_page._get_word(_AT_MAGIC) != MAGIC:
            raise ValueError(f"{path} is not a status page: wrong magic number")
        return status_page

    def close(self) -> None:
        self._memory.close()

    @property
    def is_truncated(self) -> bool:
        """Whether the file has shrunk.

        Any other use of the page may then end this process with SIGBUS.
        """
        return self._memory.size() < SIZE

    def attach(self) -> None:
        """Record that the script reports its steps, and that the calling thread trains."""
        self._put_word(_AT_TRAINING_THREAD, threading.get_native_id())
        self._put_word(_AT_LEFT_TRAINER, 0)

    def mark_unasked(self) -> None:
        """Record that a trainer's callback has started the run, without a call by the script."""
        self._put_word(_AT_UNASKED, 1)

    def mark_terminated(self) -> None:
        """Record that KeepStep or a trainer has caught SIGTERM.

        Exit code 0 then does not mean that training has finished.
        """
        self._put_word(_AT_TERMINATED, 1)

    def mark_weights(self, step: int, is_ruined: bool) -> None:
        """Record whether a sample of the weights after ``step`` was ruined by NaN.

        The page keeps the newest step with valid weights, and the first step of the newest series
        with NaN.
        """
        if not is_ruined:
            self._put_word(_AT_FINITE_STEP, step)
        # This is the first ruined sample of a series. Later ones change nothing.
        elif not self.nan_since:
            # An earlier sample of this very step may have been valid. It no longer counts.
            previous_step = max(0, step - 1)
            self._put_word(_AT_FINITE_STEP, min(self._get_word(_AT_FINITE_STEP), previous_step))
            self._put_word(_AT_NAN_STEP, step)

    @property
    def nan_since(self) -> int:
        """The step since which the weights are NaN; 0 if they are not."""
        step = self._get_word(_AT_NAN_STEP)
        return step if step > self._get_word(_AT_FINITE_STEP) else 0

    def leave_trainer(self) -> None:
        """Record that a trainer has returned to a script that makes no KeepStep calls itself.

        The script does other work than training until the next ``attach`` or ``detach``.
        """
        self._put_word(_AT_LEFT_TRAINER, 1)

    def detach(self) -> None:
        """Record that the script no longer reports its steps."""
        self._put_word(_AT_TRAINING_THREAD, 0)
        self._put_word(_AT_LEFT_TRAINER, 0)

    def progress(self) -> None:
        """Count a piece of work between two steps."""
        self._put_word(_AT_PROGRESS, self._get_word(_AT_PROGRESS) + 1)

    def phase(self, phase: RankPhase) -> None:
        """Record that the rank enters ``phase`` now, and when it asks for its first state."""
        self._put_time(_AT_PHASE_AT, unix_time())
        self._put_word(_AT_PHASE, _PHASES.index(phase))
        if phase is RankPhase.RESTORE and not self._get_word(_AT_RESTORED_AT):
            self._put_time(_AT_LOADED_AT, unix_time())

    def restored(self, step: int) -> None:
        """Record that the state of ``step`` was restored; 0 if training starts from scratch."""
        self._put_word(_AT_RESTORED, step)
        self._put_time(_AT_RESTORED_AT, unix_time())

    def allow_resize(self, elastic: bool) -> None:
        self._put_word(_AT_ELASTIC, elastic)

    def times(self, step: int, values: Sequence[float]) -> None:
        """Record the stopwatch's values. Readers see them after ``finish_step``."""
        _TIMES.pack_into(self._memory, _AT_TIMES + (step % RING_STEPS) * _TIMES.size, step, *values)

    def finish_step(self, step: int, at: float, phases_s: float = 0.0) -> None:
        """Record that ``step`` ended at Unix time ``at``.

        ``phases_s``: the seconds in announced phases, such as "eval", since the previous step.
        """
        # The page keeps the times of the last RING_STEPS steps in a ring, indexed by step.
        previous_step = self._get_word(_AT_STEP)
        _STEP.pack_into(
            self._memory, _AT_RING + (step % RING_STEPS) * _STEP.size, step, at, phases_s
        )
        if previous_step:
            previous_entry = _AT_RING + (previous_step % RING_STEPS) * _STEP.size
            _, previous_at, _ = _STEP.unpack_from(self._memory, previous_entry)
            pause = at - previous_at
            if pause > self._get_time(_AT_LONGEST_PAUSE):
                self._put_time(_AT_LONGEST_PAUSE, pause)
        if not self._get_time(_AT_FIRST_STEP_AT):
            self._put_time(_AT_FIRST_STEP_AT, at)
        # Write the step last, so that a reader who sees it also finds its entry in the ring.
        self._put_word(_AT_STEP, step)

    def save_costs(self, report: MeasuredSaves) -> None:
        _SAVE_COSTS.pack_into(self._memory, _AT_SAVE_COSTS, *vars(report).values())

    def failed(self) -> None:
        """Record that the script raised an exception and is exiting."""
        self._put_time(_AT_FAILED_AT, unix_time())

    def metrics(
        self, values: dict[str, float], nonfinite: dict[str, int] | None = None, since: int = 0
    ) -> None:
        """Publish the newest metrics. Raises ValueError if they do not fit.

        ``nonfinite`` maps each metric that has been NaN or infinite to the first step where it was.
        ``since`` is the first step of the current series of reports with such values. It is 0 until
        that series has lasted for several reports.
        """
        text = _metrics_text(values, nonfinite or {})
        self._put_word(_AT_NONFINITE_SINCE, since)
        if len(text) > _METRICS_CAPACITY:
            raise ValueError(
                f"metrics: {len(text)} bytes as JSON, but the limit is {_METRICS_CAPACITY}. "
                "Pass fewer values to run.step"
            )
        sequence = self._get_word(_AT_METRICS_SEQUENCE)
        self._put_word(_AT_METRICS_SEQUENCE, sequence + 1)  # odd while writing
        self._put_word(_AT_METRICS_LENGTH, len(text))
        self._memory[_AT_METRICS_TEXT : _AT_METRICS_TEXT + len(text)] = text
        self._put_word(_AT_METRICS_SEQUENCE, sequence + 2)

    @property
    def step(self) -> int:
        """The newest finished step, or 0."""
        return min(MAX_STEP, self._get_word(_AT_STEP))

    @property
    def training(self) -> TrainingProcess:
        return TrainingProcess(*_TRAINING.unpack_from(self._memory, _AT_TRAINING))

    @training.setter
    def training(self, process: TrainingProcess) -> None:
        pid, parent_pid, exit_code = process
        _TRAINING.pack_into(self._memory, _AT_TRAINING, pid, parent_pid, exit_code % 256)

    @property
    def checkpoint_request(self) -> int:
        """The step whose snapshot the agent wants pinned, or 0."""
        return self._get_word(_AT_CHECKPOINT_REQUEST)

    @checkpoint_request.setter
    def checkpoint_request(self, step: int) -> None:
        self._put_word(_AT_CHECKPOINT_REQUEST, step)

    @property
    def pause_request(self) -> int:
        """The step after which the rank should take a snapshot and wait, or 0."""
        return self._get_word(_AT_PAUSE_REQUEST)

    @pause_request.setter
    def pause_request(self, step: int) -> None:
        self._put_word(_AT_PAUSE_REQUEST, step)

    def read(self) -> StatusView:
        """Return the current contents. Raises ValueError if a value is impossible."""
        step = self._read_step(_AT_STEP)
        times = self._read_times(step)
        metrics, nonfinite, problem = self._read_metrics()
        recent = self._read_recent_steps(newest_step=step)
        steps = tuple((number, at) for number, at, _ in recent)
        # The seconds between consecutive steps, less the time in announced phases such as "eval".
        gaps = tuple(
            max(0.0, later_at - earlier_at - phases_s)
            for (_, earlier_at, _), (_, later_at, phases_s) in pairwise(recent)
        )
        return StatusView(
            generation=self._get_word(_AT_GENERATION),
            pid=self._get_word(_AT_PID),
            phase=self._read_phase(),
            phase_at=self._get_time(_AT_PHASE_AT),
            step=step,
            step_at=steps[-1][1] if steps else None,
            steps=steps,
            gaps=gaps,
            longest_pause=self._get_time(_AT_LONGEST_PAUSE),
            started_at=self._get_time(_AT_STARTED_AT),
            first_step_at=self._get_time(_AT_FIRST_STEP_AT) or None,
            restored=self._read_step(_AT_RESTORED),
            restored_at=self._get_time(_AT_RESTORED_AT) or None,
            failed_at=self._get_time(_AT_FAILED_AT) or None,
            reports_steps=bool(self._get_word(_AT_TRAINING_THREAD)),
            metrics=metrics,
            nonfinite=nonfinite,
            nonfinite_since=self._read_step(_AT_NONFINITE_SINCE),
            elastic=bool(self._get_word(_AT_ELASTIC)),
            times=times,
            thread=self._get_word(_AT_TRAINING_THREAD),
            progress=self._get_word(_AT_PROGRESS),
            loaded_at=self._get_time(_AT_LOADED_AT) or None,
            problem=problem,
            has_left_trainer=bool(self._get_word(_AT_LEFT_TRAINER)),
            is_unasked=bool(self._get_word(_AT_UNASKED)),
            is_terminated=bool(self._get_word(_AT_TERMINATED)),
            finite_step=self._read_step(_AT_FINITE_STEP),
            nan_step=self._read_step(_AT_NAN_STEP),
            training=self.training,
            save_costs=self._read_save_costs(),
        )

    def _read_save_costs(self) -> MeasuredSaves | None:
        every, checkpoint_s, share = _SAVE_COSTS.unpack_from(self._memory, _AT_SAVE_COSTS)
        is_valid = 0 < every <= MAX_STEP and 0 <= checkpoint_s < LATEST_TIME and 0 <= share <= 1
        return MeasuredSaves(every, checkpoint_s, share) if is_valid else None

    def _read_recent_steps(self, newest_step: int) -> list[tuple[int, float, float]]:
        """Return (step, Unix time, seconds in phases) for the valid entries, oldest first."""
        ring = [
            _STEP.unpack_from(self._memory, _AT_RING + i * _STEP.size) for i in range(RING_STEPS)
        ]
        return sorted(
            (step, at, phases_s)
            for step, at, phases_s in ring
            if 0 < step <= newest_step and 0 <= at < LATEST_TIME and abs(phases_s) < LATEST_TIME
        )

    def _read_phase(self) -> RankPhase:
        number = self._get_word(_AT_PHASE)
        if number >= len(_PHASES):
            raise ValueError(f"invalid phase number {number}")
        return _PHASES[number]

    def _read_step(self, offset: int) -> int:
        step = self._get_word(offset)
        if step > MAX_STEP:
            raise ValueError(f"invalid step {step}")
        return step

    def _read_times(self, step: int) -> StepTimes | None:
        """Return how the rank has spent its time up to ``step``, or None without valid values.

        The page has these running totals for each of the last RING_STEPS steps, in a ring indexed
        by step. NaN stands for a duration that KeepStep cannot measure.
        """
        entry_step, step_count, seconds, data_wait, communication, *other_parts = (
            _TIMES.unpack_from(self._memory, _AT_TIMES + (step % RING_STEPS) * _TIMES.size)
        )
        # The ring's entry may belong to another step. And the count leaves out the first step, so
        # it must be below the step's number.
        if entry_step != step or step_count >= step:
            return None
        data_wait = None if math.isnan(data_wait) else data_wait
        communication = None if math.isnan(communication) else communication
        durations: tuple[Any, ...] = (seconds, data_wait, communication, *other_parts)
        if not all(0 <= (value or 0) < LATEST_TIME for value in durations):
            return None
        return StepTimes(step_count, *durations)

    def _read_metrics(self) -> tuple[dict[str, float], dict[str, int], str | None]:
        """Return the fields ``metrics``, ``nonfinite`` and ``problem`` of ``StatusView``.

        They are empty if the rank writes them at this moment.
        """
        sequence = self._get_word(_AT_METRICS_SEQUENCE)
        length = self._get_word(_AT_METRICS_LENGTH)
        is_being_written = sequence % 2 == 1
        if is_being_written or not 0 < length <= _METRICS_CAPACITY:
            return {}, {}, None
        text = bytes(self._memory[_AT_METRICS_TEXT : _AT_METRICS_TEXT + length])
        # The rank has begun another write while we copied, so the text may be a mix of both.
        if self._get_word(_AT_METRICS_SEQUENCE) != sequence:
            return {}, {}, None
        try:
            (values, nonfinite), problems = sanitize(
                _METRICS_TYPE, parse_json(text, "a metric"), "a metric"
            )
        except ValueError as error:
            return {}, {}, str(error)
        return values, nonfinite, next(iter(problems), None)

    def _put_word(self, offset: int, value: int) -> None:
        _WORD.pack_into(self._memory, offset, value)

    def _get_word(self, offset: int) -> int:
        value: int = _WORD.unpack_from(self._memory, offset)[0]
        return value

    def _put_time(self, offset: int, value: float) -> None:
        _TIME.pack_into(self._memory, offset, value)

    def _get_time(self, offset: int) -> float:
        value: float = _TIME.unpack_from(self._memory, offset)[0]
        if not 0 <= value < LATEST_TIME:
            raise ValueError(f"invalid time {value}")
        return value
