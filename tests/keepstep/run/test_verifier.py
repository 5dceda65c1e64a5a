"""A rank records the step after each snapshot, compares its repetition, and says why if it cannot."""

import json
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from keepstep.protocol.verification import read_sketches
from keepstep.snapshot import slots
from keepstep.snapshot.slots import iter_headers, unpin_snapshots
from tests.keepstep.local_runs import assert_verified, note_texts, plain_run, read_verifications

pytestmark = pytest.mark.usefixtures("named_stage")


def train(shm: Path, resume_from: int, until: int, generation: int = 0, scale: float = 1.0, window: int = 1, **variables: str) -> None:
    restore = json.dumps({"step": resume_from, "source": "memory"} if resume_from else None)
    run = plain_run(shm, KEEPSTEP_RESTORE=restore, KEEPSTEP_GENERATION=str(generation), **variables)
    state = run.restore(state={"weights": np.ones((40, 40))}).state
    while run.steps < until:
        if (run.steps + 1) % window == 0:
            state["weights"] += scale * np.random.default_rng(run.steps).normal(size=(40, 40))
        run.step()


def test_sketches_and_snapshots_remember_a_passed_resume(shm: Path) -> None:
    train(shm, 0, 9)
    train(shm, 8, 20, 1)
    assert_verified(shm, 1)
    assert read_sketches(shm, 0)[19].header.last_verification == "exact"
    for sketch in shm.glob("sketch-*"):  # as on a new node
        sketch.unlink()
    train(shm, 20, 21, 2)
    assert "An earlier resume of this stage was exact" in read_verifications(shm, 1)[0]


@pytest.mark.parametrize(
    ("slot_limit", "pinned", "released", "expected"),
    [(2, (8, 9), 8, [9, 12]), (3, (8, 9), None, [8, 9, 12]), (2, (8,), None, [8, 12]), (2, (8, 9), None, [9, 12])],
)
def test_the_final_state_gets_a_slot_whatever_is_pinned(
    shm: Path, monkeypatch: pytest.MonkeyPatch, slot_limit: int, pinned: tuple[int, ...], released: int | None, expected: list[int]
) -> None:
    train(shm, 0, 9)
    for *_, path, header in iter_headers(shm, [0]):
        if header.step in pinned:
            slots._write_word(path, slots.AT_PINNED, 1)
    run = plain_run(shm, KEEPSTEP_RESTORE=json.dumps({"step": 9, "source": "memory"}), KEEPSTEP_VERIFIES="False")
    run.restore(state={"weights": np.ones((40, 40))})
    run._snapshots.writer.slot_limit = slot_limit
    for _ in range(3):
        run.step()
    if released:
        threading.Timer(0.1, unpin_snapshots, (shm, [0], released)).start()
    else:
        monkeypatch.setattr("keepstep.snapshot.writing.writer.SLOT_WAIT_S", 0.0)
    run.close()
    assert sorted(header.step for *_, header in iter_headers(shm, [0]) if header.complete) == expected
    assert "is not saved" not in note_texts(shm, "SnapshotsDegraded")


def test_steps_without_an_update_are_passed_over(shm: Path) -> None:
    train(shm, 0, 15, window=4, KEEPSTEP_SNAPSHOT_EVERY="8")
    train(shm, 8, 15, 1, scale=2.0, window=4, KEEPSTEP_SNAPSHOT_EVERY="8")
    assert read_verifications(shm, 1)[0].startswith("differs: Step 12")


def test_the_sketch_of_a_checkpoint_outlives_later_ones(shm: Path) -> None:
    train(shm, 0, 39, KEEPSTEP_EVERY_STEPS="20")
    assert read_sketches(shm, 0).keys() >= {20, 38}


def test_the_sketch_of_another_history_is_not_compared(shm: Path) -> None:
    train(shm, 0, 9)
    stale = {file: file.read_bytes() for file in shm.glob("sketch-*")}
    train(shm, 0, 9, 1, scale=2.0)
    for file, data in stale.items():
        file.write_bytes(data)
    train(shm, 8, 9, 2, scale=2.0)
    assert read_verifications(shm, 1)[0].startswith("unverified")


def test_a_damaged_sketch_is_not_compared(shm: Path) -> None:
    train(shm, 0, 9)
    for file in shm.glob("sketch-*"):
        file.write_bytes(file.read_bytes()[:-1000] + bytes(1000))
    train(shm, 8, 9, 1)
    assert read_verifications(shm, 1)[0].startswith("unverified")


def test_a_retry_may_train_differently(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train(shm, 0, 9)
    monkeypatch.setenv("KEEPSTEP_JOB_ID", "retry")
    train(shm, 8, 9, 1, scale=2.0)
    assert read_verifications(shm, 1)[0].startswith("unverified: The state comes from another job")


def test_a_part_that_cannot_be_read_between_snapshots_does_no_harm(shm: Path) -> None:
    run = plain_run(shm, KEEPSTEP_SNAPSHOT_EVERY="4")

    class Busy:
        def state_dict(self) -> dict[str, Any]:
            if run.steps == 5:
                raise RuntimeError("busy")
            return {"count": run.steps}

        def load_state_dict(self, state: Any) -> None: ...

    run.restore(busy=Busy())
    for _ in range(6):
        run.step()
    assert read_sketches(shm, 0)[4].header.step == 6


@pytest.mark.parametrize("changes", [True, False])
def test_ranks_call_state_dict_at_the_same_steps_whatever_their_shards_do(shm: Path, changes: bool) -> None:
    run = plain_run(shm, KEEPSTEP_SNAPSHOT_EVERY="4", KEEPSTEP_WORLD_SIZE="2")
    calls = []

    class Gathering:
        def state_dict(self) -> dict[str, Any]:
            calls.append(run.job_steps)
            return {"shard": np.full(4, run.job_steps if changes else 0)}

        def load_state_dict(self, state: Any) -> None: ...

    run.restore(model=Gathering())
    for _ in range(8):
        run.step()
    assert [step for step in calls if step > 4] == [5, 8, 8]


@pytest.mark.parametrize("verifies", ["True", "False"])
def test_nan_is_found_between_rare_snapshots(shm: Path, monkeypatch: pytest.MonkeyPatch, verifies: str) -> None:
    run = plain_run(shm, KEEPSTEP_SNAPSHOT_EVERY="1000", KEEPSTEP_VERIFIES=verifies)
    state = run.restore(state={"weights": np.ones((40, 40))}).state
    monkeypatch.setattr("keepstep.run.verifier.NAN_CHECK_S", 0.0)  # a minute has passed
    for step in range(1, 6):
        state["weights"] += np.nan if step == 4 else 1.0
        run.step()
    assert run._agent.status_page.nan_since == 4
