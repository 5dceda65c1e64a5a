"""The verdict on a script that never calls KeepStep, and resumes from its own checkpoint."""

from functools import partial
from pathlib import Path

import pytest

from keepstep.frameworks.pytorch.update_log import SEGMENT_UPDATES, SEGMENTS, LoggedUpdate, UpdateLog, match_count
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.status_page import StatusPage
from keepstep.protocol.verification import read_verdict
from tests.keepstep.warm import WarmLauncher

CHECKPOINT_STEP, LAST_STEP = 10, 14
STARTED_OVER = 0
exhaustive = partial(pytest.param, marks=pytest.mark.exhaustive)


def train(warm: WarmLauncher, shm: Path, options: str, ranks: int = 1) -> tuple[str, int | None]:
    """Run the script, and return rank 0's verdict and the step that it was seen to load."""
    warm.run(shm, ranks, f"resumes_itself.py {options}", [0] * ranks)
    page = StatusPage.open(NodeFiles(shm).counted_steps(0)).read()
    return read_verdict(shm, 0, warm.generation).verification, page.restored if page.restored_at else None


def restart(warm: WarmLauncher, shm: Path, options: str, ranks: int = 1) -> tuple[str, int | None]:
    train(warm, shm, options, ranks)
    return train(warm, shm, options, ranks)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [exhaustive("AdamW"), "SGD"])
@pytest.mark.parametrize("forgotten", ["nothing", "data", *map(exhaustive, ["optimizer", "dropout", "schedule"])])
def test_only_a_whole_resume_is_exact(warm: WarmLauncher, shm: Path, optimizer: str, forgotten: str) -> None:
    verdict = "exact" if forgotten == "nothing" else "differs"
    assert restart(warm, shm, f"--optimizer {optimizer} --forget {forgotten}") == (verdict, CHECKPOINT_STEP)


@pytest.mark.exhaustive
@pytest.mark.parametrize("optimizer", ["AdamW", "SGD"])
@pytest.mark.parametrize(
    ("forgotten", "cause"), [("optimizer", "optimizer"), ("schedule", "rate"), ("dropout", "generator"), ("data", None)]
)
def test_the_verdict_names_the_cause(warm: WarmLauncher, shm: Path, optimizer: str, forgotten: str, cause: str | None) -> None:
    restart(warm, shm, f"--optimizer {optimizer} --forget {forgotten}")
    explanation = read_verdict(shm, 0, warm.generation).explanation
    assert explanation.cause == cause
    assert set(explanation.ruled_out) == {"optimizer", "rate", "generator"} - {cause}


@pytest.mark.exhaustive
def test_forgotten_weights_show_through_the_count_of_the_optimizer(warm: WarmLauncher, shm: Path) -> None:
    assert restart(warm, shm, "--forget model") == ("differs", CHECKPOINT_STEP)


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", ["", "--optimizer SGD", "--habit unseeded"])
def test_a_script_that_loads_nothing_has_started_over(warm: WarmLauncher, shm: Path, options: str) -> None:
    assert restart(warm, shm, f"--forget everything {options}") == ("unverified", STARTED_OVER)


@pytest.mark.exhaustive
@pytest.mark.parametrize("habit", ["clips", "frozen_base", "bfloat16"])
@pytest.mark.parametrize(("forgotten", "verdict"), [("nothing", "exact"), ("data", "differs")])
def test_habits_do_not_change_the_verdict(warm: WarmLauncher, shm: Path, habit: str, forgotten: str, verdict: str) -> None:
    assert restart(warm, shm, f"--optimizer SGD --habit {habit} --forget {forgotten}") == (verdict, CHECKPOINT_STEP)


@pytest.mark.exhaustive
@pytest.mark.parametrize("wrap", ["ddp", "fsdp"])
@pytest.mark.parametrize(("forgotten", "verdict"), [("nothing", "exact"), ("data", "differs"), ("optimizer", "differs")])
def test_several_ranks_get_the_verdict(warm: WarmLauncher, shm: Path, wrap: str, forgotten: str, verdict: str) -> None:
    assert restart(warm, shm, f"--wrap {wrap} --forget {forgotten}", ranks=2) == (verdict, CHECKPOINT_STEP)


@pytest.mark.exhaustive
def test_another_number_of_ranks_is_not_compared(warm: WarmLauncher, shm: Path) -> None:
    train(warm, shm, "--wrap ddp", ranks=2)
    assert train(warm, shm, "--wrap ddp") == ("unverified", CHECKPOINT_STEP)


@pytest.mark.exhaustive
def test_a_checkpoint_of_the_last_update_shows_the_step(warm: WarmLauncher, shm: Path) -> None:
    train(warm, shm, f"--optimizer SGD --steps {CHECKPOINT_STEP}")
    assert train(warm, shm, "--optimizer SGD") == ("unverified", CHECKPOINT_STEP)


@pytest.mark.exhaustive
def test_a_second_restart_is_compared_with_the_first_run(warm: WarmLauncher, shm: Path) -> None:
    restart(warm, shm, "--forget data")
    assert train(warm, shm, "--forget data") == ("differs", CHECKPOINT_STEP)


@pytest.mark.exhaustive
def test_steps_of_sgd_go_on_from_the_checkpoint(warm: WarmLauncher, shm: Path) -> None:
    restart(warm, shm, "--optimizer SGD")
    assert StatusPage.open(NodeFiles(shm).counted_steps(0)).step == LAST_STEP


def make_update(step: int) -> LoggedUpdate:
    return LoggedUpdate(step, number=step, generation=0, world_size=1, layout=0, random_state=0, last_rate=0.1, rate=0.1)


def test_a_new_optimizer_after_one_without_a_count_shows_no_new_start() -> None:
    with_sgd = make_update(LAST_STEP)._replace(number=0)
    assert match_count([with_sgd], number=1, has_loaded_count=False, layout=0).loaded_step is None


def test_the_ring_forgets_old_updates_but_not_the_first(tmp_path: Path) -> None:
    kept = SEGMENTS * SEGMENT_UPDATES
    log = UpdateLog(tmp_path)
    for step in (1, 2, kept + 1):
        log.add(make_update(step))
    log.flush()
    assert ([update.step for update in log.read()], log.first.step) == ([2, kept + 1], 1)


def test_storage_that_fails_ends_no_training(tmp_path: Path) -> None:
    (tmp_path / "a file").touch()
    log = UpdateLog(tmp_path / "a file" / "updates")
    log.add(make_update(1))
    log.flush()
    assert log.read() == []
