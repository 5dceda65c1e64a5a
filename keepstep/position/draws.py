"""Notices random numbers that are drawn for batches where no snapshot sees them: ahead of training, or in a loader's workers."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable
from typing import Any

DIFFERS = "Each sample is still used once, but after a restart its augmentation differs from that of an undisturbed run"
AHEAD = (
    f"Batches of {{name}} are prepared with random numbers before training reaches them. {DIFFERS}. For an exact resume, augment in the "
    "training loop, or use Batches.loader with num_workers"
)
IN_WORKERS = f"The workers of {{name}} draw random numbers, which are not saved. {DIFFERS}. For an exact resume, use Batches.loader"
BATCHES_CHECKED = 8  # in each worker


def global_generators() -> list[Any]:
    """Return a value that changes when anything draws from the global generators of Python, NumPy or torch."""
    states: list[Any] = [random.getstate()]
    if numpy := sys.modules.get("numpy.random"):
        states.append([getattr(value, "tobytes", value.__repr__)() for value in numpy.get_state()])
    if torch := sys.modules.get("torch"):
        devices = [torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else []
        states += [state.numpy().tobytes() for state in (torch.get_rng_state(), *devices)]
    return states


class WatchedCollate:
    """Wraps a loader's ``collate_fn``, and calls ``warn`` in a forked worker that has drawn random numbers since its last batch."""

    def __init__(self, collate: Callable[[Any], Any], warn: Callable[[], None]) -> None:
        self.collate, self._warn = collate, warn
        self._parent, self._batches = os.getpid(), 0
        self._before: list[Any] | None = None

    def __call__(self, samples: Any) -> Any:
        batch = self.collate(samples)
        self._batches += 1
        if self._batches <= BATCHES_CHECKED and os.getpid() != self._parent:
            before, self._before = self._before, global_generators()
            if before is not None and any(old != new for old, new in zip(before, self._before, strict=False)):
                self._warn()
        return batch

    def __reduce__(self) -> tuple[Any, ...]:
        return next, (iter([self.collate]),)  # a spawned worker cannot reach ``warn``, so it gets the plain function
