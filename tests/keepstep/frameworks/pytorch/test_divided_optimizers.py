"""Ranks share only the optimizers that are known to be replicated. Each rank saves any other one itself."""

from pathlib import Path
from typing import Any

import pytest
import torch

from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.frameworks.pytorch.state.optimizers import is_replicating
from keepstep.protocol.rank_config import RankPosition
from keepstep.state.saved_stages import RankLocalState
from tests.keepstep.frameworks.exact_resume import assert_exact_resume
from tests.keepstep.local_runs import staged, store_checkpoint
from tests.keepstep.warm import WarmLauncher

STEPS = 6
KILLED_AFTER = 3
PARAMETERS = 3


class OwnStep(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        super().step(closure)


class OwnDefaults(torch.optim.SGD):
    pass


def new_weights() -> list[torch.nn.Parameter]:
    return [torch.nn.Parameter(torch.ones(2))]


@pytest.mark.parametrize(("kind", "is_known"), [(torch.optim.AdamW, True), (OwnDefaults, True), (OwnStep, False)])
def test_the_class_that_defines_step_decides(kind: Any, is_known: bool) -> None:
    assert is_replicating(kind(new_weights())) is is_known


@pytest.mark.parametrize(("updated_count", "is_shared"), [(PARAMETERS, True), (PARAMETERS - 1, False)])
def test_an_unknown_optimizer_is_shared_if_it_has_the_state_of_all_parameters(updated_count: int, is_shared: bool) -> None:
    weights = [torch.nn.Parameter(torch.ones(2)) for _ in range(PARAMETERS)]
    optimizer = OwnStep(weights, momentum=0.9)
    sum(weights[:updated_count]).sum().backward()
    optimizer.step()
    assert is_replicating(optimizer) is is_shared


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "is_known"), [(torch.optim.AdamW, True), (OwnStep, False)])
def test_the_optimizer_inside_a_wrapper_decides(kind: Any, is_known: bool) -> None:
    from lightning.fabric.strategies import SingleDeviceStrategy
    from lightning.fabric.wrappers import _FabricOptimizer

    assert is_replicating(_FabricOptimizer(kind(new_weights()), SingleDeviceStrategy())) is is_known  # type: ignore[arg-type]


def test_an_unknown_optimizer_that_was_saved_as_shared_loads() -> None:
    saved = OwnStep(weights := new_weights(), momentum=0.9)
    saved.state[weights[0]]["momentum_buffer"] = momentum = torch.rand(2)
    adapter = TorchAdapter(RankPosition(0, 1, 0, 1, 0), launched=False)
    adapter._is_only_rank = False
    optimizer = OwnStep(weights, momentum=0.9)
    adapter.apply({"optimizer": optimizer}, {"optimizer": saved.state_dict()}, RankLocalState(random=adapter.random_state()))
    adapter.close()

    assert torch.equal(optimizer.state[weights[0]]["momentum_buffer"], momentum)


@pytest.mark.slow
def test_a_divided_optimizer_resumes_exactly(warm: WarmLauncher, shm: Path) -> None:
    assert_exact_resume(warm, shm, 2, STEPS, "train_divided.py divided", {KILLED_AFTER: KILLED_AFTER})


def checkpoint_of_two_ranks(warm: WarmLauncher, shm: Path, storage: Path, optimizer: str) -> str:
    warm.run(shm, 2, f"train_divided.py {optimizer} kill:1:{KILLED_AFTER}", [-9, -9])
    return store_checkpoint(shm, storage, KILLED_AFTER, 2)


@pytest.mark.exhaustive
@pytest.mark.parametrize("ranks", [1, 3])
def test_an_unknown_but_replicated_optimizer_shrinks_and_grows(warm: WarmLauncher, shm: Path, tmp_path: Path, ranks: int) -> None:
    folder, restore = staged(shm, checkpoint_of_two_ranks(warm, shm, tmp_path, "replicated"), KILLED_AFTER, ranks)
    outputs = warm.run(folder, ranks, "train_divided.py replicated", [0] * ranks, restore)

    assert all(f"restored={PARAMETERS}" in output for output in outputs)


@pytest.mark.exhaustive
def test_a_divided_optimizer_refuses_another_number_of_ranks(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    folder, restore = staged(shm, checkpoint_of_two_ranks(warm, shm, tmp_path, "divided"), KILLED_AFTER, 1)
    warm.run(folder, 1, "train_divided.py divided", [1], restore)

    assert "state at optimizer/state differs between the ranks" in warm.text(0)
