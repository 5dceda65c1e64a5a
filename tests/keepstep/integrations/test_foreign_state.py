"""State from ``start_from`` chooses no files, and runs no code through the pickle of a part."""

from __future__ import annotations

import contextlib
import gc
import io
import json
import os
import pickle
from collections import OrderedDict
from collections.abc import Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import IterableDataset
from torchdata import nodes
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.stateful_dataloader import _StatefulMultiProcessingDataLoaderIter as WorkerIterator

from keepstep.frameworks.pytorch.adapter import restore_torch_part
from keepstep.frameworks.pytorch.loaders.replay import DataPosition
from keepstep.integrations.trainers.attribute_tracking import FILES_KEY, AttributeTracker
from keepstep.run import Run
from keepstep.state.tree import StateError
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
    restore = {"step": step, "source": "memory", "staged": None, "source_folders": list(map(str, allowed))}
    return plain_run(shm, KEEPSTEP_RESTORE=json.dumps(restore))


def save_part(shm: Path, state: Any, folder: Path) -> None:
    with contextlib.chdir(folder):
        run = plain_run(shm)
        run.restore(part=SimpleNamespace(state_dict=lambda: state, load_state_dict=None))
        run.step()


def naming(folder: Path, *names: str) -> dict[str, Any]:
    return {FILES_KEY: {"location": {"work": str(folder), "saved": ""}, "changed": {f"{folder}/{name}": True for name in names}}}


def test_an_imported_checkpoint_copies_no_file(shm: Path, tmp_path: Path) -> None:
    warned: list[str] = []
    save_part(shm, naming(tmp_path / "private", "key.pt"), tmp_path / "private")
    started_from(shm, 1).restore(part=AttributeTracker({}, {}, lambda _, path, text: warned.append(path)))
    assert not os.listdir()
    assert warned == [f"{tmp_path}/private/key.pt"]


def test_the_checkpoint_of_another_job_copies_only_files_of_that_job(shm: Path, tmp_path: Path) -> None:
    origin = tmp_path / "origin"
    (origin / "link.pt").symlink_to(tmp_path / "private/key.pt")
    (origin / "best").mkdir()
    (origin / "best/inner").symlink_to(tmp_path / "private")
    save_part(shm, naming(origin, "kept.pt", "link.pt", "../private/key.pt"), origin)
    started_from(shm, 1, origin).restore(part=AttributeTracker({}, {}, lambda *_: None))
    assert {path.name for path in Path().glob("[!.]*")} == {"best-1.pt", "kept.pt"}


def test_a_checkpoint_cannot_replace_the_code_of_a_job(shm: Path, tmp_path: Path) -> None:
    (tmp_path / "origin/train.py").touch()
    save_part(shm, naming(tmp_path / "origin", "train.py"), tmp_path / "origin")
    with pytest.raises(StateError, match="as a model file"):
        started_from(shm, 1, tmp_path / "origin").restore(part=AttributeTracker({}, {}, lambda *_: None))


def test_a_finished_stage_stays_foreign_in_the_snapshots_of_the_job(shm: Path, tmp_path: Path) -> None:
    def train(run: Run, second_steps: int) -> None:
        run.restore(first=[0])
        while run.steps < 1:
            run.step()
        run.restore(second=[0])
        while run.steps < second_steps:
            run.step()

    with contextlib.chdir(tmp_path / "private"):
        train(plain_run(shm), 1)
    train(started_from(shm, 2), 2)
    train(resumed_run(shm, 3), 3)
    assert not os.listdir()


class PicklingLoader:
    position: Any = None

    def state_dict(self) -> bytes:
        return pickle.dumps(self.position)

    def load_state_dict(self, state: bytes) -> None:
        self.position = pickle.loads(state)


class Payload:
    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, ("proof",)


def test_a_part_unpickles_code_only_from_the_state_of_its_own_job(shm: Path) -> None:
    save_part(shm, pickle.dumps(Payload()), Path())
    with pytest.raises(StateError, match=r"unpickles posix\.mkdir"):
        started_from(shm, 1).restore(part=PicklingLoader())
    assert not os.listdir()
    resumed_run(shm, 1).restore(part=PicklingLoader())
    assert os.listdir() == ["proof"]


def test_a_part_unpickles_plain_data_from_an_imported_checkpoint(shm: Path) -> None:
    position = OrderedDict(seen={1}, seed=7)
    save_part(shm, pickle.dumps(position), Path())
    started_from(shm, 1).restore(part=(loader := PicklingLoader()))
    assert loader.position == position


class PicklingStream(IterableDataset[Any]):
    """Unpickles its position, and each of its samples."""

    def __init__(self, extra: Any = None) -> None:
        self.position = 0
        self.extra = extra

    def __iter__(self) -> Iterator[Any]:
        while True:
            self.position += 1
            yield pickle.loads(pickle.dumps(torch.tensor(self.position)))

    def state_dict(self) -> dict[str, bytes]:
        return {"pickle": pickle.dumps((self.position, self.extra))}

    def load_state_dict(self, state: dict[str, bytes]) -> None:
        self.position, _ = pickle.loads(state["pickle"])


@pytest.fixture
def stopped_workers() -> Iterator[None]:
    """Stop the workers of all loaders. The garbage collector would wait 5 s for each."""
    gc.disable()
    yield
    iterators = [value for value in gc.get_objects() if type(value) is WorkerIterator]
    gc.enable()
    for iterator in iterators:
        iterator._shutdown_workers()


def read_after_import(shm: Path, user: str, workers: int, extra: Any, context: str | None = None) -> int:
    """Save a loader after its sample 5, import that state, and return the next sample."""
    before = StatefulDataLoader(PicklingStream(extra), num_workers=workers)
    after = StatefulDataLoader(PicklingStream(), num_workers=workers, multiprocessing_context=context)
    position = DataPosition(plain_run(None))
    list(islice(position.batches(before, [before], 0) if user == "trainer" else before, 5))
    save_part(shm, position.state_dict() if user == "trainer" else before.state_dict(), Path())

    def load_and_start(state: Any) -> None:
        after.load_state_dict(state)
        after.state_dict()  # starts the workers

    run = started_from(shm, 1)
    position = DataPosition(run)
    loads = {
        "trainer": position.load_state_dict,
        "loop": partial(restore_torch_part, after),
        "lazy": after.load_state_dict,
        "eager": load_and_start,
    }
    run.restore(part=SimpleNamespace(state_dict=dict, load_state_dict=loads[user]))
    return int(next(iter(position.batches(after, [after], 0) if user == "trainer" else after)))


@pytest.mark.slow
@pytest.mark.usefixtures("stopped_workers")
@pytest.mark.parametrize("user", ["trainer", "loop", "eager"])
def test_a_loader_with_workers_resumes_from_an_imported_checkpoint(shm: Path, user: str) -> None:
    assert read_after_import(shm, user, 1, None) == 6


@pytest.mark.slow
@pytest.mark.usefixtures("stopped_workers")
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("user", ["trainer", "loop", "lazy"])
def test_a_dataset_unpickles_no_code_from_an_imported_checkpoint(shm: Path, user: str, workers: int) -> None:
    with pytest.raises(StateError, match=r"unpickles posix\.mkdir"):
        read_after_import(shm, user, workers, Payload())
    assert not os.listdir()


@contextlib.contextmanager
def refusing_payload() -> Iterator[None]:
    with pytest.raises(StateError, match=r"unpickles posix\.mkdir"):
        yield
    assert not os.listdir()


@pytest.mark.slow
@pytest.mark.usefixtures("stopped_workers")
def test_a_spawned_worker_unpickles_no_code_from_an_imported_checkpoint(shm: Path) -> None:
    with refusing_payload():
        read_after_import(shm, "lazy", 1, Payload(), "spawn")


def node_loader(dataset: Any) -> Any:
    return nodes.Loader(nodes.IterableWrapper(dataset))


@pytest.mark.parametrize("build", [StatefulDataLoader, node_loader])
def test_a_loader_that_starts_in_a_later_stage_unpickles_no_imported_code(shm: Path, build: Any) -> None:
    save_part(shm, build(PicklingStream(Payload())).state_dict(), Path())
    loader = build(PicklingStream())
    started_from(shm, 1).restore(part=SimpleNamespace(state_dict=dict, load_state_dict=loader.load_state_dict))
    plain_run(None).restore(count=0)
    with refusing_payload():
        iter(loader)


def test_the_imported_state_of_an_unused_loader_stays_imported_after_a_restart(shm: Path) -> None:
    from accelerate.data_loader import DataLoaderShard

    state = DataPosition(plain_run(None)).state_dict() | {"epoch": 0, "dataset": PicklingStream(Payload()).state_dict()}
    save_part(shm, state, Path())
    before, after = (DataLoaderShard(PicklingStream(), use_stateful_dataloader=True) for _ in range(2))
    run = started_from(shm, 1)
    run.restore(part=before)
    run.step()
    resumed_run(shm, 2).restore(part=after)
    with refusing_payload():
        next(iter(after))


class ScriptedPayload(torch.nn.Module):
    @torch.jit.export
    def __getstate__(self) -> bool:
        return self.training

    @torch.jit.export
    def __setstate__(self, state: bool) -> None:
        self.training = state
        torch.save(torch.zeros(1), "proof")


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_a_part_runs_no_torchscript_from_an_imported_checkpoint(shm: Path) -> None:
    save_part(shm, torch.jit.script(ScriptedPayload()).save_to_buffer(), Path())
    part = SimpleNamespace(state_dict=dict, load_state_dict=lambda state: torch.load(io.BytesIO(state), weights_only=False))
    with pytest.raises(StateError, match="unpickles TorchScript"):
        started_from(shm, 1).restore(part=part)
    assert not os.listdir()


@pytest.mark.exhaustive
def test_a_checkpoint_cannot_choose_where_lightning_writes(shm: Path) -> None:
    from lightning.pytorch.callbacks import ModelCheckpoint

    callback = type("OwnCheckpoint", (ModelCheckpoint,), {"__module__": __name__})(dirpath="models")
    save_part(shm, {"callback": {"CHECKPOINT_NAME_LAST": {"value": "/home/ann/train"}, "FILE_EXTENSION": {"value": ".py"}}}, Path())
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
