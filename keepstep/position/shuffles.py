"""Gives the shuffle of a streaming dataset a position, without saving its buffer.

``datasets`` shuffles in rounds: it fills its buffer, permutes it, and hands out all but half. So each row leaves after a few rounds. We
remember where the oldest round with a row still in the buffer began. A restart seeks to there, fills the buffer with stand-ins for the
older rows, and drops what it has handed out since. That reads about ``buffer_size * (1 + log2(buffer_size) / 2)`` rows again.

The library's own code still decides the order. Import this module only if the script uses ``datasets``.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from copy import copy, deepcopy
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
from datasets.iterable_dataset import BufferShuffledExamplesIterable

from keepstep.frameworks.internals import require
from keepstep.position.checksums import SeekFailed, checksum_of

_ROUND = "keepstep round"  # a column, only inside the buffer
_STAND_IN = -1  # in place of a round's number
# The position is part of the state's ``type``, which the library never reads. It refuses a state with keys that it does not know.
_SEPARATOR = "|"


def with_seeking_shuffles(operation: Any) -> Any:
    """Return a copy of a chain of operations, in which each shuffle has a position."""
    if (source := getattr(operation, "ex_iterable", None)) is None:
        return operation
    operation = _Shuffle.of(operation) if type(operation) is BufferShuffledExamplesIterable else copy(operation)
    operation.ex_iterable = with_seeking_shuffles(source)
    return operation


class _Shuffle(BufferShuffledExamplesIterable):  # type: ignore[misc]
    @classmethod
    def of(cls, plain: Any) -> _Shuffle:
        require("datasets", BufferShuffledExamplesIterable=plain)
        return cls(plain.ex_iterable, plain.buffer_size, plain.generator)

    def shift_rngs(self, *args: Any, **options: Any) -> _Shuffle:
        return self.of(super().shift_rngs(*args, **options))

    def shuffle_data_sources(self, *args: Any, **options: Any) -> _Shuffle:
        return self.of(super().shuffle_data_sources(*args, **options))

    def shard_data_sources(self, *args: Any, **options: Any) -> _Shuffle:
        return self.of(super().shard_data_sources(*args, **options))

    def _init_state_dict(self) -> dict[str, Any]:
        self._state_dict: dict[str, Any] = deepcopy(self.ex_iterable._init_state_dict())
        return self._state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        self._init_state_dict().update(deepcopy(state_dict))
        return self._state_dict

    def __iter__(self) -> Iterator[Any]:
        return _Pass(self).rows()

    def _iter_arrow(self) -> Iterator[Any]:
        return _Pass(self).tables()


@dataclass
class _Round:
    start: str  # JSON: the source's state, the generator's state, the rows in the buffer, and the checksum
    handed_out: int  # rows of this pass, before the round
    buffered: int = 0  # its own rows that are still in the buffer


class _Pass:
    """Stands on both sides of the library's shuffle. It marks each row with its round, and counts the marks that come out.

    Its iterators raise SeekFailed if the source gives other rows than before the restart."""

    def __init__(self, shuffle: _Shuffle) -> None:
        self._source, self._state, self._generator = shuffle.ex_iterable, shuffle._state_dict, deepcopy(shuffle.generator)
        self._kind, _, position = self._state["type"].partition(_SEPARATOR)
        fresh = [self._state, self._generator.bit_generator.state, 0, 0], 0, 0  # also for a state that the library saved itself
        start, self._dropped, self._expected = json.loads(position) if position else fresh
        source, self._generator.bit_generator.state, self._stand_ins, self._checksum = start
        self._source.load_state_dict(source)
        self._rounds: dict[int, _Round] = {}
        self._number, self._taken, self._handed_out = -1, self._stand_ins, 0
        self._shuffle = BufferShuffledExamplesIterable(self, shuffle.buffer_size, self)

    def __deepcopy__(self, _: Any) -> Any:
        return self._generator  # the shuffle copies its generator, and we must see that copy

    def rows(self) -> Iterator[Any]:
        for number, row in self._shuffle:
            if self._hand_out({number: 1}):
                yield row
        self._confirm_seek()

    def tables(self) -> Iterator[Any]:
        for key, table in self._shuffle._iter_arrow():
            if self._hand_out(Counter(table[_ROUND].to_numpy().tolist())):
                yield key, table.drop_columns(_ROUND)
        self._confirm_seek()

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
                yield key, _marked(table.take(np.zeros(missing, int)), _STAND_IN)
                missing = 0
            self._take(len(table), table.slice(0, 1).to_pylist())
            yield key, _marked(table, self._number)

    def _in_rounds(self, items: Iterable[Any]) -> Iterator[Any]:
        self._begin_round()
        for item in items:
            yield item
            if self._handed_out > self._rounds[self._number].handed_out:
                self._begin_round()

    def _begin_round(self) -> None:
        self._number += 1
        start = [self._source.state_dict(), self._generator.bit_generator.state, self._taken - self._handed_out, self._checksum]
        self._rounds[self._number] = _Round(json.dumps(start, default=np.ndarray.tolist), self._handed_out)

    def _take(self, count: int, sample: Any) -> None:
        self._rounds[self._number].buffered += count
        self._taken += count
        self._checksum = checksum_of([count, sample], self._checksum)

    def _hand_out(self, counts: Mapping[int, int]) -> bool:
        """Count rows that leave the buffer, by their round. Return whether they are new, and if so, update the position."""
        while (first := next(iter(self._rounds))) < self._number and not self._rounds[first].buffered:
            del self._rounds[first]
        if is_new := self._handed_out >= self._dropped:
            self._confirm_seek()
            if self._handed_out == self._rounds[self._number].handed_out:
                self._state.update(self._source.state_dict())  # for a script that loads this state without KeepStep
        for number, count in counts.items():
            self._handed_out += count
            if number != _STAND_IN:
                self._rounds[number].buffered -= count
            elif is_new:
                raise SeekFailed
        if is_new:
            oldest = self._rounds[first]
            self._state["type"] = f"{self._kind}{_SEPARATOR}[{oldest.start}, {self._handed_out - oldest.handed_out}, {self._checksum}]"
        elif (self._handed_out, self._checksum) == (self._dropped, self._expected):
            self._dropped = 0
        return is_new

    def _confirm_seek(self) -> None:
        if self._dropped:
            raise SeekFailed


def _marked(table: Any, number: int) -> Any:
    return table.append_column(_ROUND, pa.array(np.full(len(table), number)))
