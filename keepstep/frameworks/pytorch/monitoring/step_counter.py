"""Counts the optimizer steps of a script that never calls KeepStep, on a status page of their own.

One step of a script may be many updates: of several optimizers, or of one group after the other, as
in DeepSpeed. So only the update that came first counts: the lead. Its optimizer's state tells from
which step the script has resumed.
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
from typing import Any

import torch
import xxhash
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from keepstep.common.protection_reports import require_protection
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.pytorch import STEP_COUNTING
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.protection import NEVER_RESTORES, FirstUpdate
from keepstep.protocol.status_page import StatusPage, unix_time

SAMPLE_SIZE = 64  # values of each parameter


TAKEOVER = 3  # another update becomes the lead if it runs this often without the lead
# A step that exceeds both, the second as a multiple of the usual time, included other work.
PAUSE_S = 1.0
PAUSE_FACTOR = 3.0
_hooks: list[Any] = []


def count_steps(before_update: Callable[[Optimizer], None] | None = None) -> None:
    """Install the hooks.

    They do nothing outside of a job. ``before_update`` may call this function, but not
    ``stop_counting``.
    """
    _counter.before_update = before_update
    if _hooks:
        return
    try:
        STEP_COUNTING.check(torch=torch)
    except PatchMismatch as error:
        STEP_COUNTING.report_failure(error)
        return
    # Not before it is needed, because importing the compiler takes seconds.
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
    """Check the protection again before the next update, because that belongs to another
    training.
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


class _StepCounter:
    def __init__(self) -> None:
        self.before_update: Callable[[Optimizer], None] | None = None
        self._is_off = self._has_entered = False
        self._page: _StepPublisher | None = None
        # With the id of its first parameter.
        self._lead: tuple[weakref.ref[Optimizer], int] | None = None
        # Updates since the last step.
        self._uncounted: Counter[tuple[weakref.ref[Optimizer], int]] = Counter()
        self._checked_state = 0  # id of the lead's state; ``load_state_dict`` replaces that
        self._first_state = 0  # the same at the first step
        self._initial: InitialWeights | None = None

    def enter(self, optimizer: Optimizer) -> None:
        """Note that an optimizer's update begins. Raises ProtectionTooLow."""
        is_outermost = not self._has_entered
        self._has_entered = True
        if (
            (self._page and not self.before_update)
            or self._is_off
            or "KEEPSTEP_SHM" not in os.environ
        ):
            return
        changes_weights = True
        with contextlib.suppress(Exception):  # ``leave`` reports an unusual optimizer
            changes_weights = not _has_no_rate(optimizer)
            if changes_weights and not self._page and _first_update_file():
                self._initial = InitialWeights(optimizer)
        if changes_weights and self.before_update:
            if is_outermost:
                self.before_update(optimizer)
        elif changes_weights:
            require_protection(NEVER_RESTORES)

    def leave(self, optimizer: Optimizer) -> None:
        # A wrapper's ``step`` calls another one.
        is_innermost = self._has_entered
        self._has_entered = False
        if self._is_off or not is_innermost:
            return
        try:
            self._updated(optimizer)
        except Exception as error:  # an unusual optimizer must not end the script
            self._is_off = True
            # Else an incident would take the last counted step for the script's last one.
            if self._page:
                self._page.status_page.forget_restored()
                _forget_first_update()
            print(
                "keepstep: The job will show no more steps, because counting them failed: "
                f"{error!r}",
                file=sys.stderr,
                flush=True,
            )

    def _updated(self, optimizer: Optimizer) -> None:
        first = next(
            (parameter for group in optimizer.param_groups for parameter in group["params"]), None
        )
        update = (weakref.ref(optimizer), id(first))
        page = self._page
        self._uncounted[update] += 1
        if page is None or self._lead is None:
            if _has_no_rate(optimizer):
                return  # torch.distributed.checkpoint creates the state this way, before it loads
            self._begin(optimizer, self._uncounted[update])
        elif page.pid != os.getpid():
            self._is_off = True
        elif update == self._lead:
            if (
                id(optimizer.state) != self._checked_state
                and _read_optimizer_step(optimizer) != page.status_page.step + 1
            ):
                page.status_page.forget_restored()
                if id(optimizer.state) != self._first_state:
                    _forget_first_update()
            self._checked_state = id(optimizer.state)
            page.finish_step(page.status_page.step + 1)
        elif self._lead[0]() is None or self._uncounted[update] >= TAKEOVER:
            page.status_page.forget_restored()
            _forget_first_update()
            page.finish_step(page.status_page.step + self._uncounted[update])
        else:
            return
        self._lead = update
        self._uncounted.clear()

    def _begin(self, optimizer: Optimizer, updates: int) -> None:
        """Publish the first step. ``updates``: those of the optimizer in this process."""
        # A CUDA graph runs no hook.
        may_replay = any(group.get("capturable") for group in optimizer.param_groups)
        if may_replay or (status_page := _claim_page()) is None:
            self._is_off = True
            return
        self._page = _StepPublisher(status_page)
        self._first_state = id(optimizer.state)
        if status_page.step:
            _forget_first_update()
        elif self._initial and (file := _first_update_file()):
            write_atomically(file, json.dumps(asdict(self._initial.describe(optimizer))).encode())
        if status_page.step or not (
            step := _read_optimizer_step(optimizer)
        ):  # an earlier program of the job's shell script may have trained
            status_page.forget_restored()
            step = status_page.step + 1
        else:
            status_page.restored(step - 1 if step > updates else 0)
        self._page.finish_step(step)


_counter = _StepCounter()


def _has_no_rate(optimizer: Optimizer) -> bool:
    return all(group.get("lr") == 0 for group in optimizer.param_groups)


def _first_update_file() -> Path | None:
    """Return None except in rank 0, which stands for all."""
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
        for holder in (
            group,
            *(optimizer.state.get(parameter, {}) for parameter in group["params"]),
        ):
            if "step" in holder:
                return int(holder["step"])
    return None


def _claim_page() -> StatusPage | None:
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
        # Until this process ends.
        fcntl.flock(os.open(files.status_page(rank), os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return None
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
        self._steps, self._seconds, self._between_s = (
            (earlier.steps, earlier.seconds, earlier.between_steps) if earlier else (0, 0.0, 0.0)
        )
        self._recent: deque[float] = deque(maxlen=15)
        self._last_at: float | None = None

    def finish_step(self, step: int) -> None:
        now = time.perf_counter()
        if self._last_at is not None:
            self._recent.append(seconds := now - self._last_at)
            if seconds > PAUSE_S and seconds > PAUSE_FACTOR * (
                usual := statistics.median_low(self._recent)
            ):
                self._between_s += seconds - usual
            self._steps, self._seconds = (
                self._steps + step - self.status_page.step,
                self._seconds + seconds,
            )
        self._last_at = now
        self.status_page.times(
            step, (self._steps, self._seconds, math.nan, math.nan, 0.0, self._between_s, 0.0)
        )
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

        A script without a seed still begins with the same constant parameters, such as those of
        norms. So these get their own hash.
        """
        constants = {
            index: sample
            for index, sample in self._samples.items()
            if len(sample) > 1 and len(set(sample)) == 1
        }
        updated = _sample_weights(optimizer)
        constants_train = any(updated.get(index) != sample for index, sample in constants.items())
        evidence = (self._samples, constants) if constants_train else (self._samples,)
        fingerprints = tuple(
            xxhash.xxh64_hexdigest(repr(samples).encode()) for samples in evidence if samples
        )
        return FirstUpdate(fingerprints, self._has_optimizer_state)


def _sample_weights(optimizer: Optimizer) -> dict[int, list[float]]:
    """Return values of each trainable parameter by its index. Empty if they cannot be read."""
    try:
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
            return {}
        parameters = (
            parameter
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter.requires_grad
        )
        return {index: sample for index, sample in enumerate(map(_sample, parameters)) if sample}
    except Exception:  # subclasses of Tensor may support none of this
        return {}


def _sample(parameter: torch.Tensor) -> list[float]:
    tensor = parameter.detach()
    values = (tensor.to_local() if hasattr(tensor, "to_local") else tensor).flatten()
    sample: list[float] = values[:: len(values) // SAMPLE_SIZE + 1].tolist()
    return sample
