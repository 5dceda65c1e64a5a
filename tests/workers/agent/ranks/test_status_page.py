"""The status page: the agent reads what a rank wrote, even during a write and after the rank is gone."""

from __future__ import annotations

import contextlib
import json
import math
import random
import struct
import subprocess
import sys
import time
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


def test_a_fresh_page(status_page: StatusPage, path: Path) -> None:
    seen = StatusPage.open(path).read()
    assert (seen.generation, seen.pid, seen.phase, seen.step, seen.steps, seen.metrics) == (3, 4711, RankPhase.START, 0, (), {})
    assert (seen.step_at, seen.first_step_at, seen.restored_at, seen.failed_at, seen.restored, seen.reports_steps) == (
        None,
        None,
        None,
        None,
        0,
        False,
    )
    assert seen.started_at == seen.phase_at == pytest.approx(time.time(), abs=5)
    assert path.stat().st_size == SIZE
    assert [file.name for file in path.parent.iterdir()] == ["board-0"]


def test_round_trip(status_page: StatusPage, path: Path) -> None:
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


@pytest.mark.parametrize("phase", list(RankPhase))
def test_every_phase_can_be_shown(status_page: StatusPage, path: Path, phase: RankPhase) -> None:
    status_page.phase(phase)
    assert StatusPage.open(path).read().phase is phase


def test_starting_from_nothing_is_a_restore_of_step_zero(status_page: StatusPage) -> None:
    status_page.restored(0)
    seen = status_page.read()
    assert (seen.restored, seen.restored_at is not None) == (0, True)


@pytest.mark.parametrize("steps", [1, RING_STEPS - 1, RING_STEPS, RING_STEPS + 1, 5 * RING_STEPS + 7])
def test_the_ring_keeps_the_newest_steps_in_order(status_page: StatusPage, steps: int) -> None:
    for step in range(1, steps + 1):
        status_page.finish_step(step, 1000.0 + step)
    seen = status_page.read()
    assert seen.steps == tuple((s, 1000.0 + s) for s in range(max(1, steps - RING_STEPS + 1), steps + 1))
    assert (seen.step, seen.first_step_at) == (steps, 1001.0)


def test_a_step_that_is_half_written_is_not_seen(status_page: StatusPage) -> None:
    """Its time is written before its number counts."""
    status_page.finish_step(7, 1007.0)
    layout._STEP.pack_into(status_page._memory, layout._AT_RING + 8 * layout._STEP.size, 8, 1008.0, 0.0)
    assert (status_page.read().step, status_page.read().steps) == (7, ((7, 1007.0),))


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


def test_metrics_that_change_while_they_are_read_are_dropped(status_page: StatusPage, monkeypatch: pytest.MonkeyPatch) -> None:
    status_page.metrics({"loss": 1.0})
    get = status_page._get_word
    read: list[int] = []

    def slow(at: int) -> int:
        if at == layout._AT_METRICS_SEQUENCE and read.count(at) == 1:
            read.append(at)
            status_page.metrics({"loss": 2.0})
        read.append(at)
        return get(at)

    monkeypatch.setattr(status_page, "_get_word", slow)
    assert status_page._read_metrics() == ({}, {}, None)


def test_too_many_metrics_are_refused_with_the_limit(status_page: StatusPage) -> None:
    capacity = layout._METRICS_CAPACITY
    overhead = len(json.dumps([{"": 1.0}, {}]))
    status_page.metrics({"k" * (capacity - overhead): 1.0})
    assert list(status_page.read().metrics.values()) == [1.0]
    with pytest.raises(ValueError, match=f"metrics: {capacity + 1} bytes as JSON, but the limit is {capacity}. Pass fewer values"):
        status_page.metrics({"k" * (capacity - overhead + 1): 1.0})
    assert list(status_page.read().metrics.values()) == [1.0]


def test_the_agent_asks_for_a_checkpoint(status_page: StatusPage, path: Path) -> None:
    assert status_page.checkpoint_request == 0
    StatusPage.open(path).checkpoint_request = 50
    assert status_page.checkpoint_request == 50


def test_a_new_page_does_not_disturb_the_reader_of_the_old_one(status_page: StatusPage, path: Path) -> None:
    status_page.finish_step(1, 1001.0)
    reader = StatusPage.open(path)
    StatusPage.create(path, 4, 4712).finish_step(9, 1009.0)
    assert (reader.read().generation, reader.read().step) == (3, 1)
    assert (StatusPage.open(path).read().generation, StatusPage.open(path).read().step) == (4, 9)


@pytest.mark.parametrize(("content", "words"), [(b"", "wrong size"), (b"x" * (SIZE - 1), "wrong size"), (b"x" * SIZE, "wrong magic")])
def test_other_files_are_not_status_pages(path: Path, content: bytes, words: str) -> None:
    path.write_bytes(content)
    with pytest.raises(ValueError, match=words):
        StatusPage.open(path)


def test_no_page_yet(path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        StatusPage.open(path)


def test_the_page_outlives_a_killed_rank(path: Path) -> None:
    script = (
        "import os, sys, pathlib; from keepstep.protocol.status_page import StatusPage;"
        "b = StatusPage.create(pathlib.Path(sys.argv[1]), 1, os.getpid());"
        "b.finish_step(12, 1012.0); b.metrics({'loss': 3.0}); os.kill(os.getpid(), 9)"
    )
    assert subprocess.run([sys.executable, "-c", script, str(path)], check=False).returncode == -9
    seen = StatusPage.open(path).read()
    assert (seen.step, seen.step_at, seen.metrics) == (12, 1012.0, {"loss": 3.0})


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
def test_what_no_rank_writes_is_an_error_of_one_kind(status_page: StatusPage, at: int) -> None:
    status_page.finish_step(3, 1000.0)
    status_page._memory[at : at + 8] = b"\xff" * 8
    with pytest.raises(ValueError, match="invalid"):
        status_page.read()


def test_random_bytes_raise_nothing_else(status_page: StatusPage) -> None:
    for seed in range(200):
        status_page._memory[8:SIZE] = random.Random(seed).randbytes(SIZE - 8)
        with contextlib.suppress(ValueError):
            status_page.read()
