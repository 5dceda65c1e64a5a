"""Gives the shuffle of a streaming dataset a position, without saving its buffer.

``datasets`` shuffles in rounds: it fills its buffer, permutes it, and hands out all but half. So
each row leaves after a few rounds. We remember where the oldest round with a row still in the
buffer began. A restart seeks to there, fills the buffer with stand-ins for the older rows, and
drops what it has handed out since. That reads about ``buffer_size * (1 + log2(buffer_size) / 2)``
rows again.

The library's own code still decides the order. Import this module only if the script uses
``datasets``.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from copy import copy, deepcopy
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import xxhash
from datasets.iterable_dataset import BufferShuffledExamplesIterable

from keepstep.dataloading.checksums import SeekFailed, update_checksum

_ROUND = "keepstep round"  # a column, only inside the buffer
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
    source = getattr(operation, "ex_iterable", None)
    if source is None:
        return operation
    operation = (
        _SeekableShuffle.of(operation)
        if type(operation) is BufferShuffledExamplesIterable
        else copy(operation)
    )
    operation.ex_iterable = make_shuffles_seekable(source)
    return operation


class _SeekableShuffle(BufferShuffledExamplesIterable):  # type: ignore[misc]
    @classmethod
    def of(cls, plain: Any) -> _SeekableShuffle:
        return cls(plain.ex_iterable, plain.buffer_size, plain.generator)

    def shift_rngs(self, *args: Any, **options: Any) -> _SeekableShuffle:
        return self.of(super().shift_rngs(*args, **options))

    def shuffle_data_sources(self, *args: Any, **options: Any) -> _SeekableShuffle:
        return self.of(super().shuffle_data_sources(*args, **options))

    def shard_data_sources(self, *args: Any, **options: Any) -> _SeekableShuffle:
        return self.of(super().shard_data_sources(*args, **options))

    def _init_state_dict(self) -> dict[str, Any]:
        self._state_dict: dict[str, Any] = deepcopy(self.ex_iterable._init_state_dict())
        return self._state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        self._init_state_dict().update(deepcopy(state_dict))
        return self._state_dict

    def __iter__(self) -> Iterator[Any]:
        return _ShufflePass(self).rows()

    @property
    def iter_arrow(self) -> Any:
        return self._tables if super().iter_arrow else None

    def _tables(self) -> Iterator[Any]:
        return _ShufflePass(self).tables()


class _ShufflePosition(NamedTuple):
    seed: int  # checksum of the generator at the start of the pass
    # Checksum of the state's other keys. If they have moved, the library has read on without us.
    beside: int
    handed_out: int  # rows since ``start``
    checksum: int  # of all rows that the source has given
    start: str  # of the oldest round that still has a row in the buffer

    def as_text(self) -> str:
        return _SEPARATOR.join(map(str, self))

    @classmethod
    def in_state(cls, state: dict[str, Any]) -> _ShufflePosition | None:
        if _SEPARATOR not in state["type"]:
            return None
        _, seed, beside, handed_out, checksum, start = state["type"].split(
            _SEPARATOR, len(cls._fields)
        )
        return (
            cls(int(seed), int(beside), int(handed_out), int(checksum), start)
            if int(beside) == _checksum_beside(state)
            else None
        )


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

    generator: Any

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
        self._bits, self._kind = (
            generator.bit_generator,
            self._state["type"].partition(_SEPARATOR)[0],
        )
        self._seed = update_checksum(_json(self._bits.state), 0)
        self._goal = _ShufflePosition.in_state(self._state)  # None once we have reached it
        if not self._goal and _checksum_beside(self._state) != _checksum_beside(
            self._source._init_state_dict()
        ):
            print(_BUFFER_LOST, flush=True)
        fresh: Any = self._state | {"type": self._kind}, self._bits.state, 0, 0
        source, self._bits.state, self._stand_ins, self._checksum = (
            json.loads(self._goal.start) if self._goal else fresh
        )
        self._source.load_state_dict(source)
        self._rounds: dict[int, _ShuffleRound] = {}
        self._number, self._taken, self._handed_out = -1, self._stand_ins, 0
        # None until the state shows the source's position in this round.
        self._beside: int | None = None
        self._shuffle = BufferShuffledExamplesIterable(
            self, shuffle.buffer_size, _UncopiedGenerator(generator)
        )

    def rows(self) -> Iterator[Any]:
        for number, row in self._shuffle:
            if self._hand_out({number: 1}):
                yield row
        if self._goal:
            raise SeekFailed

    def tables(self) -> Iterator[Any]:
        for key, table in self._shuffle.iter_arrow():
            if self._hand_out(Counter(table[_ROUND].to_numpy().tolist())):
                yield key, table.drop_columns(_ROUND)
        if self._goal:
            raise SeekFailed

    def __iter__(self) -> Iterator[Any]:
        """Feed the shuffle with rows."""
        yield from [(_STAND_IN, None)] * self._stand_ins
        for key, row in self._in_rounds(self._source):
            self._take(1, row)
            yield self._number, (key, row)

    def iter_arrow(self) -> Iterator[Any]:
        """Feed the shuffle with tables."""
        missing = self._stand_ins
        for key, table in self._in_rounds(self._source.iter_arrow()):
            if missing and len(table):  # only a real row shows the schema
                yield key, _mark_rows(table.take(pa.nulls(missing, pa.int64())), _STAND_IN)
                missing = 0
            self._take(len(table), _digests(table))
            yield key, _mark_rows(table, self._number)

    def _in_rounds(self, items: Iterable[Any]) -> Iterator[Any]:
        self._begin_round()
        for item in items:
            yield item
            if self._handed_out > self._rounds[self._number].handed_out:
                self._begin_round()

    def _begin_round(self) -> None:
        self._number = self._number + 1
        self._beside = None
        start = [
            self._source.state_dict(),
            self._bits.state,
            self._taken - self._handed_out,
            self._checksum,
        ]
        self._rounds[self._number] = _ShuffleRound(_json(start), self._handed_out)

    def _take(self, count: int, content: Any) -> None:
        self._rounds[self._number].buffered += count
        self._taken += count
        self._checksum = update_checksum(content, self._checksum)

    def _hand_out(self, counts: Mapping[int, int]) -> bool:
        """Count rows that leave the buffer, by their round.

        Return False if they had already left before the restart.
        """
        oldest = self._oldest_round()
        self._handed_out += sum(counts.values())
        for number in counts.keys() - {_STAND_IN}:
            self._rounds[number].buffered -= counts[number]
        if self._goal:
            self._approach(self._goal)
            return False
        if self._beside is None:
            # For a script that loads this state without KeepStep.
            self._state.update(self._source.state_dict())
            self._beside = _checksum_beside(self._state)
        position = _ShufflePosition(
            self._seed,
            self._beside,
            self._handed_out - oldest.handed_out,
            self._checksum,
            oldest.start,
        )
        self._state["type"] = f"{self._kind}{_SEPARATOR}{position.as_text()}"
        return True

    def _oldest_round(self) -> _ShuffleRound:
        """Forget the rounds whose rows have all left, up to the first that still has one."""
        for number in list(self._rounds)[:-1]:
            if self._rounds[number].buffered:
                break
            del self._rounds[number]
        return next(iter(self._rounds.values()))

    def _approach(self, goal: _ShufflePosition) -> None:
        if self._handed_out >= goal.handed_out:
            if (self._seed, self._handed_out, self._checksum) != (
                goal.seed,
                goal.handed_out,
                goal.checksum,
            ):
                raise SeekFailed
            self._goal = None


def _mark_rows(table: Any, number: int) -> Any:
    return table.append_column(_ROUND, pa.array(np.full(len(table), number)))


def _digests(table: Any) -> list[int]:
    """Hash a copy of the rows, because the buffers of a slice also hold its neighbors."""
    return [
        xxhash.xxh3_64_intdigest(batch.serialize())
        for batch in table.take(np.arange(len(table))).combine_chunks().to_batches()
    ]


def _checksum_beside(state: dict[str, Any]) -> int:
    return update_checksum(_json(state | {"type": None}), 0)


def _json(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=np.ndarray.tolist)
