"""Several trainings in one job: each resumes from its own state, and a finished one is not trained again."""

import json
import random
import re
import shutil
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from keepstep.common.script_loops import read_surroundings
from keepstep.common.user_code import UserFrame
from keepstep.frameworks.base import PlainAdapter
from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.protocol.notes import read_notes
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run
from keepstep.run.stages.sequence import AmbiguousStage
from keepstep.state.saved_stages import StageKey, StageSummary, find_saved_stage
from keepstep.state.tree import StateError
from tests.keepstep.frameworks.exact_resume import step_lines
from tests.keepstep.local_runs import note_texts, plain_run, store_checkpoint
from tests.keepstep.warm import WarmLauncher
from workers.checkpoint.catalog import stage_checkpoint
from workers.metrics.history import SegmentStore
from workers.metrics.recorder import MetricRecorder

# -- recognizing a stage

STAGE_A = StageKey("a", "place", job="job-1", script="train")
STAGE_B = replace(STAGE_A, command="b")
FOLD1, FOLD2 = replace(STAGE_A, loops="1"), replace(STAGE_A, loops="2")
RETRY = replace(STAGE_B, job="job-2")


def unfinished(*keys: StageKey) -> list[StageSummary]:
    return [StageSummary(key, 5, is_finished=False) for key in keys]


def finished(*keys: StageKey) -> list[StageSummary]:
    return [StageSummary(key, 5, is_finished=True) for key in keys]


@pytest.mark.parametrize(
    ("key", "saved", "found"),
    [
        pytest.param(STAGE_B, finished(STAGE_A, STAGE_B), 1, id="the script skips a finished stage"),
        pytest.param(
            STAGE_A.after([STAGE_A, STAGE_B]), finished(STAGE_A, STAGE_A.after([STAGE_A])), 1, id="order decides between equal keys"
        ),
        pytest.param(STAGE_B, unfinished(STAGE_A), 0, id="the only stage is unfinished"),
        pytest.param(STAGE_B, finished(STAGE_A), None, id="the only stage has finished"),
        pytest.param(FOLD2, unfinished(FOLD1), None, id="another fold"),
        pytest.param(
            STAGE_B, [StageSummary(STAGE_A, 5, False, was_first=False)], None, id="a training without snapshots came before the saved stage"
        ),
        pytest.param(StageKey("tune"), unfinished(StageKey("pretrain")), None, id="another name"),
        pytest.param(replace(STAGE_A, place="edited"), finished(STAGE_B) + unfinished(STAGE_A), None, id="a similar key is not enough"),
        pytest.param(RETRY, finished(STAGE_A), 0, id="a retry runs the script with other options"),
        pytest.param(replace(STAGE_A, job="job-2", place="next"), finished(STAGE_A), None, id="a retry skips to the next call"),
        pytest.param(replace(RETRY, script="tune"), finished(STAGE_A), None, id="a retry runs another script"),
        pytest.param(replace(RETRY, script=""), finished(replace(STAGE_A, script="")), None, id="a retry runs a shell script"),
    ],
)
def test_which_saved_stage_the_first_training_continues(key: StageKey, saved: list[StageSummary], found: int | None) -> None:
    assert find_saved_stage(key, saved, is_first=True, is_retry=True) == found


@pytest.mark.parametrize(("saved_hash", "is_later"), [("masked", True), ("other", False), pytest.param("", True, id="from 0.4")])
def test_a_command_with_a_timestamp_is_a_later_run(saved_hash: str, is_later: bool) -> None:
    saved = replace(STAGE_A, timeless_command=saved_hash)
    assert replace(STAGE_B, timeless_command="masked").is_later_run(saved) is is_later
    assert not replace(STAGE_B, timeless_command=STAGE_B.command).is_later_run(saved)


def test_a_later_training_needs_an_equal_key() -> None:
    assert find_saved_stage(STAGE_B, unfinished(STAGE_A), is_first=False, is_retry=False) is None


def test_both_ways_to_resume_are_one_place_and_loops_over_steps_make_no_stages(tmp_path: Path) -> None:
    source = "for i, (a, b) in folds:\n for s in range(run.steps, 9):\n  if c:\n   fit(c)\n  else:\n   fit()"
    (script := tmp_path / "train.py").write_text(source)
    first, second = (read_surroundings(UserFrame(str(script), line, {}, {})) for line in (4, 6))
    assert first.branching_place == second.branching_place
    assert [(loop.line, loop.variables) for loop in first.loops] == [(1, ["i", "a", "b"])]


@pytest.mark.parametrize(("source", "is_same"), [("import json\nfit(a)", True), ("import json\nfit(b)", False), ("fit(a)\nfit(a)", False)])
def test_a_place_survives_edits_elsewhere(tmp_path: Path, source: str, is_same: bool) -> None:
    (script := tmp_path / "train.py").write_text("fit(a)")
    before = read_surroundings(UserFrame(str(script), 1, {}, {})).place
    script.write_text(source)
    assert (read_surroundings(UserFrame(str(script), 2, {}, {})).place == before) is is_same


@pytest.mark.parametrize(("source", "variables"), [("[fit(fold) for fold in folds]", [["fold"]]), ("fit([x for x in data if x])", [])])
def test_a_comprehension_that_calls_is_a_loop_over_stages(tmp_path: Path, source: str, variables: list[list[str]]) -> None:
    (script := tmp_path / "train.py").write_text(source)
    assert [loop.variables for loop in read_surroundings(UserFrame(str(script), 1, {}, {})).loops] == variables


# -- in this process


@pytest.fixture(autouse=True)
def in_a_job(monkeypatch: pytest.MonkeyPatch, clean_environment: None) -> None:
    monkeypatch.setenv("KEEPSTEP_JOB_ID", "job-1")


def start(shm: Path, after: int = 0, every: int = 1, restarts: bool = True, with_torch: bool = False) -> Run:
    """Return the run of a new process. ``restarts``: it is the first one of its rank."""
    if restarts:
        StatusPage.create(shm / "board-0", 0, 0)
    restore = json.dumps({"step": after, "source": "memory"} if after else None)
    environment = read_environment({"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": str(every), "KEEPSTEP_RESTORE": restore})
    return Run(environment, TorchAdapter(environment.position, launched=False) if with_torch else PlainAdapter())


def train_stages(run: Run, amounts: list[int], length: int = 3) -> list[int]:
    """Add each amount in a stage of its own. Return the sums."""
    sums = []
    for amount in amounts:
        total = run.restore(total=np.zeros(1)).total
        while run.steps < length:
            total = total + amount
            run.step(total=total, **{f"sum{amount}": total[0]})
        sums.append(int(total[0]))
    return sums


def run_from_steps(shm: Path, afters: list[int], script: Callable[[Run], Any], **options: Any) -> Any:
    """Run the script from each of these steps, always from the same place. Return its last result."""
    return list(map(script, (start(shm, after, **options) for after in afters)))[-1]


@pytest.mark.slow
def test_the_last_step_of_a_stage_is_kept_between_two_regular_snapshots(shm: Path) -> None:
    assert run_from_steps(shm, [0, 4], lambda run: (train_stages(run, [1, 10]), run.job_steps), every=100) == ([3, 30], 6)
    assert "Stage 2 (" in note_texts(shm, "StageStarted")
    assert "amount=10) starts after step 3 of the job" in note_texts(shm, "StageStarted")
    assert not note_texts(shm, "StateChanged") + note_texts(shm, "LoopStartsOver")


def test_an_unfinished_stage_that_the_script_leaves_out_is_named_and_kept(shm: Path) -> None:
    def script(run: Run) -> list[int]:
        return train_stages(run, amounts.pop(0))

    amounts = [[1], [10], [1]]
    assert run_from_steps(shm, [0, 2, 5], script) == [3]
    assert StatusPage.open(shm / "board-0").read().step == 6
    assert "Stage 1 had not finished at its step 2" in note_texts(shm, "StateChanged")


def test_a_repeated_step_proves_the_order_of_equal_stages(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keepstep.common.script_loops._FILE_TESTS", re.compile("^$"))  # other tests in this file look for files
    assert run_from_steps(shm, [0, 5], lambda run: train_stages(run, [1, 1])) == [3, 3]
    assert not note_texts(shm, "StateChanged")


def train_hidden_amounts(run: Run, amounts: list[int], last_length: int = 3) -> list[int]:
    """Like ``train_stages``, in a loop whose values KeepStep cannot read."""
    sums = []
    for read_amount in [partial(int, amount) for amount in amounts]:
        total = run.restore(total=np.zeros(1)).total
        while run.steps < (last_length if len(sums) == len(amounts) - 1 else 3):
            total = total + read_amount()
            run.step(total=total)
        sums.append(int(total[0]))
    return sums


def test_a_training_that_gets_the_state_of_a_skipped_one_stops_before_it_saves(shm: Path) -> None:
    amounts = [[1], [10], [1]]
    results = []
    for restored_step in (0, 2, 2):
        (shm / "verification-0.json").unlink(missing_ok=True)  # a real restart has another generation
        try:
            results += run_from_steps(shm, [restored_step], lambda run: train_hidden_amounts(run, amounts.pop(0)))
        except AmbiguousStage as error:
            results.append("KEEPSTEP_STAGE" in str(error))
    assert results == [3, True, 3]


def test_an_index_into_a_list_that_has_shrunk_means_another_training(shm: Path) -> None:
    def script(run: Run) -> list[int]:
        todo = [10] if run.config.restore else [1, 10]
        for index in range(len(todo)):
            total = run.restore(total=np.zeros(1)).total
            while run.steps < 3:
                total += todo[index]
                run.step()
        return int(total[0])

    assert run_from_steps(shm, [0, 5], script) == 30


def test_a_while_loop_does_not_tell_its_trainings_apart(shm: Path) -> None:
    def script(run: Run) -> list[int]:
        todo = [10] if run.config.restore else [1]
        while todo:
            amount = todo.pop()
            total = run.restore(total=np.zeros(1)).total
            while run.steps < 3:
                total += amount
                run.step()
        run.finish()
        return int(total[0])

    assert run_from_steps(shm, [0, 3], script) == 30


def test_a_guess_without_a_step_to_repeat_stops(shm: Path) -> None:
    with pytest.raises(AmbiguousStage, match="No recorded update was repeated"):
        run_from_steps(shm, [0, 3], lambda run: train_hidden_amounts(run, [1], 4 if run.config.restore else 3))


def test_a_finished_stage_whose_order_nothing_can_prove_trains_again(shm: Path) -> None:
    def script(run: Run) -> list[int]:
        sums = train_hidden_amounts(run, [10] if run.config.restore else [1])
        run.finish()
        return sums

    assert run_from_steps(shm, [0, 3], script) == [30]
    assert "So it trains again" in note_texts(shm, "StartedOver")


@pytest.mark.parametrize("name", ["", "folds"])
@pytest.mark.parametrize(
    "values",
    [[date(2026, 3, 1), date(2026, 3, 2)], [Namespace(rate=0.1), Namespace(rate=0.2)], [np.arange(2), np.arange(1, 3)]],
    ids=["dates", "options", "indices"],
)
def test_a_loop_may_skip_a_finished_value(shm: Path, monkeypatch: pytest.MonkeyPatch, values: list[Any], name: str) -> None:
    def script(run: Run) -> int:
        for _value in values[1:] if run.config.restore else values:
            restored = run.restore(total=0).step
            while run.steps < 3:
                run.step()
        return restored

    monkeypatch.setenv("KEEPSTEP_STAGE", name)
    assert run_from_steps(shm, [0, 5], script) == 2


def test_a_name_that_a_loop_sets_replaces_its_values(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def script(run: Run) -> int:
        for _position, day in enumerate(["tuesday"] if run.config.restore else ["monday", "tuesday"]):
            monkeypatch.setenv("KEEPSTEP_STAGE", day)
            restored = run.restore(total=0).step
            while run.steps < 3:
                run.step()
        return restored

    assert run_from_steps(shm, [0, 5], script) == 2


def test_two_trainings_inside_one_try_are_two_stages(shm: Path) -> None:
    def script(run: Run) -> list[int]:
        try:
            run.config.restore or train_stages(run, [1])
            return train_stages(run, [1], length=0 if run.config.restore else 2)
        except KeyboardInterrupt:
            return []

    assert run_from_steps(shm, [0, 5], script) == [2]


def test_what_a_script_prepares_for_the_next_stage_is_not_the_last_ones_state(shm: Path) -> None:
    def script(run: Run) -> list[tuple[float, float]]:
        random.seed(0)
        results, weight = [], np.zeros(1)
        for fold in (1, 2):
            weight[:], draw = 0, random.random()
            run.restore(weight=weight)
            while run.steps < 3:
                weight += fold
                run.step()
            results.append((weight.item(), draw))
        return results

    assert run_from_steps(shm, [0, 4], script, every=2) == script(plain_run(None))


def test_a_draw_between_two_stages_repeats_after_a_restart(shm: Path) -> None:
    def script(run: Run) -> list[float]:
        random.seed(0)
        return [random.random() + sum(train_stages(run, [fold])) for fold in (1, 2)]

    assert run_from_steps(shm, [0, 4], script, every=100) == script(plain_run(None))


def test_steps_after_another_start_need_another_restore(shm: Path) -> None:
    train_stages(run := start(shm), [1])
    run.finish()
    with pytest.raises(StateError, match=r"call run\.restore next"):
        run.step()


@pytest.mark.slow
def test_a_finished_stage_that_trains_on_says_so(shm: Path) -> None:
    assert run_from_steps(shm, [0, 6], lambda run: train_stages(run, [1, 10], 4 if run.steps else 3)) == [4, 40]
    assert "had finished at its step 3, but it trains on" in note_texts(shm, "LoopStartsOver")


@pytest.mark.slow
def test_a_model_that_changes_after_its_stage_does_not_pass_for_its_result(shm: Path) -> None:
    results = []

    def script(run: Run) -> None:
        model = torch.nn.Linear(1, 1, bias=False)
        for _ in range(2):
            torch.nn.init.zeros_(model.weight)
            run.restore(model=model)
            while run.steps < 3:
                torch.nn.init.constant_(model.weight, model.weight.item() + 1)
                run.step()
            results.append(model.weight.item())
        torch.distributed.destroy_process_group()

    run_from_steps(shm, [0, 6], script, every=2, with_torch=True)
    assert results == [3, 3, 3, 3]


@pytest.mark.slow
def test_processes_continue_the_steps_and_the_metrics_of_the_job(shm: Path, tmp_path: Path) -> None:
    for amount in (1, 10):
        run = start(shm, restarts=amount == 1)
        train_stages(run, [amount])
        run.close()
    MetricRecorder(shm, str(tmp_path), 1, str).flush()
    curves = {name: series[:, 0].tolist() for name, series in SegmentStore(str(tmp_path)).overview((), 1, 9, 9).items()}
    assert curves == {"sum1": [1, 2, 3], "sum10": [4, 5, 6], "stage": [4, 5, 6]}
    assert StatusPage.open(shm / "board-0").read().times.steps == 4


def test_no_stage_follows_one_that_was_stopped(shm: Path) -> None:
    run = start(shm)
    train_stages(run, [1])
    run._stop.request()
    with pytest.raises(SystemExit, match="0"):
        train_stages(run, [10])
    with pytest.raises(SystemExit, match="0"):
        start(shm, restarts=False)


def test_no_stage_follows_one_that_died(shm: Path) -> None:
    train_stages(start(shm), [1])
    with pytest.raises(StateError, match="Put `set -e`"):
        start(shm, restarts=False)


# -- real ranks


@dataclass
class SeedStages:
    """Runs ``train_seeds.py``, which trains one stage for each seed in its arguments."""

    warm: WarmLauncher
    shm: Path
    out: Path

    def run(self, args: str, restore: Any = None, ranks: int = 2, **more: str) -> dict[str, str]:
        """Return the lines of rank 0. ``restore`` may be the step of a snapshot."""
        for folder in () if restore else (self.shm, self.out):
            shutil.rmtree(folder)
            folder.mkdir()
        restore = {"step": restore, "source": "memory"} if isinstance(restore, int) else restore
        codes = [-9 * ("kill" in args)] * ranks
        variables = {"OUT": str(self.out), "KEEPSTEP_JOB_ID": "job-1"}
        lines = self.warm.run(self.shm, ranks, f"train_seeds.py {args}", codes, restore, **variables | more)[0]
        return {first: rest for first, rest in lines.items() if first != "keepstep:"}

    def assert_exact(self, args: str, kills: list[int]) -> None:
        straight, seen = self.run(args.replace("processes", "").replace("own_group", "")), []
        for after, kill in zip([None, *kills], [*kills, None], strict=True):
            lines = self.run(f"{args} kill:{kill}" if kill else args, after)
            assert lines.items() <= straight.items()
            seen += step_lines(lines)
        assert seen == list(step_lines(straight))
        assert list(lines)[-1] == list(straight)[-1]


@pytest.fixture
def seeds(warm: WarmLauncher, shm: Path, tmp_path: Path) -> SeedStages:
    return SeedStages(warm, shm, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "kills"),
    [
        ("1,2,3", [2, 5, 6, 13]),
        pytest.param("1,2,3 skip", [7, 15], marks=pytest.mark.exhaustive),
        pytest.param("1,2 processes", [7], marks=pytest.mark.exhaustive),
        pytest.param("1,2,3 processes skip own_group", [2, 5, 6, 13], marks=pytest.mark.exhaustive),
    ],
)
def test_ranks_resume_exactly_in_each_stage_and_between_stages(seeds: SeedStages, args: str, kills: list[int]) -> None:
    seeds.assert_exact(args, kills)
    assert {kind for _, kind, _ in read_notes(seeds.shm, ()).values()} == {"StageStarted"}


@pytest.mark.exhaustive
def test_ranks_agree_on_the_last_snapshot_if_only_one_changes_its_model(seeds: SeedStages) -> None:
    straight = seeds.run("1,2 reload", KEEPSTEP_SNAPSHOT_EVERY="2")
    seeds.run("1,2 reload kill:8", KEEPSTEP_SNAPSHOT_EVERY="2")
    lines = seeds.run("1,2 reload", 8, KEEPSTEP_SNAPSHOT_EVERY="2")
    assert [lines[f"weights{seed}="] for seed in (1, 2)] == [straight[f"weights{seed}="] for seed in (1, 2)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("ranks", [2, 1])
def test_a_checkpoint_has_the_finished_stages_too(seeds: SeedStages, ranks: int, tmp_path_factory: pytest.TempPathFactory) -> None:
    straight = seeds.run("1,2,3")
    seeds.run("1,2,3 kill:10")
    url = store_checkpoint(seeds.shm, tmp_path_factory.mktemp("storage"), 10, 2)
    for file in (*seeds.shm.glob("snap-*"), *seeds.out.iterdir()):
        file.unlink()
    assert stage_checkpoint(url, seeds.shm, "staged", list(range(ranks)), ranks) is None
    lines = seeds.run("1,2,3 unstage", {"step": 10, "source": "storage", "staged": "staged"}, ranks)
    assert not [*seeds.shm.glob("held-*")]
    assert list(step_lines(lines)) == list(step_lines(straight))[10:]
    assert [lines[f"weights{seed}="] == straight[f"weights{seed}="] for seed in (1, 2, 3)] == [True, True, ranks == 2]
