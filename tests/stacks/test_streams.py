"""Streams of Hugging Face ``datasets`` continue with the right sample, and read little again if they can seek."""

import json
import os
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import Any

import datasets
import pytest
from datasets.distributed import split_dataset_by_node
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import BertTokenizer
from trl import pack_dataset

from keepstep.dataloading.streams import ExactStream, can_seek
from keepstep.run.stages.restore import find_indivisible_part
from keepstep.system.shared_memory import create_memory_file
from tests.keepstep.local_runs import note_texts, plain_run, resumed_run

ROWS = 600
READS = create_memory_file("reads")  # a counter in memory would keep the stream from seeking


def pop_read_count() -> int:
    """Return the number of rows tokenized since the last call."""
    count = os.fstat(READS).st_size
    os.ftruncate(READS, os.lseek(READS, 0, os.SEEK_SET))
    return count


def tokenize(row: dict[str, Any]) -> dict[str, Any]:
    os.write(READS, b".")
    return {"input_ids": [row["n"]] * (1 + row["n"] % 3)}


def group_into_blocks(rows: dict[str, Any]) -> dict[str, Any]:
    tokens = [token for row in rows["input_ids"] for token in row]
    return {"input_ids": [tokens[i : i + 3] for i in range(0, len(tokens), 3)]}


def without_duplicates(stream: Any) -> Any:
    is_new = make_duplicate_filter()
    return stream.filter(lambda row: is_new(row["input_ids"][0]))


def make_duplicate_filter() -> Callable[[int], bool]:
    state: Any = {"seen": set()}  # the only duplicates are the last rows, which no check right after a seek would notice
    return lambda n: (key := n % (ROWS - 5)) not in state["seen"] and not state["seen"].add(key)


def generated_without_duplicates(_: Any) -> Any:
    is_new = make_duplicate_filter()

    def rows(firsts: list[int]) -> Any:
        return ({"n": n} for first in firsts for n in range(first, first + 100) if is_new(n))

    return datasets.IterableDataset.from_generator(rows, gen_kwargs={"firsts": [*range(0, ROWS, 100)]}).map(tokenize)


def with_tokenizer(stream: Any) -> Any:
    tokenizer = BertTokenizer()  # its first call changes its settings
    return stream.map(lambda row: {"more": tokenizer(str(row), truncation=True, max_length=4)["input_ids"]})


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = tmp_path_factory.mktemp("corpus")
    for first in range(0, ROWS, 100):
        (folder / f"{first}.jsonl").write_text("".join(f"{json.dumps({'n': n})}\n" for n in range(first, first + 100)))
    return datasets.load_dataset(str(folder), split="train", streaming=True, cache_dir=str(tmp_path_factory.mktemp("cache")))


@pytest.fixture
def named_stage(monkeypatch: pytest.MonkeyPatch) -> None:
    """For a test that resumes from another line."""
    monkeypatch.setenv("KEEPSTEP_STAGE", "test")


@pytest.fixture
def stream(files: Any) -> Any:
    return files.map(tokenize, remove_columns="n")


@pytest.mark.parametrize(
    ("build", "seeks"),
    [
        pytest.param(lambda rows: rows, True, id="map"),
        pytest.param(lambda rows: rows.skip(7).filter(lambda row: row["input_ids"][0] % 5).with_format("torch"), True, id="filter"),
        pytest.param(lambda rows: rows.map(group_into_blocks, batched=True, batch_size=17), True, id="batched"),
        pytest.param(lambda rows: pack_dataset(rows, 4, map_kwargs={"batch_size": 30}), True, id="packed"),
        pytest.param(lambda rows: pack_dataset(rows, 4, "wrapped", {"batch_size": 30}), True, id="packed by wrapping"),
        pytest.param(lambda rows: split_dataset_by_node(rows, 1, 4), True, id="split"),
        pytest.param(lambda rows: rows.shuffle(seed=1, buffer_size=30), True, id="shuffled"),
        pytest.param(
            lambda rows: rows.shuffle(seed=1, buffer_size=30).map(group_into_blocks, batched=True, batch_size=17),
            True,
            id="shuffled, then batched",
        ),
        pytest.param(lambda rows: rows.take(550), False, id="take"),
        pytest.param(without_duplicates, False, id="filter with state"),
        pytest.param(generated_without_duplicates, False, id="generator with state"),
        pytest.param(with_tokenizer, True, id="tokenizer"),
    ],
)
def test_many_restarts_give_each_sample_once(stream: Any, build: Callable[[Any], Any], seeks: bool) -> None:
    expected = [*map(repr, build(stream))]
    found, state, warnings, reads = [], {}, [], []
    for _ in range(12):
        pop_read_count()
        exact = ExactStream(build(stream), warnings.append)
        exact.load_state_dict(state)
        found += map(repr, islice(exact, len(expected) // 11 + 1))
        state = exact.state_dict()
        reads.append(pop_read_count())
    assert (found, warnings) == (expected, [])
    assert max(reads) < 330 if seeks else max(reads) >= 550, reads


def train(run: Any, data: Any, workers: int, steps: int) -> list[Any]:
    run.restore(data=(loader := StatefulDataLoader(data, 10, collate_fn=list, num_workers=workers)))
    found = []
    while run.steps < steps:
        for batch in islice(loader, steps - run.steps):
            found.append(batch)
            run.step()
    run.close()
    return found


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("shuffled", [False, True])
@pytest.mark.usefixtures("named_stage")
def test_a_stateful_loader_continues_its_stream(shm: Path, stream: Any, workers: int, shuffled: bool) -> None:
    data = stream.shuffle(seed=1, buffer_size=10) if shuffled else stream
    epoch = list(StatefulDataLoader(data, 10, collate_fn=list, num_workers=workers))
    found = train(plain_run(shm), data, workers, 51)
    pop_read_count()
    found += train(resumed_run(shm, 51), data, workers, 54)
    assert pop_read_count() < 330
    assert found + train(resumed_run(shm, 54), data, workers, 70) == (epoch * 2)[:70]
    assert not note_texts(shm, "StateNotSaved")


@pytest.mark.usefixtures("named_stage")
def test_another_order_after_the_restart_is_reported(shm: Path, stream: Any) -> None:
    train(plain_run(shm), stream.shuffle(seed=1), 0, 5)
    train(resumed_run(shm, 5), stream.shuffle(seed=2), 0, 6)
    assert "The stream of data gave other samples" in note_texts(shm, "StateNotSaved")


def test_a_state_that_the_dataset_saved_itself_still_loads(stream: Any) -> None:
    list(islice(stream, 150))
    state = stream.state_dict()
    for number in (150, 151):
        (exact := ExactStream(stream)).load_state_dict(state)
        assert next(iter(exact))["input_ids"][0] == number
        state = exact.state_dict()


def test_a_bare_stream_gets_a_warning_and_refuses_a_resize(shm: Path, stream: Any) -> None:
    plain_run(shm).restore(data=stream)
    assert "leaves out buffered samples" in note_texts(shm, "StateNotSaved")
    assert "would skip or repeat samples" in str(find_indivisible_part({"data": stream}))


def test_a_library_version_without_the_private_attributes_gets_a_warning(shm: Path) -> None:
    stream = datasets.Dataset.from_dict({"n": range(8)}).to_iterable_dataset()
    assert can_seek(stream)
    del stream._starting_state_dict
    assert not can_seek(stream)
    loader = StatefulDataLoader(range(8))
    del loader._initial_iter_for_state_dict
    plain_run(shm).restore(rows=loader, stream=StatefulDataLoader(stream))
    assert note_texts(shm, "StateNotSaved").count("with this version of torchdata or datasets") == 2
