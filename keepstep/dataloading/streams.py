"""Gives a streaming dataset of Hugging Face ``datasets`` an exact position.

Its own ``state_dict`` can be ahead by the rest of a table. So the position is a count of samples,
and that state is only a shortcut. We seek to a slightly earlier sample, and compare what follows
with a checksum. If that fails, we read the stream from its start. We do the same unless all that
its functions can reach is as it was when the pass began. ``shuffles`` adds what the state lacks for
a shuffle.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import islice
from typing import Any

import torch
from torch.utils.data import IterableDataset, get_worker_info

from keepstep.common.progress import PROGRESS
from keepstep.dataloading.checksums import update_checksum
from keepstep.dataloading.function_state import digest_reachable_state
from keepstep.dataloading.random_draws import warn_from_spawned_worker
from keepstep.patches.data import STREAM_POSITION, STREAM_SHUFFLE
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.parts import get_random_state, set_random_state

COMPARED = 32  # samples after a seek, at least
_BYTES_PER_SAMPLE = 256  # a larger memory takes longer to check, so its anchors are further apart
_KEY = "keepstep"
# The operations whose mistakes show right after a seek. A mix of sources might show them much
# later.
_SEEKING = {"ExamplesIterable", "SelectColumnsIterable"} | {
    f"{kind}ExamplesIterable"
    for kind in ("Arrow", "RebatchedArrow", "Mapped", "Filtered", "Formatted", "Step", "Skip")
}
_SHUFFLING = {"BufferShuffledExamplesIterable", "InterleavedShardsExamplesIterable"}
# The versions of datasets that shuffle in rounds, as far as we have tested.
_KNOWN_SHUFFLES = ("5.1.", "5.2.")
DIFFERS = (
    "The stream of {name} gave other samples than before the restart, "
    "so some may now be skipped or repeated. "
    "Pass a seed to shuffle, keep its files unchanged, and move random augmentation from map to "
    "the loader's collate_fn"
)


def has_exact_state(dataset: Any) -> bool:
    """Whether the dataset's own ``state_dict`` covers all of its operations."""
    return STREAM_POSITION.fits(IterableDataset=dataset) and _kinds(dataset) <= _SEEKING


def can_seek(dataset: Any) -> bool:
    """Whether an ``ExactStream`` can seek in the dataset's operations."""
    if not STREAM_POSITION.fits(IterableDataset=dataset):
        return False
    shuffles = [
        each
        for each in _operations(dataset)
        if type(each).__name__ == "BufferShuffledExamplesIterable"
    ]
    if not all(STREAM_SHUFFLE.fits(BufferShuffledExamplesIterable=each) for each in shuffles):
        return False
    knows_shuffles = sys.modules["datasets"].__version__.startswith(_KNOWN_SHUFFLES)
    return _kinds(dataset) <= (_SEEKING | _SHUFFLING if knows_shuffles else _SEEKING)


def starts_over(state: Any) -> bool:
    """Whether this is a state of an ``ExactStream`` that it can only reach from its first
    sample.
    """
    return (
        isinstance(state, dict)
        and _KEY in state
        and not any(anchor[0] for anchor in json.loads(state[_KEY])[-1][:1])
    )


class ExactStream(IterableDataset):  # type: ignore[misc]
    """Stands in for ``dataset`` in a loader.

    Each worker has its own copy. A loaded state applies to the next pass only.
    """

    def __init__(self, dataset: Any, warn: Callable[[str], None] | None = None) -> None:
        self._dataset = dataset
        self._warn = warn
        self._seeks = can_seek(dataset)
        self._loaded: dict[str, Any] | None = None
        self._origin: Any = None  # the dataset's state at sample 0, if the pass began midway
        self._count = self._checksum = 0
        self._anchors: list[Any] = []  # up to two of [count, checksum, the dataset's state]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_warn": self._warn and warn_from_spawned_worker}

    def state_dict(self) -> dict[str, Any]:
        """Return a state that the dataset can also load by itself, as it does from a trainer's own
        checkpoint.
        """
        return {
            **self._dataset.state_dict(),
            _KEY: json.dumps([self._origin, self._count, self._checksum, self._anchors]),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._loaded = state

    def __iter__(self) -> Iterator[Any]:
        state = self._loaded or {}
        self._loaded = None
        fresh = (state or self._dataset._starting_state_dict, 0, 0, list[Any]())
        self._origin, self._count, self._checksum, self._anchors = (
            json.loads(state[_KEY]) if _KEY in state else fresh
        )
        return self._continued()

    def _continued(self) -> Iterator[Any]:
        goal = (self._count, self._checksum)
        memory = _digest_functions(self._dataset) if self._seeks else None
        self._seeks = memory is not None
        for failed_seeks, anchor in enumerate(
            [*self._anchors[: self._seeks], [0, 0, self._origin]]
        ):
            if not anchor[0] and goal[0] > 2 * COMPARED:
                print(
                    "keepstep: The stream cannot seek exactly, "
                    f"so this restart reads {goal[0]} samples again",
                    flush=True,
                )
            samples = self._read(anchor, memory)
            # An old state may not even load into a changed stream. Any other error comes again when
            # we read from the start.
            with suppress(Exception) if anchor[0] else nullcontext():
                _discard(samples, goal[0] - anchor[0])
            # 0: the checksum saw nothing.
            if (self._count, self._checksum) == goal and (self._checksum or not failed_seeks):
                break
        else:
            if self._warn:
                self._warn(DIFFERS)
        yield from samples

    def _read(self, anchor: list[Any], memory: tuple[int, int] | None) -> Iterator[Any]:
        self._count, self._checksum, state = anchor
        self._anchors = [anchor]
        before = None
        distance = max(COMPARED, memory[1] // _BYTES_PER_SAMPLE if memory else 0)
        for sample in _samples_from(self._dataset, state):
            is_due = self._seeks and self._count + 1 >= self._anchors[-1][0] + distance
            after = self._dataset.state_dict() if is_due else None
            # A state that does not move with the next sample is ahead of it.
            if before and after and after != before:
                self._seeks = _digest_functions(self._dataset) == memory
                self._anchors = (
                    [self._anchors[-1], [self._count, self._checksum, before]]
                    if self._seeks
                    else []
                )
                after = None
            self._count, self._checksum, before = (
                self._count + 1,
                update_checksum(sample, self._checksum),
                after,
            )
            yield sample


def _samples_from(dataset: Any, state: Any) -> Iterator[Any]:
    operations = dataset._ex_iterable
    if can_seek(dataset) and _kinds(dataset) & _SHUFFLING:
        from keepstep.dataloading.shuffles import make_shuffles_seekable

        operations = make_shuffles_seekable(operations)
    # Later passes must not begin there too.
    with (
        STREAM_POSITION.swap(dataset, _ex_iterable=operations, _starting_state_dict=state),
        _loading_only_own_shards(dataset),
    ):
        samples = iter(dataset)
        first = list(islice(samples, 1))
    yield from first
    yield from samples


def _loading_only_own_shards(dataset: Any) -> AbstractContextManager[Any]:
    """A worker loads its state twice, first into the operations of all workers' shards.

    With interleaved shards, that raises.
    """

    def prepare(original: Any, /, *args: Any, **options: Any) -> Any:
        with STREAM_POSITION.swap(dataset, _starting_state_dict=None):
            return original(*args, **options)

    return (
        STREAM_POSITION.wrap(dataset, _prepare_ex_iterable_for_iteration=prepare)
        if get_worker_info()
        else nullcontext()
    )


def _discard(samples: Iterator[Any], count: int) -> None:
    """Read samples without using up the random numbers of training."""
    if not count:
        return
    generators = get_random_state()
    try:
        with torch.random.fork_rng(devices=[]):
            for _ in islice(samples, count):
                PROGRESS.batch_wanted()
    finally:
        set_random_state(generators)


def _kinds(dataset: Any) -> set[str]:
    return {type(operation).__name__ for operation in _operations(dataset)}


def _operations(dataset: Any) -> Iterator[Any]:
    operation = dataset._ex_iterable
    while operation is not None:
        yield operation
        operation = getattr(operation, "ex_iterable", None)


def _digest_functions(dataset: Any) -> tuple[int, int] | None:
    """Return ``digest_reachable_state`` the stream's functions and of its generator.

    A seek would lose a change in it.
    """
    *operations, source = _operations(dataset)
    try:
        functions = [
            (each.function, each.fn_kwargs)
            for each in operations
            if type(each).__name__.startswith(("Mapped", "Filtered"))
        ]
        reader = getattr(source, "generate_tables_fn", None) or source.generate_examples_fn
        builder: Any = getattr(reader, "__self__", None)
        if isinstance_by_name(builder, "datasets.builder.DatasetBuilder"):
            reader = (
                (builder.config.generator, source.kwargs)
                if type(builder).__name__ == "Generator"
                else type(builder)
            )
    except AttributeError:  # another version of datasets
        return None
    return digest_reachable_state([functions, reader])
