"""The ``Run`` object in a single process: parts, errors, the environment."""

import gc
import json
import math
import os
import random
import subprocess
import sys
import time
import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from keepstep.common.agreement import LocalStore, RankAgreement
from keepstep.data import Batches
from keepstep.frameworks.base import PlainAdapter
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import NOTHING_SAVED, Run
from keepstep.snapshot.slots import list_snapshots
from keepstep.state.tree import StateError
from tests.keepstep.local_runs import metric_history, newest_step, plain_run, resumed_run
from workers.checkpoint.catalog import list_checkpoints
from workers.checkpoint.writer import commit_checkpoint, write_share


def test_a_tree_that_is_passed_to_step_comes_back_from_restore(shm: Path) -> None:
    run = plain_run(shm)
    state = run.restore(state={"w": np.zeros(3)}).state
    for _ in range(3):
        state = {"w": state["w"] + 1}
        run.step(state=state, loss=torch.tensor(2.0))
    found = resumed_run(shm, 3).restore(state={"w": np.zeros(3)})
    assert (found.step, found.source, found.state["w"].tolist()) == (3, "memory", [3.0, 3.0, 3.0])
    assert StatusPage.open(shm / "board-0").read().restored == 3


@pytest.mark.parametrize("score", [0.5, np.float32(0.5), torch.tensor([0.5])])
def test_a_metric_may_have_the_name_of_a_part(shm: Path, score: Any) -> None:
    run, accuracy = plain_run(shm), torch.nn.BatchNorm1d(1)
    run.restore(accuracy=accuracy, best=None, history=np.empty(0))
    accuracy.running_mean += 7
    run.step(accuracy=score, best=0.25, history=np.ones(1))
    assert StatusPage.open(shm / "board-0").read().metrics == {"accuracy": 0.5}
    found = resumed_run(shm, 1).restore(accuracy=torch.nn.BatchNorm1d(1), best=None, history=np.empty(0))
    assert (found.accuracy.running_mean.item(), found.best, found.history.tolist()) == (7, 0.25, [1])


def test_global_and_named_random_generators_resume(shm: Path) -> None:
    def make_generators(seed: int) -> dict[str, Any]:
        return {"python": random.Random(seed), "numpy": np.random.default_rng(seed), "legacy": np.random.RandomState(seed)}

    def draw(generators: dict[str, Any]) -> list[float]:
        return [each.random() for each in (random, np.random, *generators.values())]

    run, first, second = plain_run(shm), make_generators(3), make_generators(99)
    run.restore(**first)
    draw(first)
    run.step()
    expected = draw(first)
    resumed_run(shm, 1).restore(**second)
    assert draw(second) == expected


def test_a_loader_without_a_position_is_refused_at_once_with_the_remedy() -> None:
    loader = torch.utils.data.DataLoader([1, 2, 3])
    with pytest.raises(StateError, match=r"data is a torch DataLoader, whose position cannot be saved\. .*Batches.*StatefulDataLoader"):
        plain_run(None).restore(data=loader)


def test_a_run_outside_of_a_job_writes_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run = plain_run(None)
    assert run.restore(state=1).step == 0
    run.step(loss=1)
    run.close()
    assert run.steps == 1
    assert list(tmp_path.iterdir()) == []


def test_a_leaf_that_cannot_be_saved_ends_training_at_the_first_step(shm: Path) -> None:
    run = plain_run(shm)
    run.restore(state={"model": {"hook": print}})
    with pytest.raises(StateError, match=r"own/parts/state/model/hook: a builtins.builtin_function_or_method cannot be saved"):
        run.step()


@pytest.mark.parametrize(
    ("parts", "words"),
    [({"model": 1}, r"has the parts \['state'\], but the script passes \['model'\]"), ({"state": 1, "extra": 1}, "Pass the same parts")],
)
def test_other_parts_than_saved_are_refused(shm: Path, parts: dict[str, Any], words: str) -> None:
    run = plain_run(shm)
    run.restore(state=1)
    run.step()
    with pytest.raises(StateError, match=words):
        resumed_run(shm, 1).restore(**parts)


def test_restore_must_come_once_and_before_the_first_step(shm: Path) -> None:
    run = plain_run(shm)
    with pytest.raises(StateError, match="cannot be named 'step'"):
        run.restore(step=1)
    run.restore()
    with pytest.raises(StateError, match="called twice"):
        run.restore()
    late = plain_run(shm)
    late.step()
    with pytest.raises(StateError, match="before the first step"):
        late.restore()


def test_metrics_that_are_not_finite_are_counted_on_the_status_page(shm: Path) -> None:
    """The first step of each, and since when they persist: three reports in a row, whatever lies between them."""
    run = plain_run(shm)
    status_page = StatusPage.open(shm / "board-0")
    seen = []
    for loss in (1.0, math.nan, 1.0, math.inf, None, 1e400, -math.inf, 2.0):
        run.step(**({} if loss is None else {"loss": loss}))
        seen.append(status_page.read().nonfinite_since)
    assert seen == [0, 0, 0, 0, 0, 0, 4, 0]
    assert status_page.read().nonfinite == {"loss": 2}


def test_an_overflow_in_the_logs_of_a_trainer_is_no_sign_of_divergence(shm: Path) -> None:
    run = plain_run(shm)
    for _ in range(5):
        run.add_trainer_logs({"grad_norm": math.inf, "learning_rate": 0.5})
        run.step(loss=1.0)
    status = StatusPage.open(shm / "board-0").read()
    assert (status.nonfinite, status.nonfinite_since) == ({}, 0)
    assert status.metrics == {"loss": 1.0, "learning_rate": 0.5}


def test_logs_that_overflow_the_status_page_still_become_curves(shm: Path) -> None:
    run = plain_run(shm)
    logs = {f"{number:0200}": 0.5 for number in range(100)}
    run.add_trainer_logs(logs | {"loss": 7.0})
    run.step(loss=1.0)
    assert {name: value for _, name, value, _ in metric_history(shm)} == logs | {"loss": 1.0}


@pytest.mark.slow
def test_a_checkpoint_records_whether_its_metrics_were_finite(shm: Path, tmp_path: Path) -> None:
    run = plain_run(shm)
    run.restore(state=1)
    for loss in (1.0, math.nan, math.nan, math.nan, 1.0):
        run.step(loss=loss)
        if run.steps in (3, 4, 5):
            share = write_share(shm, str(tmp_path), run.steps, 1, 0, 0, 1, [0])
            commit_checkpoint(str(tmp_path), "job", 1, 0, run.steps, 1, [share], 0.0, 1.0)
    assert [(c.step, c.finite) for c in list_checkpoints(str(tmp_path))] == [(5, True), (4, False), (3, True)]


@pytest.mark.parametrize("loss", ["1.5", b"1", [1, 2]])
def test_a_metric_that_is_no_number_is_refused(shm: Path, loss: Any) -> None:
    with pytest.raises(ValueError, match=rf"metric 'loss' is a {type(loss).__name__}\. Pass a number"):
        plain_run(shm).step(loss=loss)


def test_the_status_page_shows_a_phase_during_its_block(shm: Path) -> None:
    run = plain_run(shm)
    status_page = StatusPage.open(shm / "board-0")
    run.step()
    with run.phase("eval"):
        assert status_page.read().phase == "eval"
    assert status_page.read().phase == "step"


@pytest.mark.slow
@pytest.mark.parametrize(("confirmed", "expected"), [(5, [16, 20, 25]), (3, [16, 18, 21, 24])])
def test_a_restart_keeps_the_interval_that_rank_0_confirms(
    shm: Path, monkeypatch: pytest.MonkeyPatch, confirmed: int, expected: list[int]
) -> None:
    variables = {"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "auto", "KEEPSTEP_RANK": "1", "KEEPSTEP_WORLD_SIZE": "2"}
    for restore, posted, last in ((None, (8, 5), 15), ({"step": 15, "source": "memory"}, (16, confirmed), 25)):
        monkeypatch.setenv("KEEPSTEP_STAGE", "same in both runs")
        framework = PlainAdapter()
        framework.store = LocalStore()
        RankAgreement(framework.store, 0, 2, "/0").post_interval(*posted)
        StatusPage.create(shm / "board-1", 0, 0)
        run = Run(read_environment(variables | {"KEEPSTEP_RESTORE": json.dumps(restore)}), framework)
        run.restore(state=np.zeros(3))
        taken = []
        while run.steps < last:
            run.step()
            taken += [h.step for h in list_snapshots(shm, [1], verify=False) if h.step == run.steps]
    assert taken == expected


def test_an_interval_that_is_posted_late_counts_from_then_on(shm: Path) -> None:
    framework = PlainAdapter()
    framework.store = LocalStore()
    StatusPage.create(shm / "board-1", 0, 0)
    variables = {"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "auto", "KEEPSTEP_RANK": "1", "KEEPSTEP_WORLD_SIZE": "2"}
    run = Run(read_environment(variables | {"KEEPSTEP_LOCAL_RANK": "1", "KEEPSTEP_LOCAL_WORLD_SIZE": "2"}), framework)
    run.restore(state=np.zeros(3))
    taken = []
    for step in range(1, 25):
        if step == 13:
            RankAgreement(framework.store, 0, 2, "/0").post_interval(10, 5)
        run.step()
        taken += [h.step for h in list_snapshots(shm, [1], verify=False) if h.step == step]
    assert taken == [*range(1, 13), 15, 20]


def train_past_a_snapshot(shm: Path) -> tuple[Run, Batches]:
    """Return a run after step 3, whose newest snapshot has step 2."""
    run, data = plain_run(shm, KEEPSTEP_SNAPSHOT_EVERY="2"), Batches(20, 4)
    run.restore(data=data, state=np.zeros(3))
    for _, _ in zip(range(3), data, strict=False):
        run.step()
    return run, data


def test_close_saves_the_last_step(shm: Path) -> None:
    run, _ = train_past_a_snapshot(shm)
    assert newest_step(shm) == 2
    run.close()
    assert (newest_step(shm), StatusPage.open(shm / "board-0").read().phase) == (3, "done")


@pytest.mark.usefixtures("named_stage")
def test_data_read_for_an_unfinished_step_is_not_kept_for_the_next_stage(shm: Path) -> None:
    run, data = train_past_a_snapshot(shm)
    next(iter(data))
    run.finish()
    assert newest_step(shm) == 2


def test_close_after_a_failure_does_not_save_the_last_step(shm: Path) -> None:
    run, _ = train_past_a_snapshot(shm)
    run.note_failure()
    run.close()
    assert (newest_step(shm), StatusPage.open(shm / "board-0").read().phase) == (2, "step")


@pytest.mark.parametrize(("asks", "step", "phase"), [(False, 2, "step"), (True, 3, "done")])
def test_after_sigterm_close_saves_the_last_step_only_if_the_script_read_should_stop(shm: Path, asks: bool, step: int, phase: str) -> None:
    run, _ = train_past_a_snapshot(shm)
    run._stop.request()
    assert not asks or run.should_stop
    run.close()
    assert (newest_step(shm), StatusPage.open(shm / "board-0").read().phase) == (step, phase)


FORKS = """
import os, signal, sys, time
import numpy as np
import keepstep

before = signal.getsignal(signal.SIGTERM)
run = keepstep.start("plain")
run.restore(state=np.zeros(3))
run.step(), run.step(), run.step()
child = os.fork()
if child == 0:
    assert signal.getsignal(signal.SIGTERM) == before
    run.step()  # of the child's own
    sys.exit(3)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
page = keepstep.protocol.status_page.StatusPage.open(sys.argv[1]).read()
print(page.phase, page.step)
"""


@pytest.mark.slow
def test_a_forked_child_neither_steps_nor_closes_the_run_of_its_parent(shm: Path) -> None:
    StatusPage.create(shm / "board-0", 0, 0)
    variables = {"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "2", "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    command = [sys.executable, "-c", FORKS, str(shm / "board-0")]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout, done.returncode) == ("step 3\n", 0), done.stderr
    assert (newest_step(shm), StatusPage.open(shm / "board-0").read().phase) == (3, "done")


def test_a_script_that_replaces_the_time_changes_no_time_of_ours(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = plain_run(shm)
    run.restore(state={"w": np.zeros(3)})
    really = time.time()
    monkeypatch.setattr(time, "time", lambda: really + 400 * 86400)
    run.step()
    assert StatusPage.open(shm / "board-0").read().step_at == pytest.approx(really, abs=60)


def test_the_next_stage_frees_the_parts_without_the_garbage_collector(shm: Path) -> None:
    run, weights = plain_run(shm), np.zeros(3)
    run.restore(weights=weights)
    run.step()
    freed = weakref.ref(weights)
    del weights
    gc.disable()
    try:
        run.restore(others=np.zeros(3))
        assert freed() is None
    finally:
        gc.enable()


def test_outside_of_a_job_restore_says_once_that_nothing_is_saved(capsys: pytest.CaptureFixture[str]) -> None:
    run = plain_run(None)
    run.restore(first=np.zeros(1))
    run.step()
    run.restore(second=np.zeros(1))
    assert capsys.readouterr() == ("", f"{NOTHING_SAVED}\n")


def test_other_ranks_do_not_repeat_that_nothing_is_saved(capsys: pytest.CaptureFixture[str]) -> None:
    plain_run(None, RANK="1", WORLD_SIZE="2").restore(weights=np.zeros(1))
    assert capsys.readouterr().err == ""


def test_a_jobs_second_process_is_not_sent_to_launch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("KEEPSTEP_SHM", str(tmp_path))
    plain_run(None).restore(weights=np.zeros(1))
    assert NOTHING_SAVED not in capsys.readouterr().err
