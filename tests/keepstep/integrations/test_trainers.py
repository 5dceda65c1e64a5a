"""Ordinary scripts for Lightning and the Hugging Face Trainer resume bit for bit, or say why they cannot."""

import shutil
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from keepstep.protocol.notes import read_notes
from keepstep.protocol.status_page import StatusPage
from keepstep.snapshot.slots import pinned_steps
from tests.keepstep.frameworks.exact_resume import step_lines
from tests.keepstep.local_runs import metric_history, store_checkpoint
from tests.keepstep.warm import WarmLauncher
from workers.checkpoint.catalog import stage_checkpoint

pytestmark = pytest.mark.slow
both_libraries = pytest.mark.parametrize("library", ["lightning", "transformers"])


@dataclass
class Script:
    launcher: WarmLauncher
    shm: Path
    out: Path
    job: str = ""
    framework: str = "pytorch"
    source_folders: list[str] | None = None
    min_protection: str = "none"

    def run(self, args: str, ranks: int = 1, resume_from: int = 0, code: int = 0, in_job: bool = True) -> list[dict[str, str]]:
        """Run from the snapshot of step ``resume_from``, or from scratch."""
        for folder in () if resume_from else (self.shm,) if "keep_files" in args else (self.shm, self.out):
            shutil.rmtree(folder)
            folder.mkdir()
        restore = {"step": resume_from, "source": "memory", "staged": None, "source_folders": self.source_folders} if resume_from else None
        variables = {"OUT": str(self.out), "TORCHELASTIC_RUN_ID": self.job or "test", "KEEPSTEP_FRAMEWORK": self.framework}
        variables |= {"KEEPSTEP_JOB_ID": self.job, "KEEPSTEP_CHECKPOINT_DIR": str(self.out)} if self.job else {}
        variables |= {"OUT": "logs", "CWD": str(self.out)} if "relative" in args else {}
        variables["KEEPSTEP_MIN_PROTECTION"] = self.min_protection
        return self.launcher.run(self.shm if in_job else None, ranks, f"train_trainers.py {args}", [code] * ranks, restore, **variables)

    def warnings(self) -> str:
        return "\n".join(text for _, reason, text in read_notes(self.shm, ()).values() if reason != "StageStarted")

    def assert_exact(self, args: str, ranks: int, kills: list[int], warning: str = "") -> None:
        straight = self.run(args, ranks)
        assert len(step_lines(straight[0])) == kills[-1]
        assert {"val_loss" in line for line in step_lines(straight[0]).values()} == {True, False}
        losses: list[tuple[str, str]] = []
        for resume_from, kill in zip([0, *kills], kills, strict=False):
            losses += step_lines(self.run(f"{args} kill:{kill}", ranks, resume_from, -9)[0]).items()
        last = self.run(args, ranks, kills[-1])
        assert [*losses, *step_lines(last[0]).items()] == list(step_lines(straight[0]).items())
        assert results(last) == results(straight)
        assert not [line for line in self.warnings().splitlines() if not (warning and warning in line)]


def results(outputs: list[dict[str, str]]) -> list[str]:
    return [output["result="] for output in outputs]


@pytest.fixture
def script(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> Script:
    return Script(warm_trainers, shm, tmp_path)


@pytest.mark.exhaustive
@both_libraries
@pytest.mark.parametrize(
    ("options", "ranks", "kills"),
    [
        ("scaler unfreeze", 1, [1, 4, 6, 7, 9, 12]),
        ("own_disk weighted backbone", 2, [3, 4, 6, 12]),
        ("max_steps generator old_name", 1, [3, 4, 7, 10]),
        ("background scaler", 2, [3, 4, 12]),
        ("folds early", 1, [8, 9, 16]),
        ("workers", 1, [2, 7, 12]),
        ("stream max_steps", 1, [2, 4, 7, 10]),
        ("own_resume max_steps", 1, [4, 7, 10]),
        ("scaler max_steps", 3, [3, 6, 10]),
    ],
)
def test_a_trainer_resumes_exactly_within_an_epoch_at_its_end_and_after_the_last_step(
    script: Script, library: str, options: str, ranks: int, kills: list[int]
) -> None:
    script.assert_exact(f"{library} {options}", ranks, kills)


def read_curves(script: Script) -> list[tuple[float, str, float]]:
    """Return (step, name, value) of the last run, without the speeds of its evaluations."""
    history = metric_history(script.shm, script.launcher.generation)
    return [(step, name, value) for step, name, value, _ in history if not name.endswith(("_runtime", "_per_second", "_time"))]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("args", "names"),
    [
        ("transformers", {"loss", "grad_norm", "learning_rate", "epoch", "eval_loss"}),
        ("lightning curves rate_monitor", {"loss", "train_loss", "lr-AdamW", "lr-AdamW-1", "lr-AdamW-2", "epoch", "val_loss"}),
        ("lightning curves no_logger", {"loss", "train_loss", "val_loss"}),
    ],
)
def test_each_logged_number_becomes_a_curve_that_a_restart_continues(script: Script, args: str, names: set[str]) -> None:
    script.run(args)
    undisturbed = read_curves(script)
    script.run(f"{args} kill:6", code=-9)
    before_kill = read_curves(script)
    script.run(args, resume_from=6)
    assert {name for _, name, _ in undisturbed} == names
    assert before_kill + read_curves(script) == undisturbed


@pytest.mark.exhaustive
@pytest.mark.parametrize(("library", "kills"), [("lightning", [14, 16]), ("transformers", [14, 24])])
def test_a_trainer_that_trains_twice_resumes_exactly(script: Script, library: str, kills: list[int]) -> None:
    script.assert_exact(f"{library} twice", 1, kills, "but it is gone")  # the second training replaces the best model of the first


@both_libraries
@pytest.mark.exhaustive
def test_a_job_that_starts_from_a_checkpoint_of_the_library_resumes_exactly(script: Script, library: str) -> None:
    args = f"{library} own_resume max_steps"
    script.run(f"{args} kill:6", code=-9)
    straight = script.run(f"{args} keep_files")
    assert 0 < len(step_lines(straight[0])) < 10
    script.run(f"{args} kill:6", code=-9)
    script.run(f"{args} keep_files kill:1", code=-9)
    assert results(script.run(args, resume_from=1)) == results(straight)
    assert not script.warnings()


@pytest.mark.exhaustive
@both_libraries
def test_a_script_without_the_callback_resumes_though_its_own_checkpoint_is_torn(script: Script, library: str) -> None:
    script.framework, args = library, f"{library} own_resume max_steps"
    straight = script.run(args)  # with the script's own callback
    assert len(step_lines(straight[0])) == 10
    script.run(f"{args} no_line kill:7", code=-9)
    (torn,) = [*script.out.glob("last.ckpt"), *script.out.glob("checkpoint-6/model.safetensors")]
    torn.write_bytes(torn.read_bytes()[:100])
    assert results(resumed := script.run(f"{args} no_line", resume_from=7)) == results(straight)
    assert len(step_lines(resumed[0])) == 3
    assert not script.warnings()


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.exhaustive
@both_libraries
@pytest.mark.parametrize("options", ["worsens", "improves", "worsens relative"])
def test_a_retry_exports_the_best_model_and_leaves_the_earlier_job_alone(
    script: Script, library: str, options: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    args = f"{library} exports {options}"
    straight = script.run(args)
    replace(script, job="first").run(f"{args} kill:6", code=-9)
    before = files(script.out)
    retry = replace(script, job="second", out=tmp_path_factory.mktemp("retry"))
    retry.run(f"{args} kill:9", resume_from=6, code=-9)
    assert files(script.out) == before
    shutil.rmtree(script.out)
    assert results(retry.run(args, resume_from=9)) == results(straight)
    assert not script.warnings()


@pytest.mark.exhaustive
@both_libraries
@pytest.mark.parametrize("start_from", ["job", "path"])
def test_a_best_model_comes_only_from_the_job_in_start_from(
    script: Script, library: str, start_from: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    args = f"{library} exports worsens"
    replace(script, job="first").run(f"{args} kill:10", code=-9)
    before = files(script.out)
    second = replace(script, job="second", out=tmp_path_factory.mktemp("second"))
    if start_from == "job":
        replace(second, source_folders=[str(script.out)]).run(args, resume_from=10)
        assert not script.warnings()
    else:
        replace(second, source_folders=[]).run(args, resume_from=10, code=1)  # it has no best model to export
        assert "copies files only from the folder of the job in start_from.job" in script.warnings()
    assert files(script.out) == before


@pytest.mark.exhaustive
@both_libraries
def test_a_best_model_that_is_gone_is_named_unless_repeated_steps_replace_it(script: Script, library: str) -> None:
    script.run(f"{library} exports kill:8", code=-9)  # has deleted the best model of step 7
    script.run(f"{library} exports", resume_from=7)
    assert not script.warnings()
    script.run(f"{library} exports worsens kill:10", code=-9)
    shutil.rmtree(script.out)
    script.run(f"{library} exports worsens", resume_from=10, code=1)
    assert "was saved before the restart, but it is gone" in script.warnings()


@pytest.mark.exhaustive
@both_libraries
def test_changed_settings_win(script: Script, library: str) -> None:
    expected_rate, _ = script.run(f"{library} settings new_settings")[0]["settings="].split()
    script.run(f"{library} settings kill:3", code=-9)
    rate, patience = replace(script, job="retry").run(f"{library} settings new_settings", resume_from=3)[0]["settings="].split()
    assert float(rate) == pytest.approx(float(expected_rate))
    assert ".lr from 0.01 to 0.002" in script.warnings()
    assert "not applied" not in script.warnings()
    assert int(patience) == (100 if library == "lightning" else 50)  # only Lightning has it in a ``state_dict``


@both_libraries
def test_nan_is_reported_unfiltered(script: Script, library: str) -> None:
    script.run(f"{library} nan kill:3", code=-9)
    assert StatusPage.open(script.shm / "board-0").read().nonfinite_since == 1


@pytest.mark.exhaustive
def test_manual_optimization_resumes_exactly(script: Script) -> None:
    script.assert_exact("lightning manual", 2, [8, 21])


@pytest.mark.exhaustive
@both_libraries
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_stopped_job_continues_to_the_result_of_the_script_alone(script: Script, library: str, ranks: int) -> None:
    alone = script.run(library, ranks, in_job=False)
    stopped = script.run(f"{library} slow term:1", ranks)
    last = len(step_lines(stopped[0]))
    assert 0 < last < 12
    assert "result=" not in stopped[0]
    assert pinned_steps(script.shm, range(ranks)) == dict.fromkeys(range(ranks), last)
    assert results(script.run(library, ranks, last)) == results(alone)


@pytest.mark.exhaustive
@both_libraries
def test_a_restart_skips_used_batches_and_notices_other_data(script: Script, library: str) -> None:
    script.run(f"{library} unseeded average datamodule kill:11", code=-9)
    assert script.run(f"{library} unseeded average datamodule", resume_from=11)[0]["loaded="] == "16"  # three batches again, and a new one
    assert "Batch 6 of epoch 2 differs" in script.warnings()
    for words in ("average of train_loss", "data module's state"):
        assert (words in script.warnings()) == (library == "lightning")


@both_libraries
@pytest.mark.exhaustive
def test_another_number_of_ranks_is_refused(script: Script, library: str) -> None:
    script.run(f"{library} kill:3", 2, code=-9)
    url = store_checkpoint(script.shm, script.out / "storage", 3, 2)
    for ranks in (1, 3):
        problem = stage_checkpoint(url, script.shm, "staged", list(range(ranks)), ranks)
        assert f"written by 2 ranks, but this job has {ranks}" in problem.text


@pytest.mark.exhaustive
@both_libraries
@pytest.mark.parametrize(
    ("option", "ranks", "error"),
    [
        ("one_device", 2, "has 2 ranks, but the trainer uses 1"),
        ("finder", 1, "cannot resume"),
        ("elastic", 1, "Remove `elastic`"),
    ],
)
def test_an_unsupported_setup_fails_a_job_that_requires_snapshots(
    script: Script, library: str, option: str, ranks: int, error: str
) -> None:
    replace(script, min_protection="snapshots").run(f"{library} {option}", ranks, code=1)
    assert error in script.launcher.text(0)
