"""Collects the ``TrialFacts`` in rank 0 of a trial, and logs them whenever they change.

No error in here reaches the script.

The facts are the sizes of the gradients, of the global batch and of the state.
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
from keepstep.snapshot.writing.frozen_arrays import FrozenArrayDetector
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
        self._facts = TrialFacts()
        self._steps = 0
        self._hooks = contextlib.ExitStack()
        # The source of each batch in this step: a ``Batches``, or a DataLoader's batch sampler.
        self._batch_sources: list[Any] = []
        self._steps_by_sample_count: Counter[int | None] = Counter()

    def step_finished(self) -> None:
        """Measure the gradients after the first step, and the batch in the next COUNTED_STEPS."""
        self._steps += 1
        # The first step fills the prefetchers, so we begin to count batches only after it.
        if self._steps == 1:
            self._measure("gradient_bytes", lambda: self._framework.gradient_bytes(self._parts()))
            BATCH_SIZES.attempt(self._hook_batch_sources)
        elif self._steps <= 1 + COUNTED_STEPS:
            self._measure("global_batch", self._global_batch)
        elif self._steps == 2 + COUNTED_STEPS:
            self._hooks.close()

    def state_changed(self, shared: Any, own: Any) -> None:
        """Measure the state's size in bytes, after a snapshot's layout has changed.

        ``shared`` is the state that all ranks have in common, and ``own`` is this rank's. The
        largest size so far counts, because optimizers create their state late.
        """
        # Lay out each tree as if one rank (0 of 1) wrote all of it. The generator runs only inside
        # ``_measure``, which catches its errors.
        sizes = (
            plan_section(tree, "state", 0, 1, FrozenArrayDetector())[0].layout.size
            for tree in (shared, own)
        )
        self._measure("state_bytes", lambda: max(self._facts.state_bytes or 0, sum(sizes)))

    def _measure(self, name: str, measure: Callable[[], int | None]) -> None:
        """Set the field ``name`` of the facts to what ``measure`` returns, and log any change."""
        try:
            value = measure()
        except Exception as error:
            value = None
            _log(
                f"keepstep: Training continues, but this trial could not measure {name}: "
                f"{error!r}\n"
            )
        if value != getattr(self._facts, name):
            self._facts = replace(self._facts, **{name: value})
            _log(format_log_line(self._facts))

    def _hook_batch_sources(self) -> None:
        """Patch torch's DataLoader and ``Batches`` to record the source of each fetched batch."""
        module = sys.modules.get("torch.utils.data.dataloader")
        if module:
            BATCH_SIZES.check(dataloader=module)
            counting = partial(
                self._wrap_fetch, lambda iterator: getattr(iterator, "_index_sampler", None)
            )
            self._hooks.push(BATCH_SIZES.decorate(module._BaseDataLoaderIter, __next__=counting))
        self._hooks.push(
            BATCH_SIZES.decorate(
                Batches, _advance=partial(self._wrap_fetch, lambda batches: batches)
            )
        )

    def _wrap_fetch(self, source_of: Callable[[Any], Any], fetch: Any) -> Any:
        """Wrap the method ``fetch``, so that each call records ``source_of`` its object."""

        @wraps(fetch)
        def counted(owner: Any) -> Any:
            batch = fetch(owner)
            # We cannot remove this hook if other code has wrapped it since, so check the step too.
            if self._steps <= COUNTED_STEPS:
                self._batch_sources.append(source_of(owner))
            return batch

        return counted

    def _global_batch(self) -> int | None:
        """Count this step's samples, and return the count that most steps so far have had.

        The other steps may include an evaluation, or the end of an epoch. Return None unless at
        least two steps, and a majority, agree.
        """
        all_sources = self._batch_sources
        self._batch_sources = []
        # A DataLoader over ``Batches`` records each batch twice: for its sampler, and for the
        # ``Batches``. Drop the sampler's entries.
        batches_sampler = "keepstep.frameworks.pytorch.loaders.batches_loader._BatchSampler"
        sources = [one for one in all_sources if not isinstance_by_name(one, batches_sampler)]
        # If a step has several sources, one may be for validation, so its count is unknown.
        has_one_source = len(set(map(id, sources))) == 1
        batch_size = self._batch_size(sources[0]) if has_one_source else None
        step_samples = None if batch_size is None else batch_size * len(sources)
        self._steps_by_sample_count[step_samples] += 1
        ((samples, steps),) = self._steps_by_sample_count.most_common(1)
        is_majority = 2 * steps > self._steps_by_sample_count.total()
        return samples if steps >= 2 and is_majority else None

    def _batch_size(self, source: Any) -> int | None:
        """Return the samples of all ranks in one batch of ``source``, or None if unknown."""
        if isinstance(source, Batches):
            # KeepStep's ``Batches`` has the size of the global batch. But if it was made for one
            # rank in a job with several, we cannot tell whether the others read the same samples.
            knows_all_ranks = source.world_size > 1 or self._world_size == 1
            return int(source.batch_size) if knows_all_ranks else None
        # Otherwise the source is a DataLoader's batch sampler, so torch is loaded.
        from keepstep.frameworks.pytorch.measurements import global_batch_size

        if not sys.modules["torch"].distributed.is_initialized():
            return None
        return global_batch_size(source, self._parts())


def _log(line: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, line.encode())  # scripts replace sys.stderr
