"""A killed and restored run ends bit for bit like an uninterrupted one: real processes, gloo, TensorFlow."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.protocol.notes import read_notes
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage
from keepstep.snapshot.formats.slots import list_snapshots, pinned_steps
from tests.keepstep.frameworks.exact_resume import final_weights, newest_complete_step, step_lines
from tests.keepstep.group import Group, alone
from tests.keepstep.warm import Warm
from workers.checkpoint.catalog import stage_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share

pytestmark = pytest.mark.slow

TWO_DEVICES = {"KEEPSTEP_FRAMEWORK": "tensorflow", "KEEPSTEP_STRATEGY": "mirrored", "KEEPSTEP_DEVICES": "2"}


@pytest.fixture
def groups(shm: Path) -> Iterator[list[Group]]:
    made: list[Group] = []
    yield made
    for group in made:
        group.end()


def from_memory(step: int) -> dict[str, object]:
    return {"step": step, "source": "memory", "staged": None}


@pytest.mark.exhaustive
def test_torch_killed_twice(warm: Warm, shm: Path, tmp_path: Path) -> None:
    straight = alone("train_torch.py", "12", cwd=tmp_path)
    assert not list(tmp_path.iterdir())  # alone it leaves nothing behind

    (first,) = warm.run(shm, 1, "train_torch.py 12 kill:0:7", [-9], KEEPSTEP_EVERY_STEPS="5")
    assert "restored=0" in first
    assert pinned_steps(shm, [0]) == {0: 5}
    share = write_share(shm, str(tmp_path), 5, 1, warm.generation, 0, 1, [0])
    record = commit_checkpoint(str(tmp_path), "job", 1, warm.generation, 5, 1, [share], 0.0, 1.0)

    assert newest_complete_step(shm, 1) == 7
    (second,) = warm.run(shm, 1, "train_torch.py 12 kill:0:9", [-9], from_memory(7), KEEPSTEP_EVERY_STEPS="5")
    assert second["restored=7"] == "source=memory"
    status_page = StatusPage.open(shm / "board-0").read()
    assert (status_page.restored, status_page.step, status_page.reports_steps) == (7, 9, True)

    assert stage_checkpoint(record.url, shm, "staged", [0], 1) is None
    (third,) = warm.run(shm, 1, "train_torch.py 12", [0], {"step": 5, "source": "storage", "staged": "staged"}, KEEPSTEP_EVERY_STEPS="5")
    assert third["restored=5"] == "source=storage"
    assert final_weights(third) == final_weights(straight)
    assert step_lines(first) | step_lines(second) | step_lines(third) == step_lines(straight)
    for output in (first, second, third):  # nothing differed on the way either
        assert step_lines(output).items() <= step_lines(straight).items()
    assert StatusPage.open(shm / "board-0").read().phase is RankPhase.DONE


@pytest.mark.exhaustive
def test_two_ranks_with_gloo(warm: Warm, shm: Path, tmp_path: Path) -> None:
    straight = warm.run(tmp_path, 2, "train_torch.py 9", [0, 0])
    assert final_weights(straight[0]) != final_weights(straight[1])  # other random numbers, other batch norm statistics

    broken = warm.run(shm, 2, "train_torch.py 9 kill:1:5", [-9, -9])
    step = newest_complete_step(shm, 2)
    assert step in (4, 5)  # rank 0 is killed right after rank 1
    resumed = warm.run(shm, 2, "train_torch.py 9", [0, 0], from_memory(step))
    for rank in range(2):
        assert final_weights(resumed[rank]) == final_weights(straight[rank])
        assert step_lines(broken[rank]).items() <= step_lines(straight[rank]).items()
        assert list(step_lines(resumed[rank]).items()) == list(step_lines(straight[rank]).items())[step:]
    assert {h.step for h in list_snapshots(shm, [0, 1], verify=True) if h.valid} >= {9}


@pytest.mark.exhaustive
def test_sigterm_ends_both_ranks_after_the_same_step_with_a_last_snapshot(shm: Path, groups: list[Group]) -> None:
    group = Group(shm, 2, KEEPSTEP_SNAPSHOT_EVERY="100")
    groups.append(group)
    group.start("train_torch.py", "100000")
    boards = []
    for rank, process in enumerate(group.processes):
        assert process.stdout is not None
        while "step=3 " not in process.stdout.readline():
            pass
        boards.append(StatusPage.open(shm / f"board-{rank}"))
    group.processes[1].send_signal(signal.SIGTERM)
    for _ in range(5):
        group.processes[0].stdout.readline()  # type: ignore[union-attr]
    group.processes[0].send_signal(signal.SIGTERM)
    group.wait([0, 0])
    last = boards[0].read().step
    assert boards[1].read().step == last
    assert pinned_steps(shm, [0, 1]) == {0: last, 1: last}
    assert newest_complete_step(shm, 2) == last


def test_an_exception_keeps_the_last_good_snapshot(warm: Warm, shm: Path) -> None:
    warm.run(shm, 1, "train_torch.py 12 raise:0:6", [1], KEEPSTEP_SNAPSHOT_EVERY="4")
    assert newest_complete_step(shm, 1) == 4  # the state at an exception may be half a step
    warm.run(shm, 1, "train_torch.py 6", [0], from_memory(4), KEEPSTEP_SNAPSHOT_EVERY="4")
    assert newest_complete_step(shm, 1) == 6
    assert pinned_steps(shm, [0]) == {0: 6}


@pytest.mark.exhaustive
def test_a_checkpoint_request_pins_that_step(shm: Path, groups: list[Group]) -> None:
    group = Group(shm, 1, KEEPSTEP_SNAPSHOT_EVERY="100")
    groups.append(group)
    group.start("train_torch.py", "8", "pause")
    process = group.processes[0]
    assert process.stdout is not None
    assert process.stdin is not None
    while "step=1 " not in process.stdout.readline():
        pass
    StatusPage.open(shm / "board-0").checkpoint_request = 3
    process.stdin.write("\n" * 7)
    group.wait([0])
    assert pinned_steps(shm, [0]) == {0: 3}
    assert {h.step for h in list_snapshots(shm, [0], verify=True)} == {3, 8}


@pytest.mark.exhaustive
def test_keras_in_the_middle_of_an_epoch(warm_tensorflow: Warm, shm: Path, tmp_path: Path) -> None:
    """The script restores. In the next test, the callback does."""
    (straight,) = warm_tensorflow.run(tmp_path, 1, "train_keras.py 3", [0], **TWO_DEVICES)
    assert len(step_lines(straight)) == 21
    (broken,) = warm_tensorflow.run(shm, 1, "train_keras.py 3 kill:10", [-9], **TWO_DEVICES)
    assert newest_complete_step(shm, 1) == 9  # the other callbacks were not done with step 10
    (resumed,) = warm_tensorflow.run(shm, 1, "train_keras.py 3", [0], from_memory(9), **TWO_DEVICES)
    assert list(step_lines(resumed)) == [f"step={n}" for n in range(10, 22)]
    assert step_lines(broken) | step_lines(resumed) == step_lines(straight)
    assert final_weights(resumed) == final_weights(straight)


@pytest.mark.exhaustive
def test_keras_callbacks_resume_through_two_fits(warm_tensorflow: Warm, shm: Path) -> None:
    """Kills in mid-epoch, in ``on_epoch_end`` and in the second fit, plus a stop, do not change the result."""
    ends = []
    for kills in ([], ["batch:6", "epoch:1:1", "stop:10", "epoch:2:0", "batch:22"]):
        home = shm / f"run-{len(ends)}"
        home.mkdir()
        restore, begun, variables = None, set(), TWO_DEVICES | {"CWD": str(home)}
        for kill in kills:
            (broken,) = warm_tensorflow.run(home, 1, f"train_callbacks.py {kill}", [0 if "stop" in kill else -9], restore, **variables)
            begun |= {key for key in broken if key.endswith("=begins")}
            restore = from_memory(newest_complete_step(home, 1))
        (ended,) = warm_tensorflow.run(home, 1, "train_callbacks.py", [0], restore, **variables)
        assert read_notes(home, ()) == {}  # nothing was left out
        facts = {key: rest for key, rest in ended.items() if key.startswith(("csv", "history", "diary", "reports", "stop", "weights"))}
        assert len(facts) == 8
        ends.append((facts, begun | {key for key in ended if key.endswith("=begins")}))
    (straight, heard), (resumed, heard_again) = ends
    assert resumed == straight
    assert heard_again == heard
