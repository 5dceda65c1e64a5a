"""A large rank's slots under verdicts that the test gives in place of an agent."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from keepstep.protocol.node_files import RoundFiles, RoundVerdict
from keepstep.protocol.rank_config import RankPosition
from keepstep.run.stages.handover import StageHandover
from keepstep.snapshot.slots import list_snapshots, pinned_steps, unpin_snapshots
from keepstep.snapshot.writing.admission import SPARE_COPY_BYTES
from keepstep.snapshot.writing.writer import SnapshotWriter
from tests.keepstep.local_runs import plain_run


class Rank:
    """It takes a checkpoint every 10 steps."""

    def __init__(self, shm: Path) -> None:
        self.shm, self.files = shm, RoundFiles(shm)
        self.files.publish(RoundVerdict())
        self.run = plain_run(shm, KEEPSTEP_EVERY_STEPS="10")
        self.run.restore(state={"w": np.zeros(1000)})
        self.writer = self.run._snapshots.writer

    def train_to(self, last: int, safe: bool) -> list[int]:
        """Train, and return the steps in its slots. ``safe``: a round confirms each snapshot in time."""
        while self.run.steps < last:
            self.run.step()
            if safe and self.writer.newest_step == (step := self.run.steps):
                self.files.publish(RoundVerdict(step, step, step + 1))
        return self.steps()

    def steps(self) -> list[int]:
        return sorted(held.step for held in list_snapshots(self.shm, [0], verify=True) if held.valid)

    def slots(self) -> int:
        return len(list(self.shm.glob("snap-*")))


@pytest.fixture
def rank(shm: Path) -> Rank:
    """A ``RoundVerdict`` has three steps: safe (with parity), agreed (on all ranks), and the next that may become safe."""
    return Rank(shm)


def test_each_step_gets_a_snapshot_during_the_first_round(rank: Rank) -> None:
    assert [rank.train_to(step, safe=False) for step in range(1, 5)] == [[1], [1, 2], [1, 3], [1, 4]]
    rank.files.publish(RoundVerdict(1, 1, 5))
    assert (rank.train_to(7, safe=False), rank.slots()) == ([1, 5], 2)


def test_a_third_slot_comes_with_the_first_checkpoint_and_stays(rank: Rank) -> None:
    assert (rank.train_to(9, safe=True), rank.slots()) == ([8, 9], 2)
    assert rank.train_to(13, safe=True) == [10, 12, 13]
    unpin_snapshots(rank.shm, [0], 10)
    assert (rank.train_to(16, safe=True), rank.slots()) == ([14, 15, 16], 3)


def test_a_large_state_with_rare_snapshots_has_two_slots_even_for_its_last_step(shm: Path) -> None:
    writer = SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), restored=0, has_auto_interval=True)
    state = {"w": np.zeros(SPARE_COPY_BYTES + 1, np.uint8)}
    writer.write(1, state, {}, pin=True)
    writer.write(2, state, {}, pin=False)
    assert not writer.accepts_snapshot(3, pin=False)
    assert writer.accepts_snapshot(4, pin=True, is_last=True)
    writer.write(4, state, {}, pin=True)
    assert sorted(writer.list_steps()) == [1, 4]


def test_checkpoints_are_taken_during_a_long_round(rank: Rank) -> None:
    rank.train_to(3, safe=True)
    for step in (10, 20, 30):
        assert rank.train_to(step, safe=False) == [3, 4, step]
        assert pinned_steps(rank.shm, [0]) == {0: step}
        unpin_snapshots(rank.shm, [0], step)


def test_the_last_step_takes_the_safe_one_s_slot_if_all_ranks_have_a_newer_one(rank: Rank) -> None:
    rank.train_to(11, safe=True)
    assert rank.train_to(14, safe=False) == [10, 11, 12]
    rank.files.publish(RoundVerdict(11, 12, 12))
    rank.run.close()
    assert rank.steps() == [10, 12, 14]


def test_the_final_state_replaces_a_step_whose_round_never_ends(rank: Rank) -> None:
    rank.train_to(3, safe=True)
    assert rank.train_to(14, safe=False) == [3, 4, 10]
    rank.run.close()
    assert rank.steps() == [3, 10, 14]


def test_ranks_that_skipped_different_snapshots_hand_the_same_one_to_the_next_stage() -> None:
    store = pytest.importorskip("torch.distributed").HashStore()
    ranks = [StageHandover(0, 0.0, snapshot=last, fallback=last, agreed=agreed) for last, agreed in ((8, 7), (9, 7), (7, 5))]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda handover: handover.agree_on_snapshot(store, 3), ranks))
    assert [handover.snapshot for handover in ranks] == [7, 7, 7]
