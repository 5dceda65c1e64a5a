"""Finds out from the update log where a script has resumed by itself, and verifies that resume.

Only rank 0 keeps a log: its weights depend on the gradients of all ranks. The others know only
their optimizer's count, and the coordinator aligns their steps with those of rank 0.
"""

from __future__ import annotations

import math
from collections import deque
from numbers import Real

import torch
from torch.optim.optimizer import Optimizer

from keepstep.common.records import find_record
from keepstep.frameworks.pytorch.update_log import (
    LoggedUpdate,
    UpdateLog,
    match_count,
    match_weights,
)
from keepstep.frameworks.pytorch.update_samples import FLOAT32_EPSILON, SampleChoice, SamplePair
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.sanitizing import cut_text
from keepstep.protocol.verification import (
    MAX_DETAIL,
    OTHER_SIZE,
    Explanation,
    StepVerdict,
    Verification,
    write_verdict,
)
from keepstep.snapshot.sketch import ReadingKind, SampleReading, StateSample

CHOICE_UPDATES = 16  # choose again this often, because a script may unfreeze other layers
NOT_REPEATED = "No recorded update was repeated"
# What an unusual optimizer, a broken device or a missing NumPy may raise. None may end the script.
_SAMPLING_ERRORS = (RuntimeError, ValueError, TypeError, LookupError, AttributeError, ImportError)


class UpdateWatch:
    """Logs the updates that count as steps. Call ``begin`` before each, and ``finish`` after it."""

    def __init__(self, config: RankConfig) -> None:
        self._config = config
        self._log = UpdateLog(find_record(config, "updates"))
        self._is_sampling = config.verifies and config.position.rank == 0
        self._choice: SampleChoice | None = None
        self._before: torch.Tensor | None = None
        self._last_rate = math.nan
        self._downloads: deque[tuple[LoggedUpdate, SamplePair]] = deque()

    def begin(self, optimizer: Optimizer) -> None:
        if not self._is_sampling:
            return
        try:
            self._choice = self._choice or SampleChoice(optimizer)
            self._before = self._choice.take_before(optimizer)
        except _SAMPLING_ERRORS:
            self.choose_again()

    def choose_again(self) -> None:
        self._choice = None
        self._before = None

    def finish(self, optimizer: Optimizer, step: int, number: int | None) -> None:
        """Log an update once its samples have arrived. ``number``: the optimizer's count."""
        taken = self._take_update(optimizer, step, number)
        if taken:
            self._downloads.append(taken)
            self._last_rate = taken[0].rate
        while self._downloads and self._downloads[0][1].has_arrived():
            self._log.add(_complete(*self._downloads.popleft()))
        self._before = None
        if step % CHOICE_UPDATES == 0:
            self.choose_again()

    def _take_update(
        self, optimizer: Optimizer, step: int, number: int | None
    ) -> tuple[LoggedUpdate, SamplePair] | None:
        if self._choice is None or self._before is None:
            return None
        try:
            samples = self._choice.take_after(optimizer, self._before)
            random_state = self._choice.digest_generators()
        except _SAMPLING_ERRORS:
            return None
        rate = optimizer.param_groups[0].get("lr")  # a tensor may be on the GPU
        rate = float(rate) if isinstance(rate, Real) else math.nan
        position = self._config.position
        origin = position.generation, position.world_size, self._choice.layout, random_state
        return LoggedUpdate(step, number or 0, *origin, self._last_rate, rate), samples

    def check_resume(self, optimizer: Optimizer, number: int | None, updates: int) -> int | None:
        """Publish the verdict on this process's first step, and return the step that it loaded.

        That is 0 if it has started over, and None if we cannot tell. ``number`` is the optimizer's
        own count, and ``updates`` that of this process. After a restart, this waits for the GPU.
        """
        logged = self._log.read() if self._is_sampling else []
        has_loaded_count = (number or 0) > updates
        taken = self._take_update(optimizer, 0, number) if logged else None
        if not (taken and self._choice and self._log.first):
            self._publish(Verification.UNVERIFIED, None, NOT_REPEATED)
            return match_count(logged, number, has_loaded_count, layout=None).loaded_step
        update = _complete(*taken)
        weight_bytes = self._choice.count_weight_bytes(optimizer)
        point = match_weights(logged, self._log.first, update, weight_bytes, has_loaded_count)
        point = point or match_count(logged, number, has_loaded_count, update.layout)
        if point.first_run is None:
            detail = "The script started over" if point.loaded_step == 0 else NOT_REPEATED
            self._publish(Verification.UNVERIFIED, None, detail)
        elif point.first_run.world_size != update.world_size:
            self._publish(Verification.UNVERIFIED, None, OTHER_SIZE)
        else:
            self._compare(optimizer, point.first_run, update)
            self._before = None  # keep its first run, in case the next restart repeats it too
        return point.loaded_step

    def _compare(self, optimizer: Optimizer, first: LoggedUpdate, repeated: LoggedUpdate) -> None:
        from keepstep.snapshot.comparison import compare_step  # it needs NumPy

        def parse(data: bytes, rate: float) -> StateSample:
            assert self._choice is not None
            sample = self._choice.parse(optimizer, data)
            if not math.isnan(rate):
                sample["optimizer/lr"] = SampleReading(ReadingKind.RATE, rate, FLOAT32_EPSILON)
            return sample

        def parse_result(update: LoggedUpdate) -> StateSample:
            """Add the evidence: the generators, and the optimizer's count and earlier moment."""
            sample = parse(update.after, update.rate)
            random_state = float(update.random_state)
            sample["the generator of torch"] = SampleReading(ReadingKind.GENERATOR, random_state)
            if update.number:
                count = float(update.number)
                sample["optimizer/step"] = SampleReading(ReadingKind.OPTIMIZER, count)
            for path, reading in parse(update.before, math.nan).items():
                if path.startswith("optimizer/"):
                    sample[f"{path} before it"] = reading._replace(kind=ReadingKind.OPTIMIZER)
            return sample

        verification, detail, explanation = compare_step(
            parse(first.before, first.last_rate),
            parse_result(first),
            parse_result(repeated),
            has_tuned_kernels=torch.cuda.is_initialized() and torch.backends.cudnn.benchmark,
        )
        self._publish(verification, first.step, f"Step {first.step} {detail}", explanation)

    def _publish(
        self,
        verification: Verification,
        step: int | None,
        detail: str,
        explanation: Explanation | None = None,
    ) -> None:
        config = self._config
        # If KeepStep has restored a state, the verdict on that one counts.
        if config.shm and not config.restore:
            detail = cut_text(detail, MAX_DETAIL)
            verdict = StepVerdict(
                config.position.generation, verification, step, detail, explanation or Explanation()
            )
            write_verdict(config.shm, config.position.rank, verdict)


def _complete(update: LoggedUpdate, samples: SamplePair) -> LoggedUpdate:
    return LoggedUpdate(*update[:-2], *samples.read())
