"""A shuffled stream seeks to the right sample, whatever comes before and after the shuffle."""

from collections.abc import Callable, Iterator
from itertools import accumulate, islice, pairwise
from typing import Any

import datasets
import numpy as np
import pyarrow as pa
import pytest
from datasets.distributed import split_dataset_by_node
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st
from torchdata.stateful_dataloader import StatefulDataLoader

from keepstep.dataloading.seek_checks import SeekFailed
from keepstep.dataloading.streams import OTHER_SAMPLES_WARNING, ExactStream, can_seek

OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "map": lambda stream: stream.map(lambda row: {"n": row["n"] + 1}),
    "filter": lambda stream: stream.filter(lambda row: row["n"] % 5),
    "batched": lambda stream: stream.map(lambda rows: {"n": rows["n"][::2]}, batched=True, batch_size=17),
    "format": lambda stream: stream.with_format("numpy"),
    "select": lambda stream: stream.select_columns("n"),
    "shuffle": lambda stream: stream.shuffle(generator=np.random.Generator(np.random.MT19937(1)), buffer_size=9, max_buffer_input_shards=1),
}
operations = st.lists(st.sampled_from(list(OPERATIONS)), max_size=2, unique=True)


def numbers(spans: list[tuple[int, int]]) -> Iterator[Any]:
    return ({"n": n} for span in spans for n in range(*span))


def generator_stream(sizes: list[int]) -> Any:
    spans = [*pairwise(accumulate(sizes, initial=0))]
    return datasets.IterableDataset.from_generator(numbers, gen_kwargs={"spans": spans})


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
        stream = (
            datasets.Dataset.from_dict({"n": range(sum(sizes))}).to_iterable_dataset(len(sizes)) if in_tables else generator_stream(sizes)
        )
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


def shuffled(in_tables: bool, rows: int = 3000, changed: int = -1, seed: int = 1) -> Any:
    stream = datasets.Dataset.from_dict({"n": [-1 if n == changed else n for n in range(rows)]}).to_iterable_dataset()
    stream = stream if in_tables else datasets.IterableDataset.from_generator(stream.__iter__)
    return stream.shuffle(seed=seed, buffer_size=1000).with_format("numpy" if in_tables else None)


@pytest.mark.parametrize("in_tables", [False, True])
@pytest.mark.parametrize("change", [{"changed": 990}, {"rows": 1200}, {"seed": 2}], ids=str)
def test_a_position_fits_only_its_own_stream(in_tables: bool, change: dict[str, int]) -> None:
    list(islice(ExactStream(stream := shuffled(in_tables)), 1100))
    (exact := ExactStream(shuffled(in_tables, **change))).load_state_dict(stream.state_dict())
    with pytest.raises(SeekFailed, match="Keep its files and seed unchanged"):
        next(iter(exact))


def test_a_failed_seek_reads_the_stream_again_and_warns() -> None:
    warnings: list[str] = []
    (exact := ExactStream(shuffled(True, seed=2), warnings.append)).load_state_dict(state_after(shuffled(True), 1100))
    assert list(exact) == list(shuffled(True, seed=2))[1100:]
    assert warnings == [OTHER_SAMPLES_WARNING]


@pytest.mark.parametrize("change", [{"files": 4}, {"buffer_size": 8}, {"seed": 2}], ids=str)
@pytest.mark.parametrize("form", [None, "arrow"])
def test_a_changed_stream_warns_whatever_its_samples_are(form: str | None, change: dict[str, int]) -> None:
    def build(files: int = 3, buffer_size: int = 20, seed: int = 1) -> Any:
        return generator_stream([200] * files).shuffle(seed=seed, buffer_size=buffer_size).with_format(form)

    warnings: list[str] = []
    (exact := ExactStream(build(**change), warnings.append)).load_state_dict(state_after(build(), 300))
    assert list(exact) == list(build(**change))[300:]
    assert warnings == [OTHER_SAMPLES_WARNING]


def test_a_position_is_ignored_after_the_library_has_read_on(capsys: pytest.CaptureFixture[str]) -> None:
    (plain := generator_stream([3000]).shuffle(seed=1, buffer_size=20)).load_state_dict(state_after(plain, 300))
    seen = {row["n"] for row in islice(plain, 2000)}
    (exact := ExactStream(generator_stream([3000]).shuffle(seed=1, buffer_size=20))).load_state_dict(plain.state_dict())
    assert (rest := {row["n"] for row in exact})
    assert not rest & seen
    assert "shuffle buffer are skipped" in capsys.readouterr().err


@pytest.mark.parametrize("in_tables", [False, True])
def test_workers_seek_in_their_own_shards(capfd: pytest.CaptureFixture[str], in_tables: bool) -> None:
    def loader() -> Any:
        stream = datasets.Dataset.from_dict({"n": range(800)}).to_iterable_dataset(4) if in_tables else generator_stream([200] * 4)
        stream = stream.shuffle(seed=1, buffer_size=20).map(dict)  # a lambda could not be sent to the workers
        return StatefulDataLoader(ExactStream(stream), 10, collate_fn=list, num_workers=2)

    list(islice(before := loader(), 51))
    (after := loader()).load_state_dict(before.state_dict())
    assert list(after) == list(loader())[51:]
    assert "again" not in capfd.readouterr().out


def test_columns_of_any_kind_seek(capsys: pytest.CaptureFixture[str]) -> None:
    def build() -> Any:
        table = pa.table(
            {"n": range(600), "beyond Python": pa.array([2**60] * 600, pa.timestamp("us")), "gaps": [None, [{"a": "b"}]] * 300}
        )
        table = table.cast(table.schema.set(0, table.schema[0].with_nullable(False)))
        return datasets.Dataset(table).to_iterable_dataset(3).shuffle(seed=1, buffer_size=50).select_columns("n").with_format("numpy")

    (exact := ExactStream(build())).load_state_dict(state_after(build(), 400))
    assert list(exact) == list(build())[400:]
    assert "again" not in capsys.readouterr().out


def test_the_library_loads_our_state_as_it_loads_its_own() -> None:
    def following(state: Any) -> list[Any]:
        (stream := generator_stream([200] * 3).shuffle(seed=1, buffer_size=20)).load_state_dict(state)
        return list(stream)

    list(islice(plain := generator_stream([200] * 3).shuffle(seed=1, buffer_size=20), 300))
    assert following(state_after(generator_stream([200] * 3).shuffle(seed=1, buffer_size=20), 300)) == following(plain.state_dict())


def test_an_untested_version_reads_the_stream_again(monkeypatch: pytest.MonkeyPatch) -> None:
    assert can_seek(stream := generator_stream([5]).shuffle(seed=1))
    monkeypatch.setattr(datasets, "__version__", "5.10.0")
    assert not can_seek(stream)
