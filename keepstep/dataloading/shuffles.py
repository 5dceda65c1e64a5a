"""Gives the shuffle of a streaming dataset a position, without saving its buffer.

``datasets`` shuffles in rounds: it fills its buffer, permutes it, and hands out all but half. So
each row leaves after a few rounds. We remember where the oldest round with a row still in the
buffer began. A restart seeks to there, and drops the rows that were handed out since. That reads
about ``buffer_size * (1 + log2(buffer_size) / 2)`` rows again.

The rows that were in the buffer when that round began have all left by now. So the restart puts
empty "stand-ins" in their place, which only keep the permutations the same.

The library's own code still decides the order. Import this module only if the script uses
``datasets``.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from copy import copy, deepcopy
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from datasets.iterable_dataset import BufferShuffledExamplesIterable

from keepstep.dataloading.seek_checks import SeekFailed, update_checksum
from keepstep.system.xxh3 import Xxh3

_ROUND_COLUMN = "keepstep round"  # a column, only inside the buffer
_STAND_IN = -1  # in place of a round's number
# The position is part of the state's ``type``, which the library never reads. It refuses a state
# with keys that it does not know.
_SEPARATOR = "|"
_BUFFER_LOST = (
    "keepstep: The stream's state was saved without KeepStep, "
    "so the samples that were in its shuffle buffer are skipped"
)


def make_shuffles_seekable(operation: Any) -> Any:
    """Return a copy of a chain of operations, in which each shuffle has a position."""
    # Each operation of ``datasets`` holds its input in ``ex_iterable``.
    source = getattr(operation, "ex_iterable", None)
    if source is None:
        return operation
    operation = (
        _SeekableShuffle.from_plain(operation)
        if type(operation) is BufferShuffledExamplesIterable
        else copy(operation)
    )
    operation.ex_iterable = make_shuffles_seekable(source)
    return operation


class _SeekableShuffle(BufferShuffledExamplesIterable):  # type: ignore[misc]
    """The library's buffer shuffle, with a state that includes the position in its buffer.

    The methods that derive a new shuffle are overridden so that the result is seekable too.
    """

    @classmethod
    def from_plain(cls, plain: BufferShuffledExamplesIterable) -> _SeekableShuffle:
        return cls(plain.ex_iterable, plain.buffer_size, plain.generator)

    def shift_rngs(self, *args: Any, **options: Any) -> _SeekableShuffle:
        return self.from_plain(super().shift_rngs(*args, **options))

    def shuffle_data_sources(self, *args: Any, **options: Any) -> _SeekableShuffle:
        return self.from_plain(super().shuffle_data_sources(*args, **options))

    def shard_data_sources(self, *args: Any, **options: Any) -> _SeekableShuffle:
        return self.from_plain(super().shard_data_sources(*args, **options))

    def _init_state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = deepcopy(self.ex_iterable._init_state_dict())
        self._state_dict = state
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        state = self._init_state_dict()
        state.update(deepcopy(state_dict))
        return state

    def __iter__(self) -> Iterator[Any]:
        return _ShufflePass(self).rows()

    @property
    def iter_arrow(self) -> Any:
        return self._tables if super().iter_arrow else None

    def _tables(self) -> Iterator[Any]:
        return _ShufflePass(self).tables()


class _ShufflePosition(NamedTuple):
    """Where a shuffle stands. It is saved as text, appended to the ``type`` of the state."""

    seed: int  # checksum of the generator at the start of the pass
    # Checksum of the state's other keys. If they have moved, the library has read on without us.
    other_keys_checksum: int
    handed_out: int  # rows since ``start``
    checksum: int  # of all rows that the source has given
    start: str  # of the oldest round that still has a row in the buffer

    def as_text(self) -> str:
        return _SEPARATOR.join(map(str, self))

    @classmethod
    def in_state(cls, state: dict[str, Any]) -> _ShufflePosition | None:
        """Return the position that a shuffle's state holds. None if it has none, or a stale one.

        A position is stale if the library has read on without us, which changes the other keys.
        """
        if _SEPARATOR not in state["type"]:
            return None
        _, seed, other_keys_checksum, handed_out, checksum, start = state["type"].split(
            _SEPARATOR, len(cls._fields)
        )
        if int(other_keys_checksum) != _checksum_other_keys(state):
            return None
        return cls(int(seed), int(other_keys_checksum), int(handed_out), int(checksum), start)


@dataclass
class _ShuffleRound:
    # JSON: the source's state, the generator's state, the rows in the buffer, and the source's
    # checksum.
    start: str
    handed_out: int  # rows of this pass, before the round
    buffered: int = 0  # its own rows that are still in the buffer


@dataclass
class _UncopiedGenerator:
    """The shuffle draws from a copy of its generator, but we must see its draws."""

    generator: np.random.Generator

    def __deepcopy__(self, _: Any) -> Any:
        return self.generator


class _ShufflePass:
    """Wraps the input and the output of the library's shuffle.

    It marks each row with its round, and counts the marks that come out. Its iterators raise
    SeekFailed if the seed or the source's rows are not those from before the restart.
    """

    def __init__(self, shuffle: _SeekableShuffle) -> None:
        self._source = shuffle.ex_iterable
        self._state = shuffle._state_dict
        generator = deepcopy(shuffle.generator)
        self._bit_generator = generator.bit_generator
        self._plain_type = self._state["type"].partition(_SEPARATOR)[0]  # without our position
        self._seed_checksum = update_checksum(_to_json(self._bit_generator.state), 0)
        # The position from before the restart. None once we have reached it.
        self._seek_target = _ShufflePosition.in_state(self._state)

        # Begin at the saved round, or else where the source's own state points, with an empty
        # buffer. ``round_start`` has the source's state, the generator's state, the number of rows
        # in the buffer, and the checksum of the rows read so far.
        if self._seek_target:
            round_start = json.loads(self._seek_target.start)
        else:
            state_checksum = _checksum_other_keys(self._state)
            # A state from the middle of a pass has lost its buffered rows if it has no position.
            if state_checksum != _checksum_other_keys(self._source._init_state_dict()):
                print(_BUFFER_LOST, file=sys.stderr, flush=True)
            plain_state = self._state | {"type": self._plain_type}
            round_start = plain_state, self._bit_generator.state, 0, 0
        source_state, self._bit_generator.state, self._stand_in_count, self._checksum = round_start
        self._source.load_state_dict(source_state)

        self._rounds: dict[int, _ShuffleRound] = {}
        self._round_number = -1  # the first round will be 0
        self._rows_taken = self._stand_in_count
        self._rows_handed_out = 0
        # None until the state shows the source's position in this round.
        self._other_keys_checksum: int | None = None
        # The library's shuffle reads from this object, through ``__iter__`` or ``iter_arrow``.
        self._shuffle = BufferShuffledExamplesIterable(
            self, shuffle.buffer_size, _UncopiedGenerator(generator)
        )

    def rows(self) -> Iterator[Any]:
        """Yield the shuffled rows, except those that were handed out before the restart."""
        for round_number, row in self._shuffle:
            if self._hand_out({round_number: 1}):
                yield row
        # The data has ended before we reached the position from before the restart.
        if self._seek_target:
            raise SeekFailed

    def tables(self) -> Iterator[Any]:
        """Yield the shuffled Arrow tables, except those that were handed out before the restart."""
        for key, table in self._shuffle.iter_arrow():
            if self._hand_out(Counter(table[_ROUND_COLUMN].to_numpy().tolist())):
                yield key, table.drop_columns(_ROUND_COLUMN)
        # The data has ended before we reached the position from before the restart.
        if self._seek_target:
            raise SeekFailed

    def __iter__(self) -> Iterator[Any]:
        """Feed the shuffle with the stand-ins, and then with the source's rows.

        The shuffle passes each item's key through, so we put the round's number there.
        """
        yield from [(_STAND_IN, None)] * self._stand_in_count
        for key, row in self._split_into_rounds(self._source):
            self._count_taken_rows(1, row)
            yield self._round_number, (key, row)

    def iter_arrow(self) -> Iterator[Any]:
        """Feed the shuffle with tables, after a table of null rows that stand in for older rows."""
        missing_stand_ins = self._stand_in_count
        for key, table in self._split_into_rounds(self._source.iter_arrow()):
            if missing_stand_ins and len(table):  # only a real row shows the schema
                yield (
                    key,
                    _mark_rows(table.take(pa.nulls(missing_stand_ins, pa.int64())), _STAND_IN),
                )
                missing_stand_ins = 0
            self._count_taken_rows(len(table), _hash_rows(table))
            yield key, _mark_rows(table, self._round_number)

    def _split_into_rounds(self, items: Iterable[Any]) -> Iterator[Any]:
        """Yield the items, and begin a new round whenever the shuffle has handed out rows."""
        self._begin_round()
        for item in items:
            yield item
            if self._rows_handed_out > self._rounds[self._round_number].handed_out:
                self._begin_round()

    def _begin_round(self) -> None:
        """Start the next round, and record all that a restart needs to begin there."""
        self._round_number = self._round_number + 1
        self._other_keys_checksum = None
        start = [
            self._source.state_dict(),
            self._bit_generator.state,
            self._rows_taken - self._rows_handed_out,  # the rows in the buffer
            self._checksum,
        ]
        self._rounds[self._round_number] = _ShuffleRound(_to_json(start), self._rows_handed_out)

    def _count_taken_rows(self, count: int, content: Any) -> None:
        self._rounds[self._round_number].buffered += count
        self._rows_taken += count
        self._checksum = update_checksum(content, self._checksum)

    def _hand_out(self, counts: Mapping[int, int]) -> bool:
        """Count rows that leave the buffer, and write the new position into the state.

        ``counts`` maps the number of a round to how many of its rows leave. Return False if the
        rows had already left before the restart, so that the caller drops them.
        """
        # Find the oldest round before we count these rows as gone, so that a restart from that
        # round still produces them.
        oldest = self._oldest_round()
        self._rows_handed_out += sum(counts.values())
        for number in counts.keys() - {_STAND_IN}:
            self._rounds[number].buffered -= counts[number]
        # A restart is still on its way to the saved position.
        if self._seek_target:
            self._finish_seek_if_reached(self._seek_target)
            return False
        if self._other_keys_checksum is None:
            # Once per round, copy the source's own position into the state. A script that loads the
            # state without KeepStep continues from there.
            self._state.update(self._source.state_dict())
            self._other_keys_checksum = _checksum_other_keys(self._state)
        position = _ShufflePosition(
            self._seed_checksum,
            self._other_keys_checksum,
            self._rows_handed_out - oldest.handed_out,
            self._checksum,
            oldest.start,
        )
        self._state["type"] = f"{self._plain_type}{_SEPARATOR}{position.as_text()}"
        return True

    def _oldest_round(self) -> _ShuffleRound:
        """Forget the rounds whose rows have all left, up to the first that still has one."""
        for number in list(self._rounds)[:-1]:
            if self._rounds[number].buffered:
                break
            del self._rounds[number]
        return next(iter(self._rounds.values()))

    def _finish_seek_if_reached(self, target: _ShufflePosition) -> None:
        """End the seek once enough rows are dropped. Raises SeekFailed if they were other rows."""
        if self._rows_handed_out < target.handed_out:
            return
        reached = (self._seed_checksum, self._rows_handed_out, self._checksum)
        if reached != (target.seed, target.handed_out, target.checksum):
            raise SeekFailed
        self._seek_target = None


def _mark_rows(table: pa.Table, round_number: int) -> pa.Table:
    return table.append_column(_ROUND_COLUMN, pa.array(np.full(len(table), round_number)))


def _hash_rows(table: pa.Table) -> list[int]:
    """Hash a copy of the rows, because the buffers of a slice also hold its neighbors."""
    return [
        Xxh3(batch.serialize()).intdigest()
        for batch in table.take(np.arange(len(table))).combine_chunks().to_batches()
    ]


def _checksum_other_keys(state: dict[str, Any]) -> int:
    """Return a checksum of a shuffle's state without ``type``, which holds our position."""
    return update_checksum(_to_json(state | {"type": None}), 0)


def _to_json(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=np.ndarray.tolist)
