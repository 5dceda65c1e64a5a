"""Keras scripts without any KeepStep call get snapshots, or step down to backups. A real launcher forks them."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import read_notes
from keepstep.protocol.status_page import StatusPage
from tests.keepstep.frameworks.exact_resume import newest_complete_step
from tests.keepstep.local_runs import read_verifications
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.exhaustive

Train = Callable[..., tuple[list[int], str | None]]


@pytest.fixture
def train(warm_tensorflow: WarmLauncher, shm: Path, tmp_path: Path) -> Train:
    def run(args: str, step: int = 0, **env: str) -> tuple[list[int], str | None]:
        """Return the epochs that began, and the result."""
        restore = {"step": step, "source": "memory"} if step else None
        env |= {"CWD": str(tmp_path), "KEEPSTEP_CHECKPOINT_DIR": str(tmp_path)}
        (output,) = warm_tensorflow.run(shm, 1, f"fit_unchanged.py {args}", [-9 if "kill" in args else 0], restore, **env)
        return [int(key.removeprefix("epoch=")) for key in output if key.startswith("epoch=")], output.get("result=")

    return run


def warnings(shm: Path) -> list[str]:
    return sorted(text for _, _, text in read_notes(shm, ()).values())


@pytest.mark.parametrize("args", ["keras", "keras mirrored", "tf_keras"])
def test_the_second_fit_resumes_without_a_warning(train: Train, shm: Path, args: str) -> None:
    _, alone = train(f"{args} twice", KEEPSTEP_CALLBACKS="0")
    assert not warnings(shm)
    train(f"{args} twice kill:4")
    assert not StatusPage.open(NodeFiles(shm).status_page(0)).read().has_left_trainer
    assert not warnings(shm)
    assert train(f"{args} twice renamed inspects", step=8) == ([4, 5], alone)
    assert not warnings(shm)
    assert StatusPage.open(NodeFiles(shm).status_page(0)).read().has_left_trainer


@pytest.mark.parametrize("package", ["keras", "tf_keras"])
@pytest.mark.parametrize("use", ["evaluates", "saves", "reads_layer", "calls", "checkpoints"])
def test_the_job_warns_if_the_model_is_used_after_a_skipped_fit(train: Train, shm: Path, package: str, use: str) -> None:
    train(f"{package} twice kill:4")
    train(f"{package} twice {use}", step=8)
    assert "skipped a fit" in warnings(shm)[-1]


@pytest.mark.parametrize("package", ["keras", "tf_keras"])
def test_an_undisturbed_fit_draws_the_same_random_numbers(train: Train, package: str) -> None:
    assert train(f"{package} random", KEEPSTEP_CALLBACKS="0") == train(f"{package} random")


@pytest.mark.parametrize(("args", "verdict"), [("keras random", "exact"), ("tf_keras", "exact"), ("tf_keras random", "differs")])
def test_a_repeated_step_differs_only_with_dropout_of_tf_keras(train: Train, shm: Path, args: str, verdict: str) -> None:
    train(f"{args} kill:2")
    train(args, step=newest_complete_step(shm, 1) - 1)
    assert read_verifications(shm, 1)[0].startswith(verdict)


@pytest.mark.parametrize("package", ["keras", "tf_keras"])
def test_a_fit_without_snapshots_resumes_from_its_newest_whole_backup(train: Train, shm: Path, tmp_path: Path, package: str) -> None:
    _, alone = train(f"{package} at_once twice", KEEPSTEP_CALLBACKS="0")
    train(f"{package} at_once twice kill:5")
    assert json.loads(NodeFiles(shm).protection(0).read_text())["level"] == "own_checkpoints"
    newest = max(tmp_path.glob("keras-backups/*.h5"), key=lambda path: path.stat().st_mtime_ns)
    newest.write_bytes(newest.read_bytes()[:100])
    assert train(f"{package} at_once twice") == ([4, 5], alone)


def test_a_fit_goes_on_if_its_state_changes_or_cannot_be_read(train: Train, shm: Path) -> None:
    train("keras grow:1 kill:2")
    epochs, result = train("keras odd:2", step=4)
    assert (epochs, result is not None) == ([2], True)
    for words in ("but not its optimizer", "without snapshots"):
        assert any(words in text for text in warnings(shm))
    assert json.loads(NodeFiles(shm).protection(0).read_text())["level"] == "none"
    assert newest_complete_step(shm, 1) == 4
