"""A shuffled stream seeks to the right sample, whatever comes before and after the shuffle."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import accumulate, islice, pairwise
from typing import Any

import datasets
import numpy as np
import pytest
from datasets.distributed import split_dataset_by_node
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from keepstep.position.checksums import SeekFailed
from keepstep.position.streams import ExactStream, can_seek

OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "map": lambda stream: stream.map(lambda row: {"n": row["n"] + 1}),
    "filter": lambda stream: stream.filter(lambda row: row["n"] % 5),
    "batched": lambda stream: stream.map(lambda rows: {"n": rows["n"][::2]}, batched=True, batch_size=17),
    "format": lambda stream: stream.with_format("numpy"),
    "select": lambda stream: stream.select_columns("n"),
    "shuffle": lambda stream: stream.shuffle(generator=np.random.Generator(np.random.MT19937(1)), buffer_size=9, max_buffer_input_shards=1),
}
operations = st.lists(st.sampled_from(list(OPERATIONS)), max_size=2, unique=True)


def numbers(spans: list[tuple[int, int]], missing: int = -1) -> Iterator[Any]:
    return ({"n": n} for span in spans for n in range(*span) if n != missing)


def source(sizes: list[int], missing: int = -1) -> Any:
    spans = [*pairwise(accumulate(sizes, initial=0))]
    return datasets.IterableDataset.from_generator(numbers, gen_kwargs={"spans": spans, "missing": missing})


def state_after(stream: Any, count: int) -> Any:
    list(islice(exact := ExactStream(stream), count))
    return exact.state_dict()


@settings(max_examples=60, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(
    sizes=st.lists(st.sampled_from([1, 5, 40, 101, 150]), min_size=1, max_size=12),
    in_tables=st.booleans(),
    around=st.tuples(operations, operations),
    buffer=st.sampled_from([1, 2, 7, 50, 1000]),
    epoch=st.sampled_from([0, 2]),
    ranks=st.integers(1, 3),
    steps=st.integers(40, 150),
)
def test_restarts_keep_the_librarys_order_without_starting_over(
    capsys: pytest.CaptureFixture[str], sizes: list[int], in_tables: bool, around: Any, buffer: int, epoch: int, ranks: int, steps: int
) -> None:
    def build() -> Any:
        stream = datasets.Dataset.from_dict({"n": range(sum(sizes))}).to_iterable_dataset(len(sizes)) if in_tables else source(sizes)
        for name in (*around[0], None, *around[1]):
            stream = OPERATIONS[name](stream) if name else stream.shuffle(seed=1, buffer_size=buffer)
        (stream := split_dataset_by_node(stream, ranks - 1, ranks)).set_epoch(epoch)
        return stream

    assume(expected := [*map(repr, build())])
    found, state, warnings = [], {}, []
    for _ in range(len(expected) // steps + 1):
        (exact := ExactStream(build(), warnings.append)).load_state_dict(state)
        found += map(repr, islice(exact, steps))
        state = exact.state_dict()
    assert (found, warnings) == (expected, [])
    assert max((int(line.split()[-3]) for line in capsys.readouterr().out.splitlines()), default=0) < 130


def test_a_seek_notices_one_missing_row_in_one_of_many_files() -> None:
    state = state_after(source([1000] * 10).shuffle(seed=1), 6000)
    changed = source([1000] * 10, missing=590).shuffle(seed=1)  # read, but not yet handed out
    warnings: list[str] = []
    (exact := ExactStream(changed, warnings.append)).load_state_dict(state)
    assert warnings or list(exact) == list(changed)[6000:]


def test_a_state_with_a_position_that_does_not_fit_is_refused() -> None:
    list(islice(ExactStream(stream := source([500]).shuffle(seed=1, buffer_size=20)), 300))
    (exact := ExactStream(source([500], missing=290).shuffle(seed=1, buffer_size=20))).load_state_dict(stream.state_dict())
    with pytest.raises(SeekFailed, match="Keep its files and seed unchanged"):
        next(iter(exact))


def test_the_library_loads_our_state_as_it_loads_its_own() -> None:
    def following(state: Any) -> list[Any]:
        (stream := source([200] * 3).shuffle(seed=1, buffer_size=20)).load_state_dict(state)
        return list(stream)

    list(islice(plain := source([200] * 3).shuffle(seed=1, buffer_size=20), 300))
    assert following(state_after(source([200] * 3).shuffle(seed=1, buffer_size=20), 300)) == following(plain.state_dict())


def test_an_untested_version_reads_the_stream_again(monkeypatch: pytest.MonkeyPatch) -> None:
    assert can_seek(stream := source([5]).shuffle(seed=1))
    monkeypatch.setattr(datasets, "__version__", "5.10.0")
    assert not can_seek(stream)
