"""Metrics on their way from a rank's buffer through the agent's recorder into storage, and back."""

import io
import math
import os
import random
import shutil
import threading
import zlib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from keepstep.protocol.status_page import MAX_STEP
from keepstep.run.metric_buffer import CAPACITY, MAX_NAMES
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from tests.workers.metrics.recording import Node
from tests.workers.metrics.recording import node as node  # a fixture
from workers.metrics import history, recorder
from workers.metrics.history import SegmentStore
from workers.metrics.segment import (
    COUNT,
    MAX,
    MEAN,
    MIN,
    STEP,
    DamagedSegmentError,
    SeriesArray,
    build_series,
    choose_level,
    coarsen_series,
    decode_segment,
)

NAN = math.nan


def series_of(values: dict[int, float]) -> SeriesArray:
    steps = np.array([*values], float)
    return build_series(steps, 1e9 + steps / 4, np.array([*values.values()], float))


@pytest.mark.parametrize(
    ("values", "points", "expected"),
    [
        ({1: 1, 2: 3, 3: 8}, 3, [[1, 1, 1, 1], [2, 3, 3, 3], [3, 8, 8, 8]]),
        ({1: 1, 2: 3, 3: 8}, 2, [[2, 2, 1, 3], [3, 8, 8, 8]]),
        ({1: 1, 2: 3, 3: 8}, 1, [[3, 4, 1, 8]]),
        ({1: 1, 2: 3, MAX_STEP: 8}, 2, [[2, 2, 1, 3], [MAX_STEP, 8, 8, 8]]),
        ({1: 1, 2: NAN, 3: -math.inf, 4: 1e300}, 2, [[2, NAN, 1, 1], [4, NAN, NAN, NAN]]),
    ],
)
def test_a_bucket_has_the_mean_minimum_and_maximum_of_its_steps(values: dict[int, float], points: int, expected: list[list[float]]) -> None:
    series = series_of(values)
    np.testing.assert_equal(coarsen_series(series, choose_level(series, points))[:, [STEP, MEAN, MIN, MAX]], expected)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_any_range_equals_the_steps_that_count_after_restarts_and_rollbacks(node: Node, seed: int) -> None:
    chance, truth, step = random.Random(seed), dict[int, dict[str, float]](), 0
    for generation in range(1, 13):
        step = max(0, step - chance.choice([0, 1, 30, 2000]))
        truth = {known: values for known, values in truth.items() if known <= step}
        node.restart_rank(generation)
        for _ in range(2):
            steps = range(step + 1, (step := step + chance.choice([1, 50, 1500])) + 1)
            truth |= {new: {"loss": chance.random()} | ({} if new % 97 else {"rare": generation}) for new in steps}
            node.train(steps, truth.__getitem__)
            chance.choice([node.read, node.restart_agent])()
    for points in (1, 7, 100, 1000, 10_000):
        for first, last in ((0, MAX_STEP), sorted(chance.sample(range(step + 1), 2))):
            found = node.read(first, last, points)
            for name in ("loss", "rare"):
                series = series_of({at: values[name] for at, values in truth.items() if name in values and first <= at <= last})
                np.testing.assert_allclose(
                    found.get(name, series[:0]), coarsen_series(series, choose_level(series, points)), rtol=0, atol=1e-5
                )
    assert os.listdir(node.shm) == ["metrics-12"]


def test_a_rollback_removes_steps_before_the_next_value_arrives(node: Node) -> None:
    node.train(range(1, 10))
    node.restart_rank(2)
    node.train([3], lambda _: {})
    assert node.read()["loss"][:, STEP].tolist() == [1, 2]


@pytest.mark.slow
def test_a_stale_attempt_changes_nothing_in_an_object_store(tmp_path: Path, s3_url: str) -> None:
    old, new = Node(tmp_path / "old", s3_url), Node(tmp_path / "new", s3_url, attempt=2)
    old.restart_rank(7)  # the server did not see this generation, so the next attempt has a lower one
    old.train([1])
    old.read()
    new.train([3, 4], lambda _: {"loss": -1})
    assert new.read()["loss"][:, MEAN].tolist() == [1, -1, -1]
    old.train(range(2, 9))
    assert old.read()["loss"][:, MEAN].tolist() == [1, 2, -1, -1]


@pytest.mark.slow
def test_the_buffer_bridges_an_outage_until_it_is_full_and_then_wraps(node: Node) -> None:
    def wide(step: int) -> dict[str, float]:
        return dict.fromkeys(map(str, range(100)), step)

    fit = CAPACITY // 100
    Path(node.storage).touch()
    node.train(range(1, fit + 1), wide)
    with pytest.raises(NotADirectoryError):
        node.read()
    assert not node.warnings
    node.train([fit + 1], wide)
    assert node.warnings == {"full"}
    Path(node.storage).unlink()
    node.read()
    node.restart_agent()
    node.train(range(fit + 2, 4000), wide)
    assert sum(map(len, node.read().values())) <= history.MAX_ANSWER
    for name in ("0", "99"):
        found = SegmentStore(node.storage).overview([name], 0, MAX_STEP, 10_000)[name]
        assert found[:, STEP].tolist() == found[:, MEAN].tolist() == [*range(1, fit + 1), *range(fit + 2, 4000)]


@pytest.mark.slow
def test_old_segments_merge_into_buckets_that_keep_spikes(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "MAX_SEGMENTS", 5)
    monkeypatch.setattr(history, "MAX_POINTS", 16)
    folder = Path(node.storage, "metrics")
    for generation in range(20):
        node.restart_rank(generation)
        node.train(range(generation * 50 + 1, generation * 50 + 61), lambda step: {"loss": 99 if step == 77 else 1})
        node.read()
        assert len(os.listdir(folder)) <= 5
    SegmentStore(node.storage).write(1, 0, 1, {"loss": series_of({1: 1000})})  # a late writer, or an interrupted merge
    found = node.read()["loss"]
    assert (found[:, COUNT].sum(), found[:, MAX].max()) == (1010, 99)
    assert found[-210:, STEP].tolist() == [*range(801, 1011)]
    assert len(found) <= 210 + 16


def test_names_are_masked_and_limited(node: Node) -> None:
    node.train([1], lambda _: dict.fromkeys(["../ü\0", "", "\ud800", "key hunter2hunter2", "x" * 256], 1))
    assert set(node.read()) == {"../ü\0", "", "?", "key ***"}
    assert node.warnings == {"names"}
    for generation in (2, 3):
        node.restart_rank(generation)
        node.train(range(generation * 1000, generation * 1000 + 1000), lambda step: {"": 1, f"loss-{step}": 1})
    assert (len(node.read()), node.read()[""][:, COUNT].sum()) == (MAX_NAMES, 2001)


def blocks(*contents: bytes) -> bytes:
    return b"".join(len(block).to_bytes(4) + block for block in map(zlib.compress, contents))


DAMAGE: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda _: b"",
    "cut": lambda data: data[:40],
    "flipped": lambda data: data[:45] + bytes([data[45] ^ 1]) + data[46:],
    "bomb": lambda _: blocks(bytes(10**7)),
    "nested": lambda _: blocks(b"[" * 10**5, b""),
    "no name": lambda _: blocks(b"[[1, 0, 1, 1]]", bytes(20)),
    "huge step": lambda _: blocks(b'[["loss", 0, 1, 1]]', b"\x7f" * 20),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_segment_costs_only_its_own_steps(node: Node, damage: str) -> None:
    for step in (1, 2, 3):
        node.restart_rank(step)
        node.train([step])
    node.recorder.flush()
    file = Path(node.storage, "metrics", "a1-g2-s2.segment")
    file.write_bytes(DAMAGE[damage](file.read_bytes()))
    os.mkfifo(file.with_name("a9-g9-s1.segment"))
    assert node.read()["loss"][:, STEP].tolist() == [1, 3]


def test_training_continues_without_shared_memory(node: Node) -> None:
    node.shm.rmdir()
    node.train([1])
    node.shm.mkdir()
    node.train([2])
    assert (node.warnings, node.read()["loss"][:, STEP].tolist()) == ({"memory"}, [2])


def test_a_job_without_metrics_writes_nothing(node: Node) -> None:
    node.train([1], lambda _: {})
    assert (node.read(), Path(node.storage).exists()) == ({}, False)


def test_the_last_values_arrive_although_shared_memory_is_removed(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorder, "CLOSE_S", 60)
    node.train([1, 2])
    node.recorder.close()
    shutil.rmtree(node.shm)
    node.recorder.start()
    node.recorder.settle()
    assert len(SegmentStore(node.storage).page((), 0)[0]["loss"]) == 2


def test_hanging_storage_blocks_neither_rank_nor_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hangs, released = threading.Event(), threading.Event()
    monkeypatch.setattr(MemoryFileSystem, "makedirs", lambda *_, **__: (hangs.set(), released.wait()))
    monkeypatch.setattr(recorder, "CLOSE_S", 0.01)
    node = Node(tmp_path / "shm", f"memory://{tmp_path.name}")
    node.train([1])
    node.recorder.start()
    assert hangs.wait(60)
    node.train([2])
    node.recorder.close()
    node.recorder.settle()
    released.set()


def test_a_huge_index_is_not_parsed() -> None:
    blocks = [zlib.compress(data) for data in (b"[" + b" " * 1_000_000 + b"]", b"")]
    with pytest.raises(DamagedSegmentError):
        decode_segment(io.BytesIO(b"".join(len(block).to_bytes(4) + block for block in blocks)).read, summary=True)


def test_a_segment_that_repeats_a_step_cannot_enlarge_an_answer(tmp_path: Path) -> None:
    stored = SegmentStore(str(tmp_path))
    stored.write(1, 0, 1, {"loss": series_of({1: 1}).repeat(1000, axis=0)})
    assert len(stored.overview((), 0, MAX_STEP, 10)["loss"]) == 1
