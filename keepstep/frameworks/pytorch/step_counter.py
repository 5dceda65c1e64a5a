"""Counts the optimizer steps of a script that never calls KeepStep, on a status page of their own.

One step of a script may be many updates: of several optimizers, or of one group after the other, as
in DeepSpeed. So only the kind of update that came first counts: the "lead". The count continues
from the step that the script has loaded, so that it reaches ``success.steps``. See ``own_resume``.
"""

from __future__ import annotations

import contextlib
import math
import os
import statistics
import sys
import time
import weakref
from collections import Counter, deque
from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from keepstep.common.protection_reports import require_protection
from keepstep.common.stopwatch import DATA_WAIT, StepStopwatch
from keepstep.common.training_exit import watch_training
from keepstep.frameworks.pytorch.loaders.timing import time_loaders
from keepstep.frameworks.pytorch.own_resume import UpdateWatch
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.pytorch import DATA_TIMING, STEP_COUNTING
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.report import NEVER_RESTORES
from keepstep.protocol.status_page import StatusPage, unix_time

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle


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


def _identify_update(optimizer: Optimizer) -> _UpdateKey:
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    return _UpdateKey(weakref.ref(optimizer), id(next(parameters, None)))


class _StepCounter:
    """Turns optimizer updates into steps on the status page. Only those of the lead count."""

    def __init__(self) -> None:
        self.has_checked = False  # the protection of the training that is being counted
        self._is_off = False
        self._has_entered = False  # the newest call was ``enter``, not ``leave``
        self._publisher: _StepPublisher | None = None  # None until the first step
        self._watch: UpdateWatch | None = None  # None until the first update in a job
        self._lead: _UpdateKey | None = None
        self._uncounted: Counter[_UpdateKey] = Counter()  # the updates since the last step

    def enter(self, optimizer: Optimizer) -> None:
        """Note that an optimizer's update begins. Raises ProtectionTooLow.

        Before the first step, check that the job may train without ``run.restore``.
        """
        self._has_entered = True
        if self._is_off or (self._watch is None and "KEEPSTEP_SHM" not in os.environ):
            return
        self._watch = self._watch or UpdateWatch(read_environment())
        needs_check = not self.has_checked
        with contextlib.suppress(Exception):  # ``leave`` reports an unusual optimizer
            if self._lead is None:
                self._watch.choose_again()  # the last choice may have been for a wrapper
            if self._lead in (None, _identify_update(optimizer)):
                self._watch.begin(optimizer)
            needs_check = needs_check and not _has_zero_learning_rate(optimizer)
        if needs_check:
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
        update = _identify_update(optimizer)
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
            publisher.watch.choose_again()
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
        if status_page is None or self._watch is None:
            self._is_off = True
            return
        publisher = self._publisher = _StepPublisher(status_page, self._watch)
        number = _read_optimizer_step(optimizer)
        publisher.follow_count(number)
        step = status_page.step + 1
        # If the job is a shell script, an earlier program in it may have counted steps on this
        # page. Then we cannot tell where this training began, and go on with the page's count.
        if not status_page.step:
            loaded_step = self._watch.check_resume(optimizer, number, updates)
            step = loaded_step + 1 if loaded_step else number or 1
            if loaded_step is not None:
                status_page.restored(loaded_step)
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
    """Publishes steps with their times, and lets ``watch`` log their updates.

    The excess of an unusually long one counts as work between steps, such as an evaluation.
    """

    def __init__(self, status_page: StatusPage, watch: UpdateWatch) -> None:
        self.status_page = status_page
        self.pid = os.getpid()
        self.watch = watch
        self._next_number: int | None = None  # in the lead's own count, if it has one
        earlier = status_page.read().times
        # These totals continue those of an earlier program of this rank.
        self._timed_steps = earlier.steps if earlier else 0
        self._seconds = earlier.seconds if earlier else 0.0  # the duration of those steps
        self._between_steps_s = earlier.between_steps if earlier else 0.0
        self._recent_step_times_s: deque[float] = deque(maxlen=15)
        self._last_step_time: float | None = None
        self._data_wait_s = (earlier.data_wait or 0.0) if earlier else 0.0
        self._stopwatch = StepStopwatch()  # only for the wait for data
        self._stopwatch.reset(earlier)
        DATA_TIMING.attempt(time_loaders, self._stopwatch, contextlib.ExitStack())

    def follow_count(self, number: int | None) -> None:
        """Take over a new lead's own count, at the update that it has just made."""
        self._next_number = number

    def finish_step(self, step: int, optimizer: Optimizer) -> None:
        """Add the time since the last step to the totals, and publish them with ``step``."""
        self.watch.finish(optimizer, step, self._next_number)
        if self._next_number:
            self._next_number += 1
        now = time.perf_counter()
        data_wait_s = self._stopwatch.finish_step()[DATA_WAIT]  # NaN until a loader has been read
        if self._last_step_time is not None:
            elapsed_s = now - self._last_step_time
            # Slow workers deliver in bursts, and those waits must not look like other work.
            waited_s = 0.0 if math.isnan(data_wait_s) else data_wait_s - self._data_wait_s
            self._data_wait_s += waited_s
            work_s = elapsed_s - waited_s
            self._recent_step_times_s.append(work_s)
            # A step that is long both in seconds and compared with the recent ones has included
            # other work. Book its excess as time between steps.
            if work_s > PAUSE_S:
                usual_s = statistics.median_low(self._recent_step_times_s)
                if work_s > PAUSE_FACTOR * usual_s:
                    self._between_steps_s += work_s - usual_s
            # The step may advance by several at once, when another update takes over as the lead.
            self._timed_steps += step - self.status_page.step
            self._seconds += elapsed_s
        self._last_step_time = now
        # The page expects all fields of StepTimes, in their order. Only ``run.step`` measures the
        # wait for communication (NaN here), and checkpoints and compiling (0 here).
        totals = (
            self._timed_steps,
            self._seconds,
            data_wait_s,
            math.nan,
            0.0,
            self._between_steps_s,
            0.0,
        )
        self.status_page.times(step, totals)
        self.status_page.finish_step(step, unix_time())
