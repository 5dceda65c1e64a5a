"""A large state is copied during the next step, and a script that changes it sooner never gets a wrong snapshot."""

from pathlib import Path

import pytest

from keepstep.protocol.rank_config import BadEnvironment, background_bytes
from keepstep.snapshot.slots import list_snapshots
from tests.keepstep.local_runs import note_texts
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow

ALL_STEPS = "1 2 3 4 5 6"


def train(warm: WarmLauncher, shm: Path, arguments: str, ranks: int = 1, code: int = 0, step: int = 0, **variables: str) -> dict[str, str]:
    """Return the last rank's output. "kept=" lists the steps with a correct snapshot, and "threads=" those that a thread copied."""
    restore = {"step": step, "source": "memory", "staged": None} if step else None
    variables = {"KEEPSTEP_BACKGROUND_MB": "0"} | variables
    return warm.run(shm, ranks, f"train_in_background.py {arguments}", [code] * ranks, restore, **variables)[-1]


def warning(shm: Path) -> str:
    return note_texts(shm, "SnapshotsDegraded")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("how", "ranks"),
    [
        ("closure", 1),
        ("scaler", 1),
        ("zero", 2),
        ("compiled", 1),
    ],
)
def test_the_update_waits_for_the_copy(warm: WarmLauncher, shm: Path, how: str, ranks: int) -> None:
    rank = train(warm, shm, f"{how} nothing 1", ranks)
    assert (rank["kept="], rank["threads="], warning(shm)) == (ALL_STEPS, ALL_STEPS, "")


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["ddp", "fully_shard"])
def test_a_job_resumes_exactly_from_a_copy_in_the_background(warm: WarmLauncher, shm: Path, how: str) -> None:
    whole = train(warm, shm, f"{how} nothing 1", 2)
    assert (whole["kept="], whole["threads="], warning(shm)) == (ALL_STEPS, ALL_STEPS, "")
    assert train(warm, shm, f"{how} nothing 1", 2, step=5)["weights="] == whole["weights="]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "change", ["data", "moment_data", "numpy", "dlpack", "replaced", "loaded", "evaluate", "free", "replay", "fork", "to_local"]
)
def test_an_announced_change_waits_for_the_copy(warm: WarmLauncher, shm: Path, change: str) -> None:
    rank = train(warm, shm, f"{'fully_shard' if change == 'to_local' else 'plain'} {change} 4")
    assert (rank["kept="], rank["threads="], warning(shm)) == (ALL_STEPS, ALL_STEPS, "")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ("plain in_place 4", "model/0.weight"),
        ("plain moment 4", "optimizer/state/#0/exp_avg"),
        ("plain kernel 4", "model/0.weight"),
        ("plain old_data 4", "model/0.weight"),
        ("plain old_numpy 4", "model/0.weight"),
        ("plain from_numpy 4", "model/0.weight"),
        ("fully_shard old_data 4", "model/0.weight"),
        ("plain there_and_back 4", "model/0.weight"),
        ("plain swapped_rows 4", "model/0.weight"),
        ("fully_shard in_place 4", "model/0.weight"),
    ],
)
def test_any_other_change_costs_that_snapshot_and_makes_copies_block(warm: WarmLauncher, shm: Path, arguments: str, name: str) -> None:
    rank = train(warm, shm, arguments)
    assert (rank["kept="], rank["threads="]) == ("1 2 3 5 6", "1 2 3 4")
    assert warning(shm).count(f"changed {name} after run.step of step 4") == 1


def test_a_checkpoint_takes_the_next_step_if_one_element_has_changed_in_its_copy(warm: WarmLauncher, shm: Path) -> None:
    assert train(warm, shm, "plain one_element 4", KEEPSTEP_EVERY_STEPS="4")["kept="] == "1 2 3 5 6"
    assert [one.step for one in list_snapshots(shm, [0], verify=True) if one.pinned] == [5]


def test_a_change_that_comes_after_the_copy_costs_nothing(warm: WarmLauncher, shm: Path) -> None:
    rank = train(warm, shm, "plain late 0")
    assert (rank["kept="], rank["threads="], warning(shm)) == (ALL_STEPS, ALL_STEPS, "")


@pytest.mark.parametrize("how", ["by_hand", pytest.param("one_graph", marks=pytest.mark.exhaustive)])
def test_an_update_that_runs_no_hook_makes_copies_block(warm: WarmLauncher, shm: Path, how: str) -> None:
    rank = train(warm, shm, f"{how} nothing 1")
    assert "6" not in rank["threads="]
    assert rank["kept="].endswith("4 5 6")
    assert "changed model/" in warning(shm)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("end", "code"), [("fail", 1), ("exit", 0)])
def test_the_end_of_the_script_lets_the_copy_finish(warm: WarmLauncher, shm: Path, end: str, code: int) -> None:
    train(warm, shm, f"plain {end} 4", code=code)
    assert max((one.step, one.pinned) for one in list_snapshots(shm, [0], verify=True) if one.valid) == (4, code == 0)


def test_the_snapshot_of_a_stop_blocks(warm: WarmLauncher, shm: Path) -> None:
    rank = train(warm, shm, "plain term 4")
    assert (rank["kept="], rank["threads="]) == ("1 2 3 4 5", "1 2 3 4")


def test_the_user_sets_the_size_from_which_a_state_is_large() -> None:
    sizes = [background_bytes({"KEEPSTEP_BACKGROUND_MB": text}) for text in ("", "0", "5", "never")]
    assert sizes == [32_000_000, 0, 5_000_000, None]
    with pytest.raises(BadEnvironment, match=r'KEEPSTEP_BACKGROUND_MB .* or "never"'):
        background_bytes({"KEEPSTEP_BACKGROUND_MB": "no"})
