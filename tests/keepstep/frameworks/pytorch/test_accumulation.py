"""A window is open while an optimizer has gradients that it has not used or was not asked to use. Snapshots wait for its end."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.frameworks.pytorch.state.gradients import REGULAR_STEPS, AccumulationTracker
from keepstep.older_data.gradient_windows import restore_window
from keepstep.protocol.rank_config import read_environment
from keepstep.run.training import LONGEST_WINDOW
from keepstep.snapshot.slots import list_snapshots
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import note_texts


class Script:
    """One parameter each for two optimizers, and a scaler."""

    def __init__(self, scale: float = 4.0) -> None:
        self.first, self.second = (torch.nn.Parameter(torch.ones(2)) for _ in range(2))
        self.parts: dict[str, Any] = {
            "a": torch.optim.SGD([self.first], lr=0.1),
            "b": torch.optim.SGD([self.second], lr=0.1),
            "scaler": torch.amp.GradScaler("cpu", init_scale=scale),
        }
        self.windows = AccumulationTracker()
        self.windows.begin(self.parts)

    def backward(self) -> None:
        self.parts["scaler"].scale((self.first * self.second).sum()).backward()

    def is_open_after_step(self) -> bool:
        self.windows.step_finished()
        return self.windows.is_window_open(self.parts)

    def update(self, *names: str) -> None:
        for name in names:
            self.parts[name].step()


def test_a_window_is_open_until_each_optimizer_has_used_its_gradients() -> None:
    script = Script()
    script.backward()
    assert script.is_open_after_step()
    script.update("a")
    assert script.is_open_after_step()
    script.update("b")
    assert not script.is_open_after_step()


@pytest.mark.parametrize("set_to_none", [True, False])
def test_used_gradients_open_no_window_but_the_next_ones_do(set_to_none: bool) -> None:
    script = Script()
    script.backward()
    script.update("a", "b")
    assert not script.is_open_after_step()
    assert not script.is_open_after_step()
    for name in ("a", "b"):
        script.parts[name].zero_grad(set_to_none)
    script.backward()
    assert script.is_open_after_step()


def train_regularly(script: Script) -> None:
    for _ in range(REGULAR_STEPS + 1):
        script.backward()
        script.update("a", "b")
        assert not script.is_open_after_step()


def test_a_window_after_regular_steps_is_open_until_the_update() -> None:
    script = Script()
    train_regularly(script)
    for _ in range(3):
        script.backward()
        assert script.is_open_after_step()
    script.update("a", "b")
    assert not script.is_open_after_step()


def test_an_optimizer_that_retires_after_regular_steps_delays_snapshots_by_one_step() -> None:
    script = Script()
    train_regularly(script)
    script.second.requires_grad_(False)
    open_windows = []
    for _ in range(3):
        script.backward()
        script.update("a")
        open_windows.append(script.is_open_after_step())
    assert open_windows == [True, False, False]


@pytest.mark.parametrize("runs_hooks", [False, True])
def test_changed_weights_close_a_window_only_if_updates_run_no_hooks(runs_hooks: bool) -> None:
    script = Script()
    if runs_hooks:
        script.update("a", "b")
    script.is_open_after_step()
    script.backward()
    with torch.no_grad():
        script.first.add_(1)
        script.second.add_(1)
    assert script.is_open_after_step() is runs_hooks


def test_an_update_that_the_scaler_skips_closes_the_window() -> None:
    script = Script(scale=3e38)  # the gradients overflow
    for _ in range(3):
        script.backward()
    for name in ("a", "b"):
        script.parts["scaler"].step(script.parts[name])
    assert script.is_open_after_step()  # asked, but the window ends with the scaler's update
    script.parts["scaler"].update()
    assert torch.equal(script.first, torch.ones(2))
    assert not script.is_open_after_step()
    script.backward()
    assert script.is_open_after_step()


def test_a_snapshot_waits_for_the_update(shm: Path) -> None:
    run, script = torch_run(shm), Script()
    run.restore(**script.parts)
    while run.steps < 5:
        script.backward()
        if run.steps == 2:
            script.update("a", "b")
        run.step()
    assert [header.step for header in list_snapshots(shm, [0], verify=False)] == [3]


@pytest.mark.parametrize("zeroes", [False, True])
def test_gradients_that_are_never_used_give_a_warning_whose_remedy_works(shm: Path, zeroes: bool) -> None:
    run, script = torch_run(shm), Script()
    run.restore(**script.parts)
    while run.steps < LONGEST_WINDOW:
        script.backward()
        script.update("a")
        if zeroes:
            script.parts["b"].zero_grad()
        run.step()
    assert ("call its zero_grad() before run.step" in note_texts(shm, "StateNotSaved")) is not zeroes
    assert bool(list_snapshots(shm, [0], verify=False)) is zeroes


def test_ddp_still_skips_its_copy_of_the_buffers_after_an_evaluation(shm: Path) -> None:
    with closing(TorchAdapter.join(read_environment())):
        before, after = (DistributedDataParallel(torch.nn.Linear(1, 1)) for _ in range(2))
        run = torch_run(shm)
        run.restore(model=before)
        with torch.no_grad():
            before(torch.ones(1))
        run.step()
        torch_run(shm, 1).restore(model=after)
    assert not after.require_forward_param_sync


def test_the_gradients_in_a_checkpoint_of_0_3_go_back_to_their_parameters() -> None:
    script = Script()
    restore_window(script.parts, {"gradients": {"a": {0: torch.full((2,), 3.0)}}, "unsynced": []})
    assert torch.equal(script.first.grad, torch.full((2,), 3.0))
    with pytest.raises(Exception, match="gradients do not fit into a: parameter 0 is missing or has another shape"):
        restore_window(script.parts, {"gradients": {"a": {0: torch.ones(3)}}, "unsynced": []})
