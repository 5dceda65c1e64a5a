"""Counts the optimizer steps of a script that never calls KeepStep, on a status page of their own.

One step of a script may be many updates: of several optimizers, or of one group after the other, as
in DeepSpeed. So only the kind of update that came first counts: the "lead". The count continues the
optimizer's own, so that a script that has loaded its own checkpoint reaches ``success.steps``.

A rank also logs the learning rate of each update under that count, which names the update that a
restart repeats. Equal rates prove little. But another rate shows that the schedule has begun again.
"""

from __future__ import annotations

import contextlib
import math
import os
import statistics
import struct
import sys
import time
import weakref
from collections import Counter, deque
from collections.abc import Iterator
from functools import cache
from numbers import Real
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from keepstep.common.protection_reports import require_protection
from keepstep.common.training_exit import watch_training
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.pytorch import STEP_COUNTING
from keepstep.protocol.node_files import NodeFiles, open_job_file
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.report import NEVER_RESTORES
from keepstep.protocol.status_page import StatusPage, unix_time
from keepstep.protocol.verification import StepVerdict, Verification, write_verdict

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle


KEPT_UPDATES = 1 << 18
TOLERANCE = 0.01
_ENTRY = struct.Struct("<QQd")


class LoggedUpdate(NamedTuple):
    """``number``: the optimizer's own count. ``step``: the job's. ``rate``: NaN if unknown."""

    number: int
    step: int
    rate: float


class LearningRateLog:
    """A rank's newest updates, also from before a restart on this node. Raises OSError."""

    def __init__(self, config: RankConfig) -> None:
        assert config.shm is not None
        self._config = config
        path = NodeFiles(config.shm).learning_rates(config.position.rank)
        self._file = open_job_file(path, os.O_RDWR | os.O_CREAT)

    def find(self, number: int) -> LoggedUpdate | None:
        data = os.pread(self._file, _ENTRY.size, number % KEPT_UPDATES * _ENTRY.size)
        update = LoggedUpdate(*_ENTRY.unpack(data.ljust(_ENTRY.size, b"\0")))
        return update if update.number == number else None

    def add(self, update: LoggedUpdate) -> None:
        with contextlib.suppress(OSError):  # with full shared memory, a restart compares nothing
            os.pwrite(self._file, _ENTRY.pack(*update), update.number % KEPT_UPDATES * _ENTRY.size)

    def check_resume(self, number: int, rate: float) -> None:
        """Publish the verdict on the first update of an optimizer that has loaded its state."""
        config = self._config
        first_run = self.find(number)
        is_comparable = first_run and not math.isnan(first_run.rate + rate)
        if not (first_run and is_comparable and config.shm and config.verifies) or config.restore:
            return
        verification = Verification.UNVERIFIED
        detail = f"Update {number} had the same learning rate as in its first run"
        # Many scripts resume their schedule one step off.
        neighbors = filter(None, map(self.find, (number - 1, number, number + 1)))
        if not any(math.isclose(rate, update.rate, rel_tol=TOLERANCE) for update in neighbors):
            verification = Verification.DIFFERS
            detail = (
                f"Update {number} had the learning rate {rate:.4g}, "
                f"but {first_run.rate:.4g} before the restart"
            )
        verdict = StepVerdict(config.position.generation, verification, number, detail)
        write_verdict(config.shm, config.position.rank, verdict)


def read_rate(group: dict[str, object]) -> float:
    """Return a parameter group's learning rate. NaN for a tensor, which may be on the GPU."""
    rate = group.get("lr")
    return float(rate) if isinstance(rate, Real) else math.nan


TAKEOVER_UPDATES = 3  # another update becomes the lead if it runs this often without the lead
# A step has included other work if it took over PAUSE_S, and over PAUSE_FACTOR times the usual.
PAUSE_S = 1.0
PAUSE_FACTOR = 3.0
_hooks: list[RemovableHandle] = []


def count_steps() -> None:
    """Install hooks that count the updates of all optimizers. They do nothing outside of a job."""
    if _hooks:
        return
    try:
        STEP_COUNTING.check(torch=torch)
    except PatchMismatch as error:
        STEP_COUNTING.report_failure(error)
        return
    # Apply the decorator only at the first update, because importing the compiler takes seconds.
    uncompiled = cache(torch.compiler.disable)

    def before(optimizer: Optimizer, args: Any, options: Any) -> None:
        if not torch.compiler.is_compiling():  # counting must not break the script's graph
            uncompiled(_counter.enter)(optimizer)

    def after(optimizer: Optimizer, args: Any, options: Any) -> None:
        if not torch.compiler.is_compiling():
            uncompiled(_counter.leave)(optimizer)

    _hooks.append(register_optimizer_step_pre_hook(before))
    _hooks.append(register_optimizer_step_post_hook(after))


def stop_counting() -> None:
    while _hooks:
        _hooks.pop().remove()


def end_training() -> None:
    """Note that a trainer has returned, so the next update belongs to another training."""
    _counter.has_checked = False


@contextlib.contextmanager
def pause_counting() -> Iterator[None]:
    """Ignore updates that the script will undo, such as those of a search for the learning rate."""
    was_off = _counter._is_off
    _counter._is_off = True
    try:
        yield
    finally:
        _counter._is_off = was_off


class _UpdateKey(NamedTuple):
    """Identifies a kind of update. One optimizer may update its groups one after the other."""

    optimizer: weakref.ref[Optimizer]
    first_parameter_id: int


class _StepCounter:
    """Turns optimizer updates into steps on the status page. Only those of the lead count."""

    def __init__(self) -> None:
        self.has_checked = False  # the protection of the training that is being counted
        self._is_off = False
        self._has_entered = False  # the newest call was ``enter``, not ``leave``
        self._publisher: _StepPublisher | None = None  # None until the first step
        self._lead: _UpdateKey | None = None
        self._uncounted: Counter[_UpdateKey] = Counter()  # the updates since the last step

    def enter(self, optimizer: Optimizer) -> None:
        """Note that an optimizer's update begins. Raises ProtectionTooLow.

        Before the first step, check that the job may train without ``run.restore``.
        """
        self._has_entered = True
        if self.has_checked or self._is_off or "KEEPSTEP_SHM" not in os.environ:
            return
        changes_weights = True
        with contextlib.suppress(Exception):  # ``leave`` reports an unusual optimizer
            changes_weights = not _has_zero_learning_rate(optimizer)
        if changes_weights:
            require_protection(NEVER_RESTORES)
            self.has_checked = True

    def leave(self, optimizer: Optimizer) -> None:
        """Count an update that has finished. After an error, stop counting."""
        # A wrapper's ``step`` calls that of its inner optimizer. Count only the inner one, which is
        # the first to leave.
        is_innermost = self._has_entered
        self._has_entered = False
        if self._is_off or not is_innermost:
            return
        try:
            self._count_update(optimizer)
        except Exception as error:  # an unusual optimizer must not end the script
            self._is_off = True
            print(
                "keepstep: The job will show no more steps, because counting them failed: "
                f"{error!r}",
                file=sys.stderr,
                flush=True,
            )

    def _count_update(self, optimizer: Optimizer) -> None:
        """Publish a step if this update is the first one, the lead's, or takes over as the lead."""
        # One optimizer may update its groups one after the other. So the first parameter that it
        # has now, together with the optimizer, identifies the kind of update.
        first_parameter = next(
            (parameter for group in optimizer.param_groups for parameter in group["params"]), None
        )
        update = _UpdateKey(weakref.ref(optimizer), id(first_parameter))
        publisher = self._publisher
        self._uncounted[update] += 1
        # No step has been published yet.
        if publisher is None or self._lead is None:
            if _has_zero_learning_rate(optimizer):
                # torch.distributed.checkpoint makes such an update before it loads, only to create
                # the optimizer's state.
                return
            self._publish_first_step(optimizer, self._uncounted[update])
        elif publisher.pid != os.getpid():  # this is a fork of the process that counts
            self._is_off = True
        elif update == self._lead:
            publisher.finish_step(publisher.status_page.step + 1, optimizer)
        elif self._lead.optimizer() is None or self._uncounted[update] >= TAKEOVER_UPDATES:
            # The lead is gone or idle, so this update takes over, and its uncounted runs become
            # steps.
            publisher.follow_count(_read_optimizer_step(optimizer))
            publisher.finish_step(publisher.status_page.step + self._uncounted[update], optimizer)
        else:
            return  # another update within the lead's step
        self._lead = update
        self._uncounted.clear()

    def _publish_first_step(self, optimizer: Optimizer, updates: int) -> None:
        """Claim the status page, and publish the first step and the step from which it resumed.

        ``updates`` is how often the optimizer has stepped in this process.
        """
        watch_training()
        # The replay of a CUDA graph runs no hook, so we would miss its steps.
        may_use_cuda_graph = any(group.get("capturable") for group in optimizer.param_groups)
        status_page = None if may_use_cuda_graph else _claim_status_page()
        if status_page is None:
            self._is_off = True
            return
        publisher = self._publisher = _StepPublisher(status_page)
        number = _read_optimizer_step(optimizer)
        publisher.follow_count(number)
        step = status_page.step + 1
        # If the job is a shell script, an earlier program in it may have counted steps on this
        # page. Then we cannot tell where this training began, and go on with the page's count.
        if number and not status_page.step:
            step = number
            first_run = publisher.rates.find(number)
            # An optimizer that has counted more updates than this process has loaded a checkpoint.
            if number > updates:
                status_page.restored(number - 1)
                publisher.rates.check_resume(number, read_rate(optimizer.param_groups[0]))
            # A script that builds an optimizer for each round may rightly resume with a new one.
            elif first_run is None or first_run.step == number:
                status_page.restored(0)
        publisher.finish_step(step, optimizer)


_counter = _StepCounter()


def _has_zero_learning_rate(optimizer: Optimizer) -> bool:
    return all(group.get("lr") == 0 for group in optimizer.param_groups)


def _read_optimizer_step(optimizer: Optimizer) -> int | None:
    """Return the optimizer's own count of its steps, if it has one. This may wait for the GPU."""
    # A fused optimizer under a GradScaler skips steps, and only the GPU knows which.
    if hasattr(optimizer, "found_inf"):
        return None
    # Some optimizers count in the group, and others for each parameter, which may have been frozen.
    holders = (*optimizer.param_groups, *optimizer.state.values())
    return max((int(holder["step"]) for holder in holders if "step" in holder), default=None)


def _claim_status_page() -> StatusPage | None:
    """Return the rank's page for counted steps.

    None outside of a job, in a trial without a kill, or while another process of the rank counts.
    """
    config = read_environment()
    if config.shm is None or (config.trial and not config.trial.pauses):
        return None
    import fcntl  # Windows lacks it

    files = NodeFiles(config.shm)
    rank = config.position.rank
    try:
        # Lock the rank's main page, so that only one of its processes counts. We never close this
        # descriptor, so the lock lasts until this process ends.
        fcntl.flock(os.open(files.status_page(rank), os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return None
    # Continue the page of an earlier program in the job's shell script, but not one from before a
    # restart. A generation is one start of all ranks.
    generation = config.position.generation
    with contextlib.suppress(FileNotFoundError):
        status_page = StatusPage.open(files.counted_steps(rank))
        if status_page.read().generation == generation:
            return status_page
    return StatusPage.create(files.counted_steps(rank), generation, os.getpid())


class _StepPublisher:
    """Publishes steps with their times, and logs their learning rates.

    The excess of an unusually long one counts as work between steps, such as an evaluation.
    """

    def __init__(self, status_page: StatusPage) -> None:
        self.status_page = status_page
        self.pid = os.getpid()
        self.rates = LearningRateLog(read_environment())
        self._next_number: int | None = None  # in the lead's own count, if it has one
        earlier = status_page.read().times
        # These totals continue those of an earlier program of this rank.
        self._timed_steps = earlier.steps if earlier else 0
        self._seconds = earlier.seconds if earlier else 0.0  # the duration of those steps
        self._between_steps_s = earlier.between_steps if earlier else 0.0
        self._recent_step_times_s: deque[float] = deque(maxlen=15)
        self._last_step_time: float | None = None

    def follow_count(self, number: int | None) -> None:
        """Take over a new lead's own count, at the update that it has just made."""
        self._next_number = number

    def finish_step(self, step: int, optimizer: Optimizer) -> None:
        """Add the time since the last step to the totals, and publish them with ``step``."""
        if self._next_number:
            rate = read_rate(optimizer.param_groups[0])
            self.rates.add(LoggedUpdate(self._next_number, step, rate))
            self._next_number += 1
        now = time.perf_counter()
        if self._last_step_time is not None:
            elapsed_s = now - self._last_step_time
            self._recent_step_times_s.append(elapsed_s)
            # A step that is long both in seconds and compared with the recent ones has included
            # other work. Book its excess as time between steps.
            if elapsed_s > PAUSE_S:
                usual_s = statistics.median_low(self._recent_step_times_s)
                if elapsed_s > PAUSE_FACTOR * usual_s:
                    self._between_steps_s += elapsed_s - usual_s
            # The step may advance by several at once, when another update takes over as the lead.
            self._timed_steps += step - self.status_page.step
            self._seconds += elapsed_s
        self._last_step_time = now
        # The page expects all fields of StepTimes, in their order. Only ``run.step`` measures the
        # waits for data and communication (NaN here), and checkpoints and compiling (0 here).
        totals = (
            self._timed_steps,
            self._seconds,
            math.nan,
            math.nan,
            0.0,
            self._between_steps_s,
            0.0,
        )
        self.status_page.times(step, totals)
        self.status_page.finish_step(step, unix_time())
