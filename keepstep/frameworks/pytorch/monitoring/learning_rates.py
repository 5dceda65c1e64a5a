"""Checks the resume of a script that loads its own checkpoints, by its learning rate.

A rank logs the rate of each update in shared memory, under the optimizer's own count. That count
comes back with the optimizer's state, so it names the update that a restart repeats. Equal rates
prove little. But another rate shows that the schedule has begun again.
"""

from __future__ import annotations

import contextlib
import math
import os
import struct
from numbers import Real
from typing import NamedTuple

from keepstep.protocol.node_files import NodeFiles, open_job_file
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.verification import StepVerdict, Verification, write_verdict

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
