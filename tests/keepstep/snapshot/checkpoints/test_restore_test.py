"""The restore test finds what would fail a restart."""

from __future__ import annotations

import asyncio
import threading
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.formats.slots import SectionKind
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.parts import get_random_state
from tests.keepstep.local_runs import flip_in_slot
from workers.agent.state import restore_tester
from workers.checkpoint.catalog import remove_checkpoint
from workers.checkpoint.damage import corrupt_byte
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.contract.agent_messages import RestoreTestResult


def try_restore(shm: Path, url: str, step: int, ranks: list[int], world_size: int) -> RestoreTestResult:
    result = asyncio.run(restore_tester.RestoreTester(shm).run(url, step, ranks, world_size))
    assert result is not None
    return result


def own(rank: int) -> dict[str, Any]:
    return {"parts": {"data": rank}, "random": get_random_state() | {"torch": torch.get_rng_state()}}


def save(shm: Path, url: str, step: int) -> str:
    for rank in (0, 1):
        state = {"w": torch.arange(9000.0) * step, "n": np.int64(4)}
        SnapshotWriter(shm, RankPosition(rank, 2, rank, 2, 0), 0 if step == 10 else 10).write(step, state, own(rank), pin=False)
    return commit_checkpoint(url, "job", 1, 0, step, 2, [write_share(shm, url, step, 1, 0, 0, 1, [0, 1])], 1.0, 2.0).url


def saved_alone(shm: Path, storage: Path, state: Any) -> str:
    SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0).write(1, state, {}, pin=False)
    return commit_checkpoint(str(storage), "job", 1, 0, 1, 1, [write_share(shm, str(storage), 1, 1, 0, 0, 1, [0])], 1.0, 2.0).url


def test_what_can_be_restored_is_compared_with_its_snapshot(shm: Path, tmp_path: Path) -> None:
    url = save(shm, str(tmp_path), 10)
    found = try_restore(shm, url, 10, [0, 1], 2)
    assert (found.problem, found.compared) == (None, True)
    for slot in shm.glob("snap-*"):
        slot.unlink()
    assert try_restore(shm, url, 10, [0, 1], 2).compared is False


def test_damage_is_found(shm: Path, tmp_path: Path) -> None:
    url = save(shm, str(tmp_path), 10)
    corrupt_byte(url)
    assert "does not match its checksum" in (try_restore(shm, url, 10, [0, 1], 2).problem or "")
    remove_checkpoint(url)
    assert try_restore(shm, url, 10, [0, 1], 2).problem


def test_a_mismatch_with_the_snapshot_is_reported_with_its_path(shm: Path, tmp_path: Path) -> None:
    url = save(shm, str(tmp_path), 10)
    for slot in shm.glob("snap-*"):
        slot.unlink()
    for rank in (0, 1):
        state = {"w": torch.arange(9000.0) * 11, "n": np.int64(4)}
        SnapshotWriter(shm, RankPosition(rank, 2, rank, 2, 0), 0).write(10, state, own(rank), pin=False)
    assert try_restore(shm, url, 10, [0, 1], 2).problem == "rank 0: shared/w differs from the snapshot of step 10"


@pytest.mark.slow
def test_a_node_reads_only_its_share_and_needs_no_memory_for_it(shm: Path, tmp_path: Path) -> None:
    shares, size = [], 10 << 20
    for node in (0, 1):
        (folder := shm / str(node)).mkdir()
        state = {name: np.zeros(size, np.uint8) for name in "ab"}
        SnapshotWriter(folder, RankPosition(node, 2, 0, 1, 0), 0).write(10, state, own(node) | {"shard": np.ones(size, np.uint8)}, pin=True)
        shares.append(write_share(folder, str(tmp_path), 10, 1, 0, node, 2, [node]))
    url = commit_checkpoint(str(tmp_path), "job", 1, 0, 10, 2, shares, 1.0, 2.0).url
    for name in ("shared-1", "rank-1"):
        with open(f"{url}/{name}.safetensors", "r+b") as file:
            file.seek(size // 2)
            file.write(b"?")
    assert "shared-1.safetensors does not match" in (try_restore(shm / "1", url, 10, [1], 2).problem or "")
    tracemalloc.start()
    try:
        found = try_restore(shm / "0", url, 10, [0], 2)
        assert tracemalloc.get_traced_memory()[1] < size
    finally:
        tracemalloc.stop()
    assert (found.problem, found.compared) == (None, True)


def test_a_damaged_snapshot_is_not_blamed_on_the_checkpoint(shm: Path, tmp_path: Path) -> None:
    url = saved_alone(shm, tmp_path, {"a": np.zeros(200_000)})
    flip_in_slot(shm, 0, 1, SectionKind.SHARED, 1_500_000)
    found = try_restore(shm, url, 1, [0], 1)
    assert (found.problem, found.compared) == (None, False)


def test_a_restart_ends_the_test_while_it_reads(shm: Path, tmp_path: Path) -> None:
    url = save(shm, str(tmp_path), 10)
    tester = restore_tester.RestoreTester(shm)

    async def interrupted() -> None:
        test = asyncio.create_task(tester.run(url, 10, [0, 1], 2))
        await asyncio.sleep(0)
        tester.end()
        assert await test is None

    before = set(threading.enumerate())
    asyncio.run(interrupted())
    for thread in set(threading.enumerate()) - before:
        thread.join()


DESCRIPTION, LONG = "the description of its shared state", np.arange(200_000.0)


@pytest.mark.parametrize(
    ("one", "other", "place"),
    [
        ({"a": np.zeros(3)}, {"a": np.zeros(3)}, None),
        ({"a": np.zeros(3)}, {"a": -np.zeros(3)}, "shared/a"),
        ({"a": np.zeros(3)}, {"a": np.zeros(3, np.float32)}, DESCRIPTION),
        ({"a": np.zeros(4)}, {"a": np.zeros((2, 2))}, DESCRIPTION),
        ({"a": torch.zeros(3)}, {"a": np.zeros(3, np.float32)}, DESCRIPTION),
        ({"a": 1, "b": 2}, {"a": 1, "b": 3}, DESCRIPTION),
        ({"a": 1}, {"a": 1, "b": np.zeros(1)}, DESCRIPTION),
        ({"a": torch.tensor([float("nan")]), "b": float("nan")}, {"a": torch.tensor([float("nan")]), "b": float("nan")}, None),
        ({"a": LONG, "tied": LONG, "b": LONG + 1, "none": np.zeros(0)},) * 2 + (None,),
        ({"a": LONG, "b": LONG + 1}, {"a": LONG, "b": np.append(LONG[1:], [200_001])}, "shared/b"),
    ],
)
def test_states_differ_by_their_bits(shm: Path, tmp_path: Path, one: Any, other: Any, place: str | None) -> None:
    url = saved_alone(shm, tmp_path, one)
    (changed := shm / "changed").mkdir()
    SnapshotWriter(changed, RankPosition(0, 1, 0, 1, 0), 0).write(1, other, {}, pin=False)
    assert try_restore(changed, url, 1, [0], 1).problem == (place and f"rank 0: {place} differs from the snapshot of step 1")
