"""State from ``start_from`` chooses no files, and gives only arrays and plain values."""

import contextlib
import json
import os
import pickle
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from keepstep.integrations.trainers.attribute_tracking import FILES_KEY, AttributeTracker
from keepstep.run.api import Run
from keepstep.state.tree import LeafSpec, StateError, check_spec
from tests.keepstep.local_runs import plain_run, resumed_run


@pytest.fixture(autouse=True)
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("private", "origin", "work"):
        (tmp_path / name).mkdir()
    for name in ("private/best.pt", "private/key.pt", "origin/best-1.pt", "origin/kept.pt"):
        (tmp_path / name).write_text(name)
    monkeypatch.chdir(tmp_path / "work")
    yield
    plain_run(None).restore(count=0)  # the limits last until the next stage


def started_from(shm: Path, step: int, *allowed: Path) -> Run:
    """Return a run with another job's state, as with ``start_from``. It may copy files only from the ``allowed`` folders."""
    restore = {"step": step, "source": "memory", "staged": None, "source_folders": list(map(str, allowed))}
    return plain_run(shm, KEEPSTEP_RESTORE=json.dumps(restore))


def save_part(shm: Path, state: Any, folder: Path) -> None:
    with contextlib.chdir(folder):
        run = plain_run(shm)
        run.restore(part=SimpleNamespace(state_dict=lambda: state, load_state_dict=None))
        run.step()


def state_with_files(folder: Path, *names: str) -> dict[str, Any]:
    return {FILES_KEY: {"location": {"work": str(folder), "saved": ""}, "changed": {f"{folder}/{name}": True for name in names}}}


def test_an_imported_checkpoint_copies_no_file(shm: Path, tmp_path: Path) -> None:
    warned: list[str] = []
    save_part(shm, state_with_files(tmp_path / "private", "key.pt"), tmp_path / "private")
    started_from(shm, 1).restore(part=AttributeTracker({}, {}, lambda _, path, text: warned.append(path)))
    assert not os.listdir()
    assert warned == [f"{tmp_path}/private/key.pt"]


def test_the_checkpoint_of_another_job_copies_only_files_of_that_job(shm: Path, tmp_path: Path) -> None:
    origin = tmp_path / "origin"
    (origin / "link.pt").symlink_to(tmp_path / "private/key.pt")
    (origin / "folder.pt").mkdir()
    (origin / "folder.pt/inner").symlink_to(tmp_path / "private")
    save_part(shm, state_with_files(origin, "kept.pt", "link.pt", "folder.pt", "../private/key.pt"), origin)
    started_from(shm, 1, origin).restore(part=AttributeTracker({}, {}, lambda *_: None))
    assert {path.name for path in Path().glob("[!.]*")} == {"kept.pt"}


def test_the_files_of_another_job_leave_an_upload_alone(shm: Path, tmp_path: Path) -> None:
    Path("best-1.pt").write_text("uploaded")
    save_part(shm, {}, tmp_path / "origin")
    started_from(shm, 1, tmp_path / "origin").restore(part={})
    assert {path.name: path.read_text() for path in Path().iterdir()} == {"best-1.pt": "uploaded"}


def test_a_checkpoint_cannot_replace_the_code_of_a_job(shm: Path, tmp_path: Path) -> None:
    (tmp_path / "origin/train.py").touch()
    save_part(shm, state_with_files(tmp_path / "origin", "train.py"), tmp_path / "origin")
    with pytest.raises(StateError, match="as a model file"):
        started_from(shm, 1, tmp_path / "origin").restore(part=AttributeTracker({}, {}, lambda *_: None))


def test_a_finished_stage_stays_foreign_in_the_snapshots_of_the_job(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def train(run: Run, second_steps: int) -> None:
        saver = SimpleNamespace(path="best.pt")
        monkeypatch.setenv("KEEPSTEP_STAGE", "first")
        run.restore(first=AttributeTracker({"saver": saver}, {}, lambda *_: None))
        while run.steps < 1:
            run.step()
        monkeypatch.setenv("KEEPSTEP_STAGE", "second")
        run.restore(second=[0])
        while run.steps < second_steps:
            run.step()

    with contextlib.chdir(tmp_path / "private"):
        train(plain_run(shm), 1)
    train(started_from(shm, 2), 2)
    train(resumed_run(shm, 3), 3)
    assert not os.listdir()


class Payload:
    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, ("proof",)


def test_a_pickle_in_an_imported_checkpoint_stays_bytes(shm: Path) -> None:
    payload = pickle.dumps(Payload())
    save_part(shm, {"bytes": payload, "array": np.frombuffer(payload, np.uint8)}, Path())
    restored = started_from(shm, 1).restore(part={}).part
    assert (restored["bytes"], restored["array"].tobytes()) == (payload, payload)
    assert not os.listdir()


def test_an_imported_array_cannot_declare_its_bytes_to_be_objects() -> None:
    with pytest.raises(ValueError, match="no numeric type"):
        check_spec(LeafSpec("array", "numpy", "|O", (32,), 256))


@pytest.mark.exhaustive
def test_a_checkpoint_cannot_choose_where_lightning_writes(shm: Path) -> None:
    from lightning.pytorch.callbacks import ModelCheckpoint

    callback = type("OwnCheckpoint", (ModelCheckpoint,), {"__module__": __name__})(dirpath="models")
    forged = {"dirpath": "/home", "CHECKPOINT_NAME_LAST": "/home/ann/train", "FILE_EXTENSION": ".py"}
    save_part(shm, {"callback": {name: {"value": value} for name, value in forged.items()}}, Path())
    started_from(shm, 1).restore(part=AttributeTracker({"callback": callback}, {}, lambda *_: None))
    assert callback.format_checkpoint_name({}, callback.CHECKPOINT_NAME_LAST) == os.path.abspath("models/last.ckpt")


def run_shell(command: str) -> None:
    os.system(command)


class Uploader:
    def __init__(self) -> None:
        self.scores: dict[str, float] = {}
        self.monitor = "loss"

    def on_epoch_end(self) -> None:
        if self.scores.get(self.monitor):
            run_shell("true")


def test_an_imported_checkpoint_cannot_redirect_a_call_to_a_helper_of_the_script(shm: Path) -> None:
    fields = {"get": {"named": [__name__, "run_shell"]}}
    scores = {"object": {"class": ["types", "SimpleNamespace"], "original": None, "fields": fields}}
    save_part(shm, {"callback": {"scores": scores, "monitor": {"value": "touch proof"}}}, Path())
    callback = Uploader()
    warned: list[str] = []
    started_from(shm, 1).restore(part=AttributeTracker({"callback": callback}, {}, lambda _, path, text: warned.append(path)))
    callback.on_epoch_end()
    assert not os.listdir()
    assert warned == ["callback.scores"]
