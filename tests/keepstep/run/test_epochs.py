"""``run.epochs``: a loop over epochs ends as an undisturbed one does, wherever it was interrupted."""

import random
import runpy
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.stateful import Stateful
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from keepstep.data import Batches, prefetch
from keepstep.run.api import Run
from keepstep.state.tree import StateError
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import newest_step, note_texts, plain_run, resumed_run

pytestmark = pytest.mark.usefixtures("named_stage")
STEPS_PER_EPOCH = 4
ROWS = torch.arange(24.0).view(8, 3).sin()


class Killed(Exception):
    pass


class Stream(torch.utils.data.IterableDataset[torch.Tensor]):
    def __iter__(self) -> Any:
        yield from ROWS


def prepared_loader() -> Any:
    from accelerate.data_loader import prepare_data_loader

    return prepare_data_loader(DataLoader(ROWS, 2, shuffle=True), num_processes=1, process_index=0)  # type: ignore[arg-type]


LOADERS: dict[str, Callable[[], Any]] = {
    "batches": lambda: Batches(ROWS, 2),
    "stateful": lambda: StatefulDataLoader(ROWS, 2, shuffle=True),
    "stream": lambda: StatefulDataLoader(Stream(), 2),
    "accelerate": prepared_loader,
}
LOADER_NAMES = ["batches", "stateful", "stream", pytest.param("accelerate", marks=pytest.mark.exhaustive)]


def train(run: Run, loader: str = "batches", epochs: int = 3, dies_after: int = 0, read: Callable[[Any], Iterable[Any]] = iter) -> str:
    """Train with every kind of work at the top of an epoch and after it. Return the weights, and what the epochs saw."""
    torch.manual_seed(0)
    random.seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    decay = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    data, generator, first_hidden = LOADERS[loader](), np.random.default_rng(0), torch.ones(1)
    state: dict[str, Any] = {"total": 0.0, "begun": 0, "seen": []}
    run.restore(model=model, optimizer=optimizer, decay=decay, data=data, generator=generator, state=state)
    for epoch in run.epochs(epochs):
        model.train()
        optimizer.param_groups[0]["momentum"] *= 0.9
        if epoch:
            decay.step()
        scale = torch.rand(()).item() + random.random() + generator.random()
        state.update(total=0.0, begun=state["begun"] + 1, hidden=first_hidden)
        for batch in read(data):
            optimizer.zero_grad()
            loss = (model(batch) * scale + state["hidden"] * generator.random()).square().mean()
            loss.backward()
            optimizer.step()
            state.update(total=state["total"] + loss.item(), hidden=state["hidden"] / 2)
            if run.steps % STEPS_PER_EPOCH == 1:
                model[2].eval()
            run.step()
            if run.steps == dies_after:
                raise Killed
        state["seen"].append((epoch, state["begun"], state["total"], torch.rand(()).item()))
    return repr([[weight.tolist() for weight in model.state_dict().values()], state["seen"]])


@pytest.fixture
def other_shm(shm: Path) -> Path:
    (folder := shm / "undisturbed").mkdir()
    return folder


def interrupt(shm: Path, **options: Any) -> Run:
    """Return the run that resumes a killed ``train``."""
    with suppress(Killed):
        train(torch_run(shm), **options)
    return torch_run(shm, newest_step(shm))


@pytest.mark.parametrize("dies_after", [2, 6, 8, 9])
@pytest.mark.parametrize("loader", LOADER_NAMES)
def test_a_resumed_loop_ends_like_an_undisturbed_one(shm: Path, other_shm: Path, loader: str, dies_after: int) -> None:
    assert train(interrupt(shm, loader=loader, dies_after=dies_after), loader) == train(torch_run(other_shm), loader)
    assert not note_texts(shm, "StateChanged") + note_texts(shm, "WorkSkipped") + note_texts(shm, "LoopStartsOver")


def test_the_restored_state_returns_before_a_prefetch_thread_reads(shm: Path, other_shm: Path) -> None:
    assert train(interrupt(shm, dies_after=6, read=prefetch), read=prefetch) == train(torch_run(other_shm))


def test_a_second_failure_in_the_same_epoch_changes_nothing(shm: Path, other_shm: Path) -> None:
    with pytest.raises(Killed):
        train(interrupt(shm, dies_after=5), dies_after=7)
    assert train(torch_run(shm, 7)) == train(torch_run(other_shm))


def test_more_epochs_continue_a_finished_training_exactly(shm: Path, other_shm: Path) -> None:
    train(run := torch_run(shm), epochs=2)
    run.finish()
    assert train(torch_run(shm, 2 * STEPS_PER_EPOCH)) == train(torch_run(other_shm))


def test_an_epoch_of_one_step_needs_no_data(shm: Path) -> None:
    def list_epochs(run: Run, dies_after: int) -> list[int]:
        run.restore(epochs=(epochs := list[int]()))
        for epoch in run.epochs(4):
            epochs.append(epoch)
            run.step()
            if run.steps == dies_after:
                raise Killed
        return epochs

    with suppress(Killed):
        list_epochs(plain_run(shm), dies_after=2)
    assert list_epochs(resumed_run(shm, 2), dies_after=0) == [0, 1, 2, 3]


def test_an_inner_loop_without_a_position_is_refused(shm: Path) -> None:
    (run := plain_run(shm)).restore(weights=np.zeros(1))
    next(run.epochs(2))
    run.step()
    with pytest.raises(StateError, match="one pass"):
        run.step()


def read_in_turn(run: Run, loaders: list[Any], loops_per_epoch: int, dies_after: int = 0) -> list[float]:
    run.restore(first=loaders[0], second=loaders[1], seen=(seen := list[float]()))
    for epoch in run.epochs(4):
        for loop in range(loops_per_epoch):
            for batch in loaders[(epoch + loop) % 2]:
                seen.append(batch.sum().item())
                run.step()
                if run.steps == dies_after:
                    raise Killed
    return seen


@pytest.mark.parametrize("is_same", [False, True])
@pytest.mark.parametrize("loader", LOADER_NAMES)
def test_a_second_loop_in_an_epoch_is_refused_at_its_first_step(shm: Path, loader: str, is_same: bool) -> None:
    first = LOADERS[loader]()
    with pytest.raises(StateError, match="one pass"):
        read_in_turn(run := torch_run(shm), [first, first if is_same else LOADERS[loader]()], loops_per_epoch=2)
    assert run.steps == STEPS_PER_EPOCH + 1


@pytest.mark.parametrize("loader", LOADER_NAMES)
def test_two_loops_resume_as_two_epochs(shm: Path, other_shm: Path, loader: str) -> None:
    def read(run: Run, dies_after: int = 0) -> list[float]:
        torch.manual_seed(0)
        return read_in_turn(run, [LOADERS[loader](), LOADERS[loader]()], 1, dies_after)

    with suppress(Killed):
        read(torch_run(shm), dies_after=STEPS_PER_EPOCH + 2)
    assert read(torch_run(shm, newest_step(shm))) == read(torch_run(other_shm))


def test_an_epoch_may_step_for_each_micro_batch_and_in_its_last_line(shm: Path) -> None:
    optimizer = torch.optim.SGD((model := nn.Linear(3, 1)).parameters())
    (run := torch_run(shm)).restore(model=model, optimizer=optimizer, data=(data := Batches(ROWS, 2)))
    for _epoch in run.epochs(2):
        for batch in data:
            for index, row in enumerate(batch):
                model(row).backward()
                if index:
                    optimizer.step()
                    optimizer.zero_grad()
                run.step()
        run.step()
    assert run.steps == 2 * (len(ROWS) + 1)


def test_a_stop_inside_an_epoch_saves_the_step_and_skips_the_validation(shm: Path) -> None:
    (run := plain_run(shm)).restore(data=(data := Batches(8, 2)))
    next(run.epochs(2))
    next(batches := iter(data))
    run.step()
    run._stop.request()
    assert not run.should_stop
    next(batches)
    with pytest.raises(SystemExit) as ending:
        run.step()
    assert (ending.value.code, run.steps, newest_step(shm)) == (0, 2, 2)


def test_a_stop_between_epochs_ends_the_loop(shm: Path) -> None:
    (run := plain_run(shm)).restore(weights=np.zeros(1))
    for _epoch in run.epochs(5):
        run.step()
        run._stop.request()
    assert run.steps == 1


def test_a_retry_may_change_its_loop_to_run_epochs(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_CHECKPOINT_DIR", str(shm / "first"))
    (run := plain_run(shm)).restore(data=(data := Batches(8, 2)))
    for _batch in zip(range(STEPS_PER_EPOCH + 1), data.forever(), strict=False):
        run.step()
    monkeypatch.setenv("KEEPSTEP_CHECKPOINT_DIR", str(shm / "retry"))
    (run := resumed_run(shm, STEPS_PER_EPOCH + 1)).restore(data=Batches(8, 2))
    assert next(run.epochs(3)) == 1


def test_a_restore_brings_back_only_the_modes_that_training_has_changed(shm: Path) -> None:
    (run := torch_run(shm)).restore(model=(model := nn.Sequential(nn.Dropout(), nn.Dropout(), nn.Dropout())))
    model[0].eval()
    run.step()
    model = nn.Sequential(nn.Dropout(), nn.Dropout().eval(), nn.Dropout())
    torch_run(shm, 1).restore(model=model)
    assert [layer.training for layer in model] == [False, False, True]


def test_the_last_snapshot_ignores_the_mode_of_a_test_after_training(shm: Path) -> None:
    (run := torch_run(shm)).restore(model=(model := nn.Dropout()), data=(data := Batches(4, 2)))
    for _batch in data:
        run.step()
    model.eval()
    run.finish()
    torch_run(shm, 2).restore(model=(model := nn.Dropout()), data=Batches(4, 2))
    assert model.training


def test_an_epoch_does_not_read_a_stateful_which_may_step_its_optimizers(shm: Path) -> None:
    class App(Stateful):
        def state_dict(self) -> dict[str, Any]:
            reads.append(run.steps)
            return {}

        def load_state_dict(self, state_dict: dict[str, Any]) -> None: ...

    reads: list[int] = []
    (run := torch_run(shm)).restore(app=App())
    next(run.epochs(1))
    assert not reads


def test_a_start_from_another_training_keeps_the_modes_of_the_script(shm: Path) -> None:
    (run := torch_run(shm)).restore(model=(model := nn.Dropout()))
    model.eval()
    run.step()
    torch_run(shm, 1, is_foreign=True).restore(model=(model := nn.Dropout()))
    assert model.training


@pytest.mark.parametrize("dies_after", [0, 3, 4, 6])
def test_run_enumerate_counts_each_loop_from_zero_like_enumerate(shm: Path, dies_after: int) -> None:
    def list_indices(run: Run, dies_after: int) -> list[int]:
        run.restore(data=(data := Batches(7, 1)), indices=(indices := list[int]()))
        for _epoch in run.epochs(3):
            for index, _batch in run.enumerate(data):
                if index == 3:
                    break
                indices.append(index)
                run.step()
                if run.steps == dies_after:
                    raise Killed
        return indices

    with suppress(Killed):
        list_indices(plain_run(shm), dies_after)
    assert list_indices(resumed_run(shm, newest_step(shm)), 0) == [0, 1, 2] * 3


SCRIPT = """
from keepstep.data import Batches

def step():
    run.step()
    return

run.restore(data=(data := Batches(8, 2)), state=(state := dict(bad=0)))
for epoch in run.epochs(EPOCHS):
    for index, batch in run.enumerate(data):
        {before}
        step()
        {after}
    {end}
{test}
"""


def execute(run: Run, folder: Path, epochs: int = 4, **pieces: str) -> Run:
    (folder / "train.py").write_text(SCRIPT.format(**{"before": "", "after": "", "end": "", "test": ""} | pieces))
    runpy.run_path(str(folder / "train.py"), {"run": run, "EPOCHS": epochs}, "__main__")
    return run


def test_a_break_after_run_step_is_refused(shm: Path, tmp_path: Path) -> None:
    with pytest.raises(StateError, match="line 13 leaves the loop"):
        execute(plain_run(shm), tmp_path, after="if run.steps >= 6: break")


@pytest.mark.parametrize("after", ["if run.should_stop: break", "for _ in range(2): break"])
def test_a_break_that_a_restart_may_skip_is_accepted(shm: Path, tmp_path: Path, after: str) -> None:
    assert execute(plain_run(shm), tmp_path, epochs=1, after=after).steps == STEPS_PER_EPOCH


def test_a_limit_at_the_top_of_the_loop_holds_after_a_restart(shm: Path, tmp_path: Path) -> None:
    execute(plain_run(shm), tmp_path, before="if run.steps >= 6: break")
    assert execute(resumed_run(shm, 6), tmp_path, before="if run.steps >= 6: break").steps == 6


STOPS_EARLY = "state['bad'] += 1\n    if state['bad'] >= 2: break"


@pytest.mark.parametrize("test", ["run.save_last_step()", "run.finish()"])
@pytest.mark.parametrize(("epochs", "trained"), [(4, 2), (5, 3)])
def test_only_more_epochs_continue_a_training_that_stopped_early(shm: Path, tmp_path: Path, test: str, epochs: int, trained: int) -> None:
    execute(plain_run(shm), tmp_path, end=STOPS_EARLY, test=test)
    assert execute(resumed_run(shm, 2 * STEPS_PER_EPOCH), tmp_path, epochs, end=STOPS_EARLY).steps == trained * STEPS_PER_EPOCH


def test_a_retry_may_raise_a_limit_of_steps(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def train_to(run: Run, limit: int) -> int:
        monkeypatch.setenv("KEEPSTEP_CHECKPOINT_DIR", str(shm / str(limit)))
        guard = f"if run.steps >= {limit}: break"
        return execute(run, tmp_path, before=guard, end=guard, test="run.save_last_step()").steps

    train_to(plain_run(shm), limit=6)
    assert train_to(resumed_run(shm, 6), limit=10) == 10


def test_a_save_inside_the_loop_does_not_hide_its_break(shm: Path, tmp_path: Path) -> None:
    execute(plain_run(shm), tmp_path, end="run.save_last_step(); break")
    assert execute(resumed_run(shm, newest_step(shm)), tmp_path, end="break").steps == STEPS_PER_EPOCH


def test_a_save_after_an_error_does_not_end_the_loop(shm: Path, tmp_path: Path) -> None:
    run = plain_run(shm)
    try:
        execute(run, tmp_path, end="1 / 0")
    except ZeroDivisionError:
        run.save_last_step()
    assert execute(resumed_run(shm, STEPS_PER_EPOCH), tmp_path).steps == 4 * STEPS_PER_EPOCH
