"""Counts the optimizer steps of a script that never calls KeepStep, on a status page of their own.

A status page is a small file in shared memory, from which the agent reads a rank's step. One step
of a script may be many updates: of several optimizers, or of one group after the other, as in
DeepSpeed. So only the kind of update that came first counts: the "lead".

We also publish two clues that show whether a restarted script has resumed from its own checkpoint.
One is the "restored" step, which the lead optimizer's own step count tells. The other is the "first
update": fingerprints of the weights before it, which are the same in a script that has started
over. We withdraw ("forget") a clue once it may be wrong.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import statistics
import sys
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import xxhash
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from keepstep.common.protection_reports import require_protection
from keepstep.common.training_exit import watch_training
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.pytorch import STEP_COUNTING
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.protection import NEVER_RESTORES, FirstUpdate
from keepstep.protocol.status_page import StatusPage, unix_time

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

SAMPLE_SIZE = 64  # values of each parameter


TAKEOVER_UPDATES = 3  # another update becomes the lead if it runs this often without the lead
# A step has included other work if it took over PAUSE_S, and over PAUSE_FACTOR times the usual.
PAUSE_S = 1.0
PAUSE_FACTOR = 3.0
_hooks: list[RemovableHandle] = []


def count_steps(before_update: Callable[[Optimizer], None] | None = None) -> None:
    """Install hooks that count the updates of all optimizers. They do nothing outside of a job.

    ``before_update`` runs before each update. It may call this function, but not ``stop_counting``.
    """
    _counter.before_update = before_update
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


def check_next_update() -> None:
    """Check once, before the next optimizer update, that the job may train without snapshots.

    Call it when a trainer has returned. A later update then belongs to another training, which so
    far has not called ``run.restore``. The check raises ProtectionTooLow if the job demands more
    protection against failures than such a training gets.
    """

    def check(optimizer: Optimizer) -> None:
        _counter.before_update = None
        require_protection(NEVER_RESTORES)

    _counter.before_update = check


def stop_counting() -> None:
    while _hooks:
        _hooks.pop().remove()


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
        self.before_update: Callable[[Optimizer], None] | None = None
        self._is_off = False
        self._has_entered = False  # the newest call was ``enter``, not ``leave``
        self._publisher: _StepPublisher | None = None  # None until the first step
        self._lead: _UpdateKey | None = None
        self._uncounted: Counter[_UpdateKey] = Counter()  # the updates since the last step
        # ``load_state_dict`` replaces an optimizer's ``state``, so its id reveals a load. These are
        # the ids at the lead's last checked update, and at the first step.
        self._checked_state_id = 0
        self._first_state_id = 0
        self._initial_weights: InitialWeights | None = None

    def enter(self, optimizer: Optimizer) -> None:
        """Note that an optimizer's update begins. Raises ProtectionTooLow.

        Before the first step, sample the weights, and check that the job may train without
        ``run.restore``. A ``before_update`` callback replaces that check, and runs before later
        steps too. Updates with a learning rate of 0 train nothing, so they get none of this.
        """
        # A wrapper's ``step`` calls that of its inner optimizer, so one update may enter twice.
        is_outermost = not self._has_entered
        self._has_entered = True
        # ``_publisher`` exists from the first step on.
        has_nothing_to_check = self._publisher and not self.before_update
        if has_nothing_to_check or self._is_off or "KEEPSTEP_SHM" not in os.environ:
            return
        changes_weights = True
        with contextlib.suppress(Exception):  # ``leave`` reports an unusual optimizer
            changes_weights = not _has_zero_learning_rate(optimizer)
            if changes_weights and not self._publisher and _first_update_file():
                self._initial_weights = InitialWeights(optimizer)
        if not changes_weights:
            return
        if not self.before_update:
            require_protection(NEVER_RESTORES)
        elif is_outermost:
            self.before_update(optimizer)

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
            # Withdraw both clues. Otherwise the report of a failure would treat the last counted
            # step as the script's last one.
            if self._publisher:
                self._publisher.status_page.forget_restored()
                _forget_first_update()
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
            self._check_for_loaded_state(optimizer, publisher.status_page)
            publisher.finish_step(publisher.status_page.step + 1)
        elif self._lead.optimizer() is None or self._uncounted[update] >= TAKEOVER_UPDATES:
            # The lead is gone or idle, so this update takes over, and its uncounted runs become
            # steps. We no longer know where this training has begun.
            publisher.status_page.forget_restored()
            _forget_first_update()
            publisher.finish_step(publisher.status_page.step + self._uncounted[update])
        else:
            return  # another update within the lead's step
        self._lead = update
        self._uncounted.clear()

    def _check_for_loaded_state(self, optimizer: Optimizer, status_page: StatusPage) -> None:
        """Withdraw the clues if the lead optimizer's own step count does not match ours.

        That happens if the script loads a checkpoint after its first step. Reading the count may
        wait for the GPU, so we do it only once for each ``state`` object.
        """
        state_id = id(optimizer.state)
        is_unchecked = state_id != self._checked_state_id
        if is_unchecked and _read_optimizer_step(optimizer) != status_page.step + 1:
            status_page.forget_restored()
            # The fingerprints stay valid unless the script has really loaded another state.
            if state_id != self._first_state_id:
                _forget_first_update()
        self._checked_state_id = state_id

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
        self._publisher = _StepPublisher(status_page)
        self._first_state_id = id(optimizer.state)

        # If the job is a shell script, an earlier program in it may have counted steps on this
        # page. Then our weights are not those with which the job began.
        has_earlier_steps = bool(status_page.step)
        if has_earlier_steps:
            _forget_first_update()
        elif self._initial_weights and (file := _first_update_file()):
            first_update = self._initial_weights.describe(optimizer)
            write_atomically(file, json.dumps(asdict(first_update)).encode())

        step = None if has_earlier_steps else _read_optimizer_step(optimizer)
        if step:
            # The optimizer has counted more updates than this process has made, so it has loaded a
            # checkpoint.
            has_resumed = step > updates
            status_page.restored(step - 1 if has_resumed else 0)
        else:
            # We cannot tell where this training began, so just go on with the page's count.
            status_page.forget_restored()
            step = status_page.step + 1
        self._publisher.finish_step(step)


_counter = _StepCounter()


def _has_zero_learning_rate(optimizer: Optimizer) -> bool:
    return all(group.get("lr") == 0 for group in optimizer.param_groups)


def _first_update_file() -> Path | None:
    """Return the file for the fingerprints of the initial weights. Only rank 0 of a job has one."""
    shm = os.environ.get("KEEPSTEP_SHM")
    return (
        NodeFiles(Path(shm)).first_update(0)
        if shm and os.environ.get("KEEPSTEP_RANK") == "0"
        else None
    )


def _forget_first_update() -> None:
    """Withdraw the fingerprints, because the training may no longer follow from these weights."""
    file = _first_update_file()
    if file:
        file.unlink(missing_ok=True)


def _read_optimizer_step(optimizer: Optimizer) -> int | None:
    """Return the optimizer's own count of its steps, if it has one. This may wait for the GPU."""
    # A fused optimizer under a GradScaler skips steps, and only the GPU knows which.
    if hasattr(optimizer, "found_inf"):
        return None
    for group in optimizer.param_groups:
        # Some optimizers count in the group, and others in each parameter's state.
        parameter_states = (optimizer.state.get(parameter, {}) for parameter in group["params"])
        for holder in (group, *parameter_states):
            if "step" in holder:
                return int(holder["step"])
    return None


def _claim_status_page() -> StatusPage | None:
    """Return the rank's page for counted steps.

    None outside of a job, in a study, or while another process of the rank counts.
    """
    shm = os.environ.get("KEEPSTEP_SHM")
    if not shm or "KEEPSTEP_TRIAL" in os.environ:
        return None
    import fcntl  # Windows lacks it

    files = NodeFiles(Path(shm))
    rank = int(os.environ["KEEPSTEP_RANK"])
    try:
        # Lock the rank's main page, so that only one of its processes counts. We never close this
        # descriptor, so the lock lasts until this process ends.
        fcntl.flock(os.open(files.status_page(rank), os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return None
    # Continue the page of an earlier program in the job's shell script, but not one from before a
    # restart. A generation is one start of all ranks.
    generation = int(os.environ["KEEPSTEP_GENERATION"])
    with contextlib.suppress(FileNotFoundError):
        status_page = StatusPage.open(files.counted_steps(rank))
        if status_page.read().generation == generation:
            return status_page
    return StatusPage.create(files.counted_steps(rank), generation, os.getpid())


class _StepPublisher:
    """Publishes steps with their times.

    The excess of an unusually long one counts as work between steps, such as an evaluation.
    """

    def __init__(self, status_page: StatusPage) -> None:
        self.status_page = status_page
        self.pid = os.getpid()
        earlier = status_page.read().times
        # These totals continue those of an earlier program of this rank.
        self._timed_steps = earlier.steps if earlier else 0
        self._seconds = earlier.seconds if earlier else 0.0  # the duration of those steps
        self._between_steps_s = earlier.between_steps if earlier else 0.0
        self._recent_step_times_s: deque[float] = deque(maxlen=15)
        self._last_step_time: float | None = None

    def finish_step(self, step: int) -> None:
        """Add the time since the last step to the totals, and publish them with ``step``."""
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


class InitialWeights:
    """Samples the weights before the first update.

    Create it before the update, and call ``describe`` after it. Both wait for the GPU.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._has_optimizer_state = any(optimizer.state.values())
        self._samples = _sample_weights(optimizer)

    def describe(self, optimizer: Optimizer) -> FirstUpdate:
        """Return the fingerprints of the initial weights, and whether the optimizer had state.

        Two starts that share a fingerprint began with the same weights. The first one covers all
        samples. But a script without a seed begins with other random weights each time. So a second
        one covers only the parameters that begin as a constant, such as those of norms.
        """
        constants = {
            index: sample
            for index, sample in self._samples.items()
            if len(sample) > 1 and len(set(sample)) == 1
        }
        updated = _sample_weights(optimizer)
        # Constants that training does not change would be the same in a resumed script too.
        constants_train = any(updated.get(index) != sample for index, sample in constants.items())
        evidence = (self._samples, constants) if constants_train else (self._samples,)
        fingerprints = tuple(
            xxhash.xxh64_hexdigest(repr(samples).encode()) for samples in evidence if samples
        )
        return FirstUpdate(fingerprints, self._has_optimizer_state)


def _sample_weights(optimizer: Optimizer) -> dict[int, list[float]]:
    """Return values of each trainable parameter by its index. Empty if they cannot be read."""
    try:
        # Reading a value would break the capture of a CUDA graph.
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
            return {}
        parameters = (
            parameter
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter.requires_grad
        )
        return {
            index: sample
            for index, sample in enumerate(map(_sample_parameter, parameters))
            if sample
        }
    except Exception:  # subclasses of Tensor may support none of this
        return {}


def _sample_parameter(parameter: torch.Tensor) -> list[float]:
    tensor = parameter.detach()
    values = (tensor.to_local() if hasattr(tensor, "to_local") else tensor).flatten()
    sample: list[float] = values[:: len(values) // SAMPLE_SIZE + 1].tolist()
    return sample
