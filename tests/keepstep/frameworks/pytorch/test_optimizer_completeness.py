"""An optimizer whose state_dict lacks its moments is refused before any snapshot counts."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.optim import ZeroRedundancyOptimizer

from keepstep.protocol.report import ProtectionReport
from keepstep.run.api import Run
from keepstep.run.training import TrainerOptions
from keepstep.state.tree import StateError
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import newest_step


class Chain:
    """Steps and saves its inner optimizers, and does not derive from torch's class."""

    def __init__(self, *inner: Any) -> None:
        self.inner = inner

    def step(self) -> None:
        for optimizer in self.inner:
            optimizer.step()

    def zero_grad(self) -> None:
        for optimizer in self.inner:
            optimizer.zero_grad()

    def state_dict(self) -> Any:
        return [optimizer.state_dict() for optimizer in self.inner]

    def load_state_dict(self, state: Any) -> None:
        raise NotImplementedError


class SavesOnlyGroups(Chain):
    def state_dict(self) -> Any:
        return [optimizer.state_dict()["param_groups"] for optimizer in self.inner]


class ForgetfulAdam(torch.optim.Adam):
    def state_dict(self) -> Any:
        return super().state_dict() | {"state": {}}


class BucketedModel(torch.nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 1)
        self.buffers = []  # hides the method


def train(run: Run, model: torch.nn.Module, optimizer: Any) -> None:
    model(torch.ones(4)).backward()
    optimizer.step()
    optimizer.zero_grad()
    run.step()


@pytest.mark.parametrize(
    "build",
    [
        ForgetfulAdam,
        lambda weights: SavesOnlyGroups(torch.optim.Adam(weights)),
        lambda weights: Chain(SavesOnlyGroups(torch.optim.Adam(weights))),
    ],
    ids=["own state", "inner optimizer", "chain"],
)
def test_the_first_snapshot_after_an_update_is_refused(shm: Path, build: Any) -> None:
    run, model = torch_run(shm), BucketedModel()
    optimizer = build(model.parameters())
    run.restore(model=model, optimizer=optimizer)
    run.step()
    with pytest.raises(StateError, match=r"(?s)optimizer holds 10 values.*restart\.resume"):
        train(run, model, optimizer)
    with pytest.raises(StateError):
        run.save_last_step()
    assert newest_step(shm) == 1


@pytest.mark.parametrize(
    "build",
    [
        torch.optim.SGD,
        torch.optim.Adafactor,
        lambda weights: Chain(torch.optim.Adam(weights)),
        lambda weights: ZeroRedundancyOptimizer(list(weights), torch.optim.Adam),
    ],
    ids=["no state", "factored", "wrapper", "zero"],
)
def test_an_optimizer_that_saves_its_state_is_accepted(shm: Path, build: Any) -> None:
    run, model = torch_run(shm), BucketedModel()
    optimizer = build(model.parameters())
    run.restore(model=model, optimizer=optimizer)
    train(run, model, optimizer)
    assert newest_step(shm) == 1


def test_an_inner_optimizer_may_be_a_part_of_its_own(shm: Path) -> None:
    run, model = torch_run(shm), BucketedModel()
    inner = torch.optim.Adam(model.parameters())
    optimizer = SavesOnlyGroups(inner)
    run.restore(model=model, optimizer=optimizer, inner=inner)
    train(run, model, optimizer)
    assert newest_step(shm) == 1


def test_a_trainer_falls_back_to_its_own_checkpoints(shm: Path) -> None:
    run, model = torch_run(shm), BucketedModel()
    optimizer = ForgetfulAdam(model.parameters())
    obstacles: list[ProtectionReport] = []
    run.restore_trainer(TrainerOptions(fall_back=lambda report: obstacles.append(report) or report), model=model, optimizer=optimizer)
    train(run, model, optimizer)
    assert [obstacle.remedy for obstacle in obstacles] == ["Use an optimizer whose state_dict has its moments"]
    assert newest_step(shm) == 0
