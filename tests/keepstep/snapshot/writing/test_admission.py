"""Low memory: which snapshots are still taken, which warnings appear, and when a rank fails."""

import ctypes
import errno
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from keepstep.protocol.node_files import RoundVerdict
from keepstep.protocol.notes import read_notes
from keepstep.protocol.rank_config import RankPosition, RestoreConfig
from keepstep.protocol.reasons import EventReason
from keepstep.run.api import Run
from keepstep.snapshot.slots import list_snapshots, pinned_steps, slot_path, unpin_snapshots
from keepstep.snapshot.writing import writer as writer_module
from keepstep.snapshot.writing.admission import NoRoomForSnapshots, count_fitting_slots
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.system import resource_limits
from tests.keepstep.local_runs import plain_run

STATE = {"w": np.zeros(100_000)}
SLOT_BYTES = 884_736  # bytes of one slot for STATE
KEEP_SIZE = 1  # FALLOC_FL_KEEP_SIZE
SetFreeSlots = Callable[[float], None]


@pytest.fixture
def set_free_slots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SetFreeSlots:
    """Pretend that the machine has room for this many more slots."""

    def left(slots: float) -> None:
        (tmp_path / "meminfo").write_text(
            f"MemTotal: 99 kB\nMemAvailable: {int(slots * SLOT_BYTES * resource_limits.MARGIN) // 1024 + 1} kB\n"
        )
        monkeypatch.setattr(resource_limits, "MEMINFO", tmp_path / "meminfo")

    return left


def valid_steps(shm: Path) -> list[int]:
    return sorted(h.step for h in list_snapshots(shm, [0], verify=True) if h.valid)


def write(writer: SnapshotWriter, step: int, pin: bool = False, state: Any = STATE) -> bool:
    return writer.write(step, {}, state, pin) is not None


def test_room_is_asked_for_all_ranks_of_the_node_and_counts_what_they_hold(shm: Path, set_free_slots: SetFreeSlots) -> None:
    set_free_slots(6)
    assert [count_fitting_slots(shm, SLOT_BYTES, ranks) for ranks in (1, 2, 3, 7)] == [3, 3, 2, 0]
    slot_path(shm, 5, 0).write_bytes(bytes(SLOT_BYTES))
    assert [count_fitting_slots(shm, SLOT_BYTES, ranks) for ranks in (2, 3, 7)] == [3, 2, 1]


def test_a_slot_that_another_rank_is_still_allocating_counts_as_held(shm: Path, set_free_slots: SetFreeSlots) -> None:
    """Its size stays 0 until all of its pages are there, which takes seconds for a large state."""
    with slot_path(shm, 1, 0).open("wb") as slot:
        assert ctypes.CDLL(None).fallocate(slot.fileno(), KEEP_SIZE, ctypes.c_long(0), ctypes.c_long(SLOT_BYTES)) == 0
    set_free_slots(1.5)
    assert count_fitting_slots(shm, SLOT_BYTES, 2) == 1


def test_files_in_the_cache_make_room_for_the_first_slot(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A container that has read its dataset twice is full of active files."""
    monkeypatch.setattr(resource_limits, "ROOT", tmp_path)
    for folder in (tmp_path, tmp_path / "memory"):
        folder.mkdir(exist_ok=True)
        (folder / "memory.max").write_text(f"{10 * SLOT_BYTES}\n")
        (folder / "memory.current").write_text(f"{10 * SLOT_BYTES}\n")
        (folder / "memory.stat").write_text(f"inactive_file 0\nactive_file {8 * SLOT_BYTES}\n")
    assert [count_fitting_slots(shm, SLOT_BYTES, ranks) for ranks in (1, 8)] == [1, 0]


def test_with_two_slots_a_pinned_one_pauses_snapshots(shm: Path, set_free_slots: SetFreeSlots) -> None:
    set_free_slots(2)
    writer = SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0)
    assert [write(writer, 1), write(writer, 2, pin=True), write(writer, 3)] == [True, True, True]
    assert writer.slot_limit == 2
    assert not writer.accepts_snapshot(4, pin=True)
    assert not write(writer, 4)
    assert valid_steps(shm) == [2, 3]
    unpin_snapshots(shm, [0], 2)
    assert write(writer, 5)
    assert valid_steps(shm) == [3, 5]
    assert not slot_path(shm, 0, 2).exists()


@pytest.mark.parametrize("has_rounds", [False, True])
@pytest.mark.parametrize(("free_slots", "longest_gap_s"), [(3, 700), (2, 4900)])
def test_snapshots_go_on_during_a_slow_checkpoint_if_a_third_slot_fits(
    free_slots: int, longest_gap_s: int, has_rounds: bool, shm: Path, set_free_slots: SetFreeSlots, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A step takes 100 s, and storage needs 50 of them for the checkpoint of the first."""
    step_s, step = 100, 0
    monkeypatch.setattr(writer_module, "SPARE_COPY_BYTES", 0)
    monkeypatch.setattr(writer_module, "time", SimpleNamespace(monotonic=lambda: step * step_s))
    writer = SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0, has_auto_interval=True)
    saved: list[int] = []
    for step in range(1, 52):
        set_free_slots(free_slots + 0.2 - len(valid_steps(shm)))
        if has_rounds and saved:
            monkeypatch.setattr(writer, "read_round_verdict", lambda: RoundVerdict(safe=saved[-1], agreed=saved[-1]))
        if step == 51:
            unpin_snapshots(shm, [0], 1)
        if writer.accepts_snapshot(step, pin=step == 1) and write(writer, step, pin=step == 1):
            saved.append(step)
    assert max(np.diff(saved)) * step_s == longest_gap_s
    assert writer.slot_limit == writer.wanted_slots  # so there is no warning


def test_a_state_that_grows_gives_back_what_does_not_fit_any_more(shm: Path, set_free_slots: SetFreeSlots) -> None:
    set_free_slots(2.2)
    writer = SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0)
    assert write(writer, 1)
    assert write(writer, 2)
    set_free_slots(0.2)
    large = {"w": np.zeros(150_000)}
    assert not write(writer, 3, state=large)  # the newest is all that is left
    assert valid_steps(shm) == [2]
    assert write(writer, 4, pin=True, state=large)
    assert (writer.slot_limit, valid_steps(shm)) == (1, [4])
    assert sum(entry.stat().st_size for entry in os.scandir(shm)) <= 2.2 * SLOT_BYTES


def start_training(shm: Path, **variables: str) -> Run:
    training = plain_run(shm, **variables)
    training.restore(state=STATE)
    return training


@pytest.mark.parametrize(("slots", "words"), [(2, "while a checkpoint is being"), (1, "only for checkpoints"), (0, "without snapshots")])
def test_low_memory_is_reported_once_and_training_continues(
    shm: Path, set_free_slots: SetFreeSlots, capsys: pytest.CaptureFixture[str], slots: int, words: str
) -> None:
    set_free_slots(slots)
    training = start_training(shm, KEEPSTEP_UNPROTECTED=str(slots == 0))
    for _ in range(4):
        training.step()
    error = capsys.readouterr().err
    assert error.count("keepstep: ") == 1
    assert words in error
    assert "Enlarge shared memory" in error
    reported = read_notes(shm, frozenset())
    ((rank, reason, text),) = reported.values()
    assert (rank, reason) == (0, EventReason.SNAPSHOTS_DEGRADED)
    assert f"keepstep: {text}\n" == error
    assert read_notes(shm, frozenset(reported)) == {}
    assert len(valid_steps(shm)) == slots


def test_without_room_for_one_snapshot_each_step_fails_until_there_is_room(shm: Path, set_free_slots: SetFreeSlots) -> None:
    set_free_slots(4)
    training = start_training(shm, KEEPSTEP_LOCAL_WORLD_SIZE="8")
    for _ in range(2):  # a script may catch the error
        with pytest.raises(NoRoomForSnapshots, match=r"needs 7 MiB of .* and 4 MiB are available\. Enlarge .* to hold 22 MiB"):
            training.step()
    set_free_slots(24)
    training.step()
    assert valid_steps(shm) == [3]


def test_memory_that_fills_up_during_the_write_fails_the_step(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(fd: int, offset: int, size: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    training = start_training(shm)
    training.step()
    monkeypatch.setattr(os, "posix_fallocate", full)
    with pytest.raises(NoRoomForSnapshots, match="No space left on device"):
        training.step()
    assert valid_steps(shm) == [1]


def test_a_rank_keeps_the_slot_that_it_has_when_memory_fills_up(shm: Path, set_free_slots: SetFreeSlots) -> None:
    """Even if that is more than its even share of the node."""
    writer = SnapshotWriter(shm, RankPosition(0, 8, 0, 8, 0), 0)
    assert write(writer, 1)
    set_free_slots(0)
    assert [write(writer, 2), write(writer, 3, pin=True)] == [False, True]
    assert pinned_steps(shm, [0]) == {0: 3}


def test_the_restored_checkpoint_costs_no_slot_for_good(shm: Path, set_free_slots: SetFreeSlots) -> None:
    training = start_training(shm)
    snapshots = training._snapshots
    snapshots._config = replace(snapshots._config, restore=RestoreConfig(0, "storage", "staged-0", None))
    (shm / "staged-0").mkdir()
    set_free_slots(1.5)
    training.step()
    (shm / "staged-0").rmdir()
    set_free_slots(3)
    training.step()
    assert (snapshots.writer.slot_limit, read_notes(shm, frozenset())) == (3, {})


def test_a_state_that_does_not_fit_gets_checkpoints_through_the_disk(shm: Path, tmp_path: Path, set_free_slots: SetFreeSlots) -> None:
    (shm / "disk").symlink_to(tmp_path)
    set_free_slots(0.5)
    training = start_training(shm, KEEPSTEP_EVERY_STEPS="3")
    training.step()
    ((_, _, warning),) = read_notes(shm, frozenset()).values()
    assert warning.startswith("One snapshot needs 1 MiB of shared memory on this node, and 0 MiB are available. Checkpoints go through")
    for _ in range(3):
        training.step()
    assert pinned_steps(shm, [0]) == {0: 3}
    assert list(shm.glob("snap-*")) == []


def test_a_script_that_has_finished_only_warns(shm: Path, set_free_slots: SetFreeSlots, capsys: pytest.CaptureFixture[str]) -> None:
    set_free_slots(0)
    training = start_training(shm, KEEPSTEP_SNAPSHOT_EVERY="10")
    training.step()
    training.close()
    assert "Cannot save the training state" in capsys.readouterr().err


def test_with_one_slot_the_last_step_still_becomes_the_final_checkpoint(shm: Path, set_free_slots: SetFreeSlots) -> None:
    set_free_slots(1)
    training = start_training(shm, KEEPSTEP_EVERY_STEPS="3")
    for step in range(1, 6):
        training.step()
        if step == 3:
            assert pinned_steps(shm, [0]) == {0: 3}
            unpin_snapshots(shm, [0], 3)
    training.close()
    assert pinned_steps(shm, [0]) == {0: 5}
    assert valid_steps(shm) == [5]
