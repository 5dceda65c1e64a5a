"""A snapshot writes only what has changed, stores tied arrays once, and never misses a change."""

import ctypes
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.layout import BLOCK, LARGE
from keepstep.snapshot.slots import HEADER, list_snapshots, open_slot, slot_path
from keepstep.snapshot.writing.writer import SnapshotWriter
from tests.keepstep.restored import read_snapshot

LAYERS = 6
BASE_PATHS = {f"shared/base{i}" for i in range(LAYERS)}
ADAPTER_BYTES = LAYERS * LARGE


class AdapterTraining:
    """A rank whose large frozen weights alternate with small ones that train."""

    def __init__(self, shm: Path) -> None:
        self.shm, self.step, self.state = shm, 0, {}
        for i in range(LAYERS):
            self.state |= {f"base{i}": torch.nn.Parameter(torch.rand(600, 500), requires_grad=False), f"adapter{i}": torch.rand(LARGE // 4)}
        self.restart()

    def restart(self) -> None:
        self.writer = SnapshotWriter(self.shm, RankPosition(0, 1, 0, 1, generation=self.step), self.step)

    def train(self, steps: int = 1) -> int:
        """Take steps, and check their snapshots. Return the bytes of large arrays that the last one wrote."""
        for _ in range(steps):
            self.step += 1
            for i in range(LAYERS):
                self.state[f"adapter{i}"] += 1
            with mock.patch("ctypes.memmove", wraps=ctypes.memmove) as copies:
                assert self.writer.write(self.step, self.state, {}, pin=False)
            assert {one.step: one.valid for one in list_snapshots(self.shm, [0], verify=True)}[self.step]
            saved = read_snapshot(self.shm, 0, [0], self.step).shared
            assert all(torch.equal(saved[name], value) for name, value in self.state.items())
        return sum(size for (_, _, size), _ in copies.call_args_list)

    def frozen_paths(self) -> frozenset[str]:
        with open_slot(self.shm, 0, self.step) as slot:
            return slot.own.frozen


def test_frozen_arrays_are_not_written_again_even_after_a_restart(shm: Path) -> None:
    rank = AdapterTraining(shm)
    assert rank.train() > 10 * ADAPTER_BYTES
    assert rank.train(2) == ADAPTER_BYTES
    assert rank.frozen_paths() == BASE_PATHS
    rank.restart()
    assert rank.train() == ADAPTER_BYTES
    assert rank.frozen_paths() == BASE_PATHS


@pytest.mark.parametrize("row", [0, 300, 599])  # at its ends, an array shares blocks with others
def test_a_hidden_change_of_one_element_is_saved_without_a_new_layout(shm: Path, row: int) -> None:
    rank = AdapterTraining(shm)
    rank.train(3)
    rank.state["base2"].data[row, 7] += 1
    assert rank.train() <= ADAPTER_BYTES + BLOCK
    assert rank.frozen_paths() == BASE_PATHS - {"shared/base2"}
    rank.train(3)
    assert (rank.frozen_paths(), rank.writer.shape_changes) == (BASE_PATHS - {"shared/base2"}, 1)


@pytest.mark.parametrize("at", [20, 5 * BLOCK])  # in the list of arrays, and in a frozen one
def test_the_next_snapshot_repairs_a_flipped_bit(shm: Path, at: int) -> None:
    rank = AdapterTraining(shm)
    rank.train(4)
    with slot_path(shm, 0, 0).open("r+b") as file:
        byte = file.read()[HEADER + at]
        file.seek(HEADER + at)
        file.write(bytes([byte ^ 1]))
    rank.train(2)
    assert rank.frozen_paths() == BASE_PATHS


@pytest.mark.parametrize("make", [torch.rand, np.random.default_rng(0).random])
def test_tied_arrays_are_stored_once_until_they_part(shm: Path, make: Callable[..., Any]) -> None:
    weight = make((20, 20))
    state = {"embedding": weight, "other": make((21, 20)), "head": weight[:], "transposed": weight.T, "top": weight[:10]}
    writers = [SnapshotWriter(shm, RankPosition(rank, 2, rank, 2, 0), 0) for rank in range(2)]
    for step, tied in ((1, {"shared/head": "shared/embedding"}), (2, {})):
        stored = 0
        for rank, writer in enumerate(writers):
            writer.write(step, state, state, pin=False)
            with open_slot(shm, rank, step) as slot:
                assert slot.shared.tied == tied
                stored += len(slot.shared.image)
        assert stored // weight.nbytes == 4 - len(tied)
        saved = read_snapshot(shm, 0, range(2), step)
        assert all((part[name] == value).all() for part in (saved.shared, saved.own) for name, value in state.items())
        state["head"] = weight + 1
