"""Gives a streaming dataset of Hugging Face ``datasets`` an exact position.

The dataset's own ``state_dict`` can be ahead by the rest of a table. So our position is a count of
samples with their checksum, and the dataset's state is only a shortcut. An "anchor" is a slightly
earlier sample at which that state is exact. A restart seeks to an anchor, reads on to the position,
and compares the checksum. If that differs, it reads the stream from its start.

A restart also reads from the start if the stream's map and filter functions have changed their own
state during the pass, because a seek would lose that change. ``shuffles`` adds what the dataset's
state lacks for a shuffle. An "operation" is one link in the dataset's chain, such as a map.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.utils.data import IterableDataset, get_worker_info

from keepstep.common.stopwatch import PROGRESS
from keepstep.dataloading.seek_checks import (
    digest_reachable_state,
    update_checksum,
    warn_from_spawned_worker,
)
from keepstep.patches.pytorch import STREAM_POSITION, STREAM_SHUFFLE
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.parts import get_random_state, set_random_state

if TYPE_CHECKING:
    import datasets

MIN_COMPARED_SAMPLES = 32  # after a seek
# If a stream's functions reach many bytes, their digest takes longer. So anchors lie one sample
# further apart for each this many bytes.
_BYTES_PER_SAMPLE = 256
_POSITION_KEY = "keepstep"
# The operations whose mistakes show right after a seek. A mix of sources might show them much
# later.
_SEEKABLE_OPERATIONS = {"ExamplesIterable", "SelectColumnsIterable"} | {
    f"{kind}ExamplesIterable"
    for kind in ("Arrow", "RebatchedArrow", "Mapped", "Filtered", "Formatted", "Step", "Skip")
}
_SHUFFLE_OPERATIONS = {"BufferShuffledExamplesIterable", "InterleavedShardsExamplesIterable"}
# The versions of datasets that shuffle in rounds, as far as we have tested.
_KNOWN_SHUFFLE_VERSIONS = ("5.1.", "5.2.", "5.3.")
OTHER_SAMPLES_WARNING = (
    "The stream of {name} gave other samples than before the restart, "
    "so some may now be skipped or repeated. "
    "Pass a seed to shuffle, keep its files unchanged, and move random augmentation from map to "
    "the loader's collate_fn"
)


def has_exact_state(dataset: datasets.IterableDataset) -> bool:
    """Whether the dataset's own ``state_dict`` covers all of its operations."""
    return (
        STREAM_POSITION.fits(IterableDataset=dataset)
        and _operation_names(dataset) <= _SEEKABLE_OPERATIONS
    )


def can_seek(dataset: datasets.IterableDataset) -> bool:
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
    # Seeking in a shuffle relies on how the library shuffles, so allow only tested versions.
    knows_shuffles = sys.modules["datasets"].__version__.startswith(_KNOWN_SHUFFLE_VERSIONS)
    return _operation_names(dataset) <= (
        _SEEKABLE_OPERATIONS | _SHUFFLE_OPERATIONS if knows_shuffles else _SEEKABLE_OPERATIONS
    )


def starts_over(state: Any) -> bool:
    """Return whether an ``ExactStream`` must read from its first sample to reach this state."""
    if not isinstance(state, dict) or _POSITION_KEY not in state:
        return False
    *_, anchors = json.loads(state[_POSITION_KEY])
    # A restart seeks to the older anchor, which may be the first sample itself.
    return not anchors or not _Anchor(*anchors[0]).sample_count


class _Anchor(NamedTuple):
    """A place in a pass to which the dataset can seek exactly. It is saved as a JSON list."""

    sample_count: int  # the samples before it
    checksum: int  # of those samples
    dataset_state: Any


class ExactStream(IterableDataset[Any]):
    """Stands in for ``dataset`` in a loader.

    Each worker has its own copy. A loaded state applies to the next pass only.
    """

    def __init__(
        self, dataset: datasets.IterableDataset, warn: Callable[[str], None] | None = None
    ) -> None:
        self._dataset = dataset
        self._warn = warn
        self._can_seek = can_seek(dataset)
        self._loaded_state: dict[str, Any] | None = None
        self._origin_state: Any = None  # the dataset's state at sample 0, if the pass began midway
        self._sample_count = 0  # in this pass
        self._checksum = 0  # of those samples
        self._anchors: list[_Anchor] = []  # the newest two, the older one first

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
            _POSITION_KEY: json.dumps(
                [self._origin_state, self._sample_count, self._checksum, self._anchors]
            ),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._loaded_state = state

    def __iter__(self) -> Iterator[Any]:
        """Begin a pass, at the position of the loaded state if there is one."""
        state = self._loaded_state or {}
        self._loaded_state = None
        if _POSITION_KEY in state:
            position = json.loads(state[_POSITION_KEY])
            self._origin_state, self._sample_count, self._checksum, anchors = position
            self._anchors = [_Anchor(*anchor) for anchor in anchors]
        else:  # no state, or one that the dataset has saved by itself
            self._origin_state = state or self._dataset._starting_state_dict
            self._sample_count = 0
            self._checksum = 0
            self._anchors = []
        return self._resume_pass()

    def _resume_pass(self) -> Iterator[Any]:
        """Skip the samples that were read before the restart, and yield the rest.

        Try the older anchor first, then the start of the pass. Warn if neither gives the saved
        checksum.
        """
        # Copy the saved position, because reading from an anchor resets both fields.
        target_count = self._sample_count
        target_checksum = self._checksum
        # Without a digest, we could not notice functions that remember samples, so we do not seek.
        functions_digest = _digest_functions(self._dataset) if self._can_seek else None
        self._can_seek = functions_digest is not None
        anchors_to_try = self._anchors[:1] if self._can_seek else []
        anchors_to_try.append(_Anchor(0, 0, self._origin_state))

        for failed_seeks, anchor in enumerate(anchors_to_try):
            is_from_start = not anchor.sample_count
            if is_from_start and target_count > 2 * MIN_COMPARED_SAMPLES:
                print(
                    "keepstep: The stream cannot seek exactly, "
                    f"so this restart reads {target_count} samples again",
                    file=sys.stderr,
                    flush=True,
                )
            samples = self._read_from_anchor(anchor, functions_digest)
            # Ignore errors of a seek, because an old state may not even load into a changed stream.
            # Any other error comes again when we read from the start.
            with nullcontext() if is_from_start else suppress(Exception):
                _discard_samples(samples, target_count - anchor.sample_count)
            is_at_target = (self._sample_count, self._checksum) == (target_count, target_checksum)
            # If we can hash nothing in the samples, the checksum stays 0, and only the counts are
            # compared. After a failed seek, such a match is too weak to accept, so we warn.
            if is_at_target and (self._checksum or not failed_seeks):
                break
        else:
            if self._warn:
                self._warn(OTHER_SAMPLES_WARNING)
        yield from samples

    def _read_from_anchor(
        self, anchor: _Anchor, functions_digest: tuple[int, int] | None
    ) -> Iterator[Any]:
        """Yield the samples from ``anchor`` on, count them, and set new anchors on the way.

        Once an anchor is due, we read the dataset's state after each sample. The state before a
        sample becomes the anchor if that sample has changed it. A state that stays the same was
        already ahead of the sample, so a seek to it would skip some.

        ``functions_digest`` is the result of ``_digest_functions`` when the pass began. Once the
        functions have changed their state, the stream can no longer seek.
        """
        self._sample_count, self._checksum, start_state = anchor
        self._anchors = [anchor]
        _, digested_bytes = functions_digest or (0, 0)
        # Each anchor costs a digest of the functions, so a larger digest spaces them further apart.
        anchor_distance = max(MIN_COMPARED_SAMPLES, digested_bytes // _BYTES_PER_SAMPLE)
        state_before = None
        for sample in _samples_from(self._dataset, start_state):
            is_anchor_due = (
                self._can_seek
                and self._sample_count + 1 >= self._anchors[-1].sample_count + anchor_distance
            )
            state_after = self._dataset.state_dict() if is_anchor_due else None
            if state_before and state_after and state_after != state_before:
                self._can_seek = _digest_functions(self._dataset) == functions_digest
                if self._can_seek:
                    # Keep the previous anchor too. A restart seeks to that one, so that it has
                    # enough samples to compare.
                    new_anchor = _Anchor(self._sample_count, self._checksum, state_before)
                    self._anchors = [self._anchors[-1], new_anchor]
                else:
                    self._anchors = []
                state_after = None  # do not set another anchor at the very next sample
            self._checksum = update_checksum(sample, self._checksum)
            self._sample_count += 1
            state_before = state_after
            yield sample


def _samples_from(dataset: datasets.IterableDataset, state: Any) -> Iterator[Any]:
    """Yield the dataset's samples from ``state`` on, with seekable shuffles where possible."""
    operations = dataset._ex_iterable
    if can_seek(dataset) and _operation_names(dataset) & _SHUFFLE_OPERATIONS:
        from keepstep.dataloading.shuffles import make_shuffles_seekable

        operations = make_shuffles_seekable(operations)
    # Swap only until the first sample is read, or later passes would begin at ``state`` too.
    with (
        STREAM_POSITION.swap(dataset, _ex_iterable=operations, _starting_state_dict=state),
        _loading_only_own_shards(dataset),
    ):
        samples = iter(dataset)
        first = list(islice(samples, 1))
    yield from first
    yield from samples


def _loading_only_own_shards(dataset: datasets.IterableDataset) -> AbstractContextManager[Any]:
    """Return a context in which a loader's worker loads its state only into its own shards.

    In a worker, ``datasets`` loads the starting state twice. The first load happens while it
    prepares the operations, which still cover all workers' shards, and raises if those are
    interleaved. So we hide the state during that preparation.
    """

    def prepare(original: Any, /, *args: Any, **options: Any) -> Any:
        with STREAM_POSITION.swap(dataset, _starting_state_dict=None):
            return original(*args, **options)

    return (
        STREAM_POSITION.wrap(dataset, _prepare_ex_iterable_for_iteration=prepare)
        if get_worker_info()
        else nullcontext()
    )


def _discard_samples(samples: Iterator[Any], count: int) -> None:
    """Read samples without using up the random numbers of training."""
    if not count:
        return
    generators = get_random_state()
    try:
        with torch.random.fork_rng(devices=[]):
            for _ in islice(samples, count):
                # Show progress, so that a long skip does not look like a hang.
                PROGRESS.batch_wanted()
    finally:
        set_random_state(generators)


def _operation_names(dataset: datasets.IterableDataset) -> set[str]:
    return {type(operation).__name__ for operation in _operations(dataset)}


def _operations(dataset: datasets.IterableDataset) -> Iterator[Any]:
    """Yield the dataset's chain of operations, from the last one back to its source."""
    operation = dataset._ex_iterable
    while operation is not None:
        yield operation
        operation = getattr(operation, "ex_iterable", None)


def _digest_functions(dataset: datasets.IterableDataset) -> tuple[int, int] | None:
    """Hash the state of the stream's map and filter functions, and of its source's reader.

    Return (hash, number of hashed bytes), or None if we cannot inspect these functions. A new hash
    means that they have changed their state, and a seek would lose that change.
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
        # The reader may be a method of one of the library's builders. Then hash only the script's
        # function from ``from_generator`` with its arguments, or else the builder's class.
        if isinstance_by_name(builder, "datasets.builder.DatasetBuilder"):
            reader = (
                (builder.config.generator, source.kwargs)
                if type(builder).__name__ == "Generator"
                else type(builder)
            )
    except AttributeError:  # another version of datasets
        return None
    return digest_reachable_state([functions, reader])
