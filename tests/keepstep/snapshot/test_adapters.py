"""Real training of adapters: snapshots and later checkpoints cost little more than what changes, and resume exactly."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import keepstep
from keepstep.snapshot.formats.slots import unpin_snapshots
from tests.keepstep.local_runs import staged, store_checkpoint
from tests.keepstep.warm import Warm

WIDTH = 1024


@pytest.mark.exhaustive
@pytest.mark.parametrize(("way", "ranks"), [("alone", 1), ("ddp", 2), ("fsdp", 2)])
def test_only_what_changes_is_written(warm: Warm, shm: Path, tmp_path: Path, way: str, ranks: int) -> None:
    def train(folder: Path, steps: int, restore: object = None) -> list[dict[str, str]]:
        return warm.run(folder, ranks, f"train_adapters.py {steps} {way} {WIDTH}", [0] * ranks, restore)

    def stored() -> int:
        return sum(file.stat().st_size for file in tmp_path.rglob("*.*") if file.is_file())

    train(shm, 3)
    url, first = store_checkpoint(shm, tmp_path, 3, ranks), stored()
    unpin_snapshots(shm, range(ranks), 3)
    straight = train(shm, 5, {"step": 3, "source": "memory", "staged": None})
    changes = int(straight[0]["changes="]) * (ranks if way == "fsdp" else 1)
    assert changes < sum(int(rank["written="]) for rank in straight) < 1.5 * changes
    store_checkpoint(shm, tmp_path, 5, ranks)
    assert changes < stored() - first < 1.5 * changes
    assert first - changes < 5.5 * 4 * WIDTH**2  # six frozen matrices, two of them tied
    folder, order = staged(shm, url, 3, ranks)
    assert [rank["weights="] for rank in train(folder, 5, order)] == [rank["weights="] for rank in straight]
    weights = keepstep.load(url).read()
    assert torch.equal(weights["0.base.weight"], weights["5.base.weight"])
