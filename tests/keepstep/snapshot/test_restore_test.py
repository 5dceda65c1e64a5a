"""The restore test finds what would fail a restart, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import os
import random
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from keepstep.frameworks.plain import random_state
from keepstep.launcher.restore_test import first_difference
from keepstep.snapshot.writer import RankPosition, SnapshotWriter
from tests.keepstep.restore_testing import try_restore
from workers.agent import restore_tester
from workers.checkpoint.catalog import remove
from workers.checkpoint.damage import corrupt_byte
from workers.checkpoint.writer import commit, write_share


@pytest.fixture(autouse=True)
def _own_generators() -> Iterator[None]:
    """The test sets them, which is why it runs in a process of its own."""
    before = random.getstate(), np.random.get_state(), torch.get_rng_state()
    yield
    random.setstate(before[0]), np.random.set_state(before[1]), torch.set_rng_state(before[2])


def own(rank: int, **more: Any) -> dict[str, Any]:
    return {"parts": {"data": rank}, "random": random_state() | {"torch": torch.get_rng_state()} | more}


def save(shm: Path, url: str, step: int, **more: Any) -> str:
    for rank in (0, 1):
        state = {"w": torch.arange(9000.0) * step, "n": np.int64(4)}
        SnapshotWriter(shm, RankPosition(rank, 2, rank, 2, 0), 0 if step == 10 else 10).write(step, state, own(rank, **more), pin=False)
    return commit(url, "job", 1, 0, step, 2, [write_share(shm, url, step, 1, 0, 0, 1, [0, 1])], 1.0, 2.0).url


def left(shm: Path) -> list[str]:
    return [p.name for p in shm.iterdir() if "trial-" in p.name]


def test_what_can_be_restored_is_compared_with_its_snapshot(shm: Path, tmp_path: Path) -> None:
    url = save(shm, str(tmp_path), 10)
    found = try_restore(shm, url, 10, [0, 1], 2)
    assert (found.problem, found.skipped, found.compared) == (None, None, True)
    assert left(shm) == []
    for slot in shm.glob("snap-*"):
        slot.unlink()
    assert try_restore(shm, url, 10, [0, 1], 2).compared is False


def test_damage_is_found(shm: Path, tmp_path: Path) -> None:
    url = save(shm, str(tmp_path), 10)
    corrupt_byte(url)
    assert "does not match its checksum" in (try_restore(shm, url, 10, [0, 1], 2).problem or "")
    remove(url)
    assert try_restore(shm, url, 10, [0, 1], 2).problem
    assert left(shm) == []


def test_a_mismatch_with_the_snapshot_is_reported_with_its_path(shm: Path, tmp_path: Path) -> None:
    url = save(shm, str(tmp_path), 10)
    for slot in shm.glob("snap-*"):
        slot.unlink()
    for rank in (0, 1):
        state = {"w": torch.arange(9000.0) * 11, "n": np.int64(4)}
        SnapshotWriter(shm, RankPosition(rank, 2, rank, 2, 0), 0).write(10, state, own(rank), pin=False)
    assert try_restore(shm, url, 10, [0, 1], 2).problem == "rank 0: shared/w differs from the snapshot of step 10"


def test_generators_that_do_not_take_their_state_fail_the_test(shm: Path, tmp_path: Path) -> None:
    url = save(shm, str(tmp_path), 10, torch=torch.zeros(5, dtype=torch.uint8))
    assert "RNG state" in (try_restore(shm, url, 10, [0, 1], 2).problem or "")


def test_it_takes_no_room_from_snapshots(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    url = save(shm, str(tmp_path), 10)
    free = os.statvfs(shm).f_bavail * os.statvfs(shm).f_frsize
    monkeypatch.setattr(restore_tester, "MIN_FREE_FACTOR", free // 36_000)
    assert "free bytes" in (try_restore(shm, url, 10, [0, 1], 2).skipped or "")


def test_a_restart_ends_the_test_while_it_copies(shm: Path, tmp_path: Path) -> None:
    url, orders = save(shm, str(tmp_path), 10), []
    tester = restore_tester.RestoreTester(shm, orders.append)

    async def interrupted() -> None:
        test = asyncio.create_task(tester.run(url, 10, [0, 1], 2))
        await asyncio.sleep(0)
        tester.end()
        assert await test is None

    before = set(threading.enumerate())
    asyncio.run(interrupted())
    for thread in set(threading.enumerate()) - before:
        thread.join()
    assert (orders, left(shm)) == ([], [])


@pytest.mark.parametrize(
    ("one", "other", "place"),
    [
        ({"a": np.zeros(3)}, {"a": np.zeros(3)}, None),
        ({"a": np.zeros(3)}, {"a": -np.zeros(3)}, "r/a"),
        ({"a": np.zeros(3)}, {"a": np.zeros(3, np.float32)}, "r/a"),
        ({"a": np.zeros(4)}, {"a": np.zeros((2, 2))}, "r/a"),
        ({"a": torch.zeros(3)}, {"a": np.zeros(3, np.float32)}, "r/a"),
        ({"a": 1, "b": 2}, {"a": 1, "b": 3}, "r"),
        ({"a": 1}, {"a": 1, "b": np.zeros(1)}, "r"),
        ({"a": torch.tensor([float("nan")])}, {"a": torch.tensor([float("nan")])}, None),
    ],
)
def test_trees_differ_by_their_bits(one: Any, other: Any, place: str | None) -> None:
    assert first_difference(one, other, "r") == place
