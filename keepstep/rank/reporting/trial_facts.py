"""Collects the ``TrialFacts`` in rank 0 of a trial, and logs them whenever they change.

No error in here reaches the script.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial, wraps
from typing import Any

from keepstep.data import Batches
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.patches.pytorch import BATCH_SIZES
from keepstep.protocol.trial_facts import TrialFacts, format_log_line
from keepstep.snapshot.transfer.frozen_arrays import FrozenArrayDetector
from keepstep.snapshot.writing.plan import plan_section
from keepstep.state.arrays import isinstance_by_name

COUNTED_STEPS = 16  # in which we count samples, after the first


class TrialFactsLogger:
    """Collects and logs the ``TrialFacts``. ``parts`` returns those of the current stage."""

    def __init__(
        self, framework: FrameworkAdapter, world_size: int, parts: Callable[[], dict[str, Any]]
    ) -> None:
        self._framework = framework
        self._world_size = world_size
        self._parts = parts
        self._known = TrialFacts()
        self._steps = 0
        self._hooks = contextlib.ExitStack()
        # The source of each batch in this step: a ``Batches``, or a DataLoader's batch sampler.
        self._fetched: list[Any] = []
        self._samples: Counter[int | None] = Counter()  # steps by their number of samples

    def step_finished(self) -> None:
        self._steps += 1
        if self._steps == 1:  # it fills the prefetchers, so its batches do not count
            self._measure("gradient_bytes", self._gradient_bytes)
            BATCH_SIZES.attempt(self._follow_sources)
        elif self._steps <= 1 + COUNTED_STEPS:
            self._measure("global_batch", self._global_batch)
        elif self._steps == 2 + COUNTED_STEPS:
            self._hooks.close()

    def state_changed(self, shared: Any, own: Any) -> None:
        """Take the trees of a snapshot with a new layout.

        The largest counts, because optimizers create their state late.
        """
        sizes = (
            plan_section(tree, "state", 0, 1, FrozenArrayDetector())[0].layout.size
            for tree in (shared, own)
        )
        self._measure("state_bytes", lambda: max(self._known.state_bytes or 0, sum(sizes)))

    def _measure(self, name: str, measure: Callable[[], int | None]) -> None:
        try:
            value = measure()
        except Exception as error:
            value = None
            _log(
                f"keepstep: Training continues, but this trial could not measure {name}: "
                f"{error!r}\n"
            )
        if value != getattr(self._known, name):
            self._known = replace(self._known, **{name: value})
            _log(format_log_line(self._known))

    def _gradient_bytes(self) -> int | None:
        return self._framework.gradient_bytes(self._parts())

    def _follow_sources(self) -> None:
        module = sys.modules.get("torch.utils.data.dataloader")
        if module:
            BATCH_SIZES.check(dataloader=module)
            counting = partial(
                self._counting, lambda iterator: getattr(iterator, "_index_sampler", None)
            )
            self._hooks.push(BATCH_SIZES.decorate(module._BaseDataLoaderIter, __next__=counting))
        self._hooks.push(
            BATCH_SIZES.decorate(Batches, _advance=partial(self._counting, lambda batches: batches))
        )

    def _counting(self, source_of: Callable[[Any], Any], fetch: Any) -> Any:
        @wraps(fetch)
        def counted(owner: Any) -> Any:
            batch = fetch(owner)
            if self._steps <= COUNTED_STEPS:  # the hook stays if another one has wrapped it since
                self._fetched.append(source_of(owner))
            return batch

        return counted

    def _global_batch(self) -> int | None:
        """Return the samples that most steps have fetched.

        Others may include an evaluation, or the end of an epoch.
        """
        fetched = self._fetched
        self._fetched = []
        fetched = [
            each
            for each in fetched
            if not isinstance_by_name(
                each, "keepstep.frameworks.pytorch.loaders.batches_loader._BatchSampler"
            )
        ]  # ``Batches`` counts
        # Of several sources, one may validate.
        size = self._batch_size(fetched[0]) if len(set(map(id, fetched))) == 1 else None
        self._samples[size and size * len(fetched)] += 1
        ((samples, steps),) = self._samples.most_common(1)
        return samples if steps >= 2 and 2 * steps > self._samples.total() else None

    def _batch_size(self, source: Any) -> int | None:
        # If it serves one of several ranks, the others may have the same samples or their own.
        if isinstance(source, Batches):
            return (
                int(source.batch_size) if source.world_size > 1 or self._world_size == 1 else None
            )
        from keepstep.frameworks.pytorch.monitoring.sizes import global_batch_size

        return (
            global_batch_size(source, self._parts())
            if sys.modules["torch"].distributed.is_initialized()
            else None
        )


def _log(line: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, line.encode())  # scripts replace sys.stderr
