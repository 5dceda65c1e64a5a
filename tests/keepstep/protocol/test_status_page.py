"""The status page: the agent reads what a rank wrote, even during a write and after the rank is gone."""

import contextlib
import json
import math
import random
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.protocol import status_page as layout
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import RING_STEPS, SIZE, StatusPage


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "board-0"


@pytest.fixture
def status_page(path: Path) -> Iterator[StatusPage]:
    made = StatusPage.create(path, 3, 4711)
    yield made
    made.close()


def test_the_agent_reads_what_the_rank_wrote(status_page: StatusPage, path: Path) -> None:
    status_page.attach()
    status_page.restored(40)
    status_page.phase(RankPhase.EVAL)
    status_page.finish_step(41, 1000.25)
    status_page.finish_step(42, 1000.5)
    status_page.metrics({"loss": 0.5, "lr": 1e-3})
    status_page.failed()
    seen = StatusPage.open(path).read()
    assert (seen.reports_steps, seen.restored, seen.phase, seen.step, seen.step_at) == (True, 40, RankPhase.EVAL, 42, 1000.5)
    assert (seen.steps, seen.first_step_at, seen.metrics) == (((41, 1000.25), (42, 1000.5)), 1000.25, {"loss": 0.5, "lr": 1e-3})
    assert seen.restored_at is not None
    assert seen.failed_at is not None
    assert seen.restored_at <= seen.phase_at <= seen.failed_at


@pytest.mark.parametrize("steps", [1, RING_STEPS - 1, RING_STEPS, RING_STEPS + 1, 5 * RING_STEPS + 7])
def test_the_ring_keeps_the_newest_steps_in_order(status_page: StatusPage, steps: int) -> None:
    for step in range(1, steps + 1):
        status_page.finish_step(step, 1000.0 + step)
    seen = status_page.read()
    assert seen.steps == tuple((s, 1000.0 + s) for s in range(max(1, steps - RING_STEPS + 1), steps + 1))
    assert (seen.step, seen.first_step_at) == (steps, 1001.0)


def test_names_of_metrics_come_as_text_that_every_encoder_takes(status_page: StatusPage) -> None:
    status_page.metrics({"loß\udcff": 1.0})
    assert status_page.read().metrics == {"loß?": 1.0}


def test_torn_metrics_are_dropped(status_page: StatusPage) -> None:
    status_page.metrics({"loss": 1.0})
    sequence = struct.unpack_from("<Q", status_page._memory, layout._AT_METRICS_SEQUENCE)[0]
    struct.pack_into("<Q", status_page._memory, layout._AT_METRICS_SEQUENCE, sequence + 1)
    assert status_page.read().metrics == {}
    struct.pack_into("<Q", status_page._memory, layout._AT_METRICS_SEQUENCE, sequence + 2)
    assert status_page.read().metrics == {"loss": 1.0}


def test_too_many_metrics_are_refused_with_the_limit(status_page: StatusPage) -> None:
    capacity = layout._METRICS_CAPACITY
    overhead = len(json.dumps([{"": 1.0}, {}]))
    status_page.metrics({"k" * (capacity - overhead): 1.0})
    assert list(status_page.read().metrics.values()) == [1.0]
    with pytest.raises(ValueError, match=f"metrics: {capacity + 1} bytes as JSON, but the limit is {capacity}. Pass fewer values"):
        status_page.metrics({"k" * (capacity - overhead + 1): 1.0})
    assert list(status_page.read().metrics.values()) == [1.0]


@pytest.mark.parametrize(("content", "words"), [(b"", "wrong size"), (b"x" * (SIZE - 1), "wrong size"), (b"x" * SIZE, "wrong magic")])
def test_other_files_are_not_status_pages(path: Path, content: bytes, words: str) -> None:
    path.write_bytes(content)
    with pytest.raises(ValueError, match=words):
        StatusPage.open(path)


def test_the_time_between_steps_leaves_announced_phases_out(status_page: StatusPage) -> None:
    for step, at, phases_s in ((1, 1000.0, 0.0), (2, 1000.5, 0.0), (3, 1031.0, 30.0), (4, 1031.5, 0.0)):
        status_page.finish_step(step, at, phases_s)
    assert status_page.read().gaps == (0.5, 0.5, 0.5)


def test_non_finite_metrics_are_reported_with_their_first_step(status_page: StatusPage) -> None:
    status_page.metrics({"loss": float("nan"), "norm": float("inf")}, {"loss": 15, "norm": 16}, since=15)
    seen = status_page.read()
    assert math.isnan(seen.metrics["loss"])
    assert seen.metrics["norm"] == math.inf
    assert (seen.nonfinite, seen.nonfinite_since) == ({"loss": 15, "norm": 16}, 15)
    status_page.metrics({"loss": 1.0}, {"loss": 15, "norm": 16})
    assert (status_page.read().nonfinite, status_page.read().nonfinite_since) == ({"loss": 15, "norm": 16}, 0)


@pytest.mark.parametrize("at", [layout._AT_PHASE, layout._AT_STEP, layout._AT_RESTORED, layout._AT_PHASE_AT, layout._AT_NONFINITE_SINCE])
def test_an_impossible_value_raises_a_value_error(status_page: StatusPage, at: int) -> None:
    status_page.finish_step(3, 1000.0)
    status_page._memory[at : at + 8] = b"\xff" * 8
    with pytest.raises(ValueError, match="invalid"):
        status_page.read()


def test_random_bytes_raise_nothing_else(status_page: StatusPage) -> None:
    for seed in range(200):
        status_page._memory[8:SIZE] = random.Random(seed).randbytes(SIZE - 8)
        with contextlib.suppress(ValueError):
            status_page.read()
