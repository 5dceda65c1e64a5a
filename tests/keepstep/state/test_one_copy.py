"""A restore copies each saved byte once, and no object of the script can keep a view of a snapshot."""

import gc
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.reader import open_snapshot
from keepstep.snapshot.slots import HEADER
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state import saved_arrays
from keepstep.state.saved_arrays import ReadBatch, load_tree
from keepstep.state.tree import StateUnavailable
from tests.keepstep.frameworks.torch_runs import torch_run

ONLY_RANK = RankPosition(0, 1, 0, 1, 0)
WEIGHT_BYTES = 256 * 256 * 4


class CopyCounter(TorchDispatchMode):
    """Counts the bytes of weights and moments that torch copies and allocates."""

    copied = allocated = 0

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = op(*args, **kwargs or {})
        if isinstance(result, torch.Tensor) and result.nbytes == WEIGHT_BYTES:
            inputs = [each.data_ptr() for each in args if isinstance(each, torch.Tensor)]
            self.allocated += WEIGHT_BYTES * (result.data_ptr() not in inputs)
            self.copied += WEIGHT_BYTES * (("copy" in str(op) or "clone" in str(op)) and inputs != [result.data_ptr()] * 2)
        return result


class Keeper:
    """Keeps what it is given."""

    def __init__(self, value: float) -> None:
        self.state = {"torch": torch.full((5,), value), "numpy": np.full(5, value)}

    def state_dict(self) -> dict[str, Any]:
        return self.state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.state = state


class ResetsOnLoad(torch.nn.Linear):
    def _load_from_state_dict(self, state: dict[str, Any], prefix: str, *args: Any) -> None:
        self.given = state[f"{prefix}weight"]
        self.reset_parameters()
        super()._load_from_state_dict(state, prefix, *args)


def trained(model: torch.nn.Module, steps: int) -> dict[str, Any]:
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(steps):
        model(torch.rand(2, 256)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"model": model, "optimizer": optimizer}


def values(parts: dict[str, Any]) -> list[Any]:
    moments = [value for entry in parts["optimizer"].state.values() for value in entry.values()]
    return [tensor.tolist() for tensor in (*parts["model"].parameters(), *moments)]


def save(shm: Path, parts: dict[str, Any]) -> None:
    run = torch_run(shm)
    run.restore(**parts)
    run.step()
    run.save_last_step()


@pytest.mark.parametrize(("steps", "new"), [(0, 2), (1, 0)], ids=["new moments", "existing moments"])
def test_each_byte_is_copied_once_and_only_missing_tensors_are_made(shm: Path, steps: int, new: int) -> None:
    before = trained(torch.nn.Linear(256, 256), 2) | {"average": [torch.rand(256, 256)]}
    save(shm, before)
    run, after = torch_run(shm, 1), trained(torch.nn.Linear(256, 256), steps) | {"average": [torch.zeros(256, 256)]}
    with CopyCounter() as traffic:
        run.restore(**after)
    assert values(after) == values(before)
    assert torch.equal(*after["average"], *before["average"])
    assert (traffic.copied, traffic.allocated) == (4 * WEIGHT_BYTES, new * WEIGHT_BYTES)


@pytest.mark.slow
def test_nothing_keeps_a_view_of_the_snapshot(shm: Path) -> None:
    before = trained(ResetsOnLoad(256, 2), 2) | {"keeper": Keeper(1.0)}
    save(shm, before)
    (slot,) = shm.glob("snap-0-*")
    saved, expected = slot.read_bytes(), values(before)
    gc.collect()
    mappings = Path("/proc/self/maps").read_text().count(str(slot))
    run, after = torch_run(shm, 1), trained(ResetsOnLoad(256, 2), 0) | {"keeper": Keeper(0.0)}
    files = len(os.listdir("/proc/self/fd"))
    run.restore(**after)
    assert (Path("/proc/self/maps").read_text().count(str(slot)), len(os.listdir("/proc/self/fd"))) <= (mappings, files)
    assert slot.read_bytes() == saved
    with slot.open("r+b") as file:
        file.write(saved[:HEADER].ljust(len(saved), b"\xff"))
    assert values(after) == expected
    assert after["model"].given.tolist() == expected[0]
    assert [array.tolist() for array in after["keeper"].state.values()] == [[1.0] * 5] * 2


def test_a_slot_that_changes_during_a_restore_is_noticed_and_not_blamed_on_the_script(shm: Path) -> None:
    class Overwrites(Keeper):
        def load_state_dict(self, state: dict[str, Any]) -> None:
            SnapshotWriter(shm, ONLY_RANK, 0).write(7, {}, {}, pin=False)

    save(shm, {"first": Keeper(1.0)} | trained(torch.nn.Linear(256, 2), 1))
    with pytest.raises(StateUnavailable, match="rank 0 at step 1 was overwritten while it was read"):
        torch_run(shm, 1).restore(first=Overwrites(0.0), **trained(torch.nn.Linear(256, 2), 0))


@pytest.mark.parametrize("library", [np, torch])
def test_any_box_can_be_read_in_chunks(shm: Path, monkeypatch: pytest.MonkeyPatch, library: Any) -> None:
    monkeypatch.setattr(saved_arrays, "CHUNK", 100)
    array = library.arange(7 * 3 * 2).reshape(7, 3, 2)
    SnapshotWriter(shm, ONLY_RANK, 0).write(1, {}, [array, array[0, 0, 1], array[:0]], pin=False)
    saved = open_snapshot(shm, 0, [0], 1).own
    assert [each.tolist() for each in load_tree(saved)] == [array.tolist(), 1, []]
    box, target = (slice(1, 6), slice(1, 3), slice(0, 1)), library.zeros_like(array)
    with ReadBatch() as reads:
        reads.add(saved[0], target[box], box)
    assert target[box].tolist() == array[box].tolist()
    assert target.sum() == array[box].sum()
