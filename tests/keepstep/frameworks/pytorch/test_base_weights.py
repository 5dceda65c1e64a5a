"""A frozen weight of a type that we cannot save stays out of snapshots. tests/stacks does this with bitsandbytes."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch

from keepstep.state.tree import StateError
from tests.keepstep.frameworks.torch_runs import torch_run

pytestmark = pytest.mark.usefixtures("named_stage")
STEPS = 2


class Codes(torch.nn.Parameter):
    pass


class QuantizedLayer(torch.nn.Module):
    """Its ``state_dict`` has a scale that its ``load_state_dict`` rejects."""

    def __init__(self, code: int = 1, scale: float = 0.5) -> None:
        super().__init__()
        self.weight = Codes(torch.full((4,), code, dtype=torch.int8), requires_grad=False)
        self.bias = torch.nn.Parameter(torch.rand(4))
        self.scale = torch.tensor(scale)

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}weight.scale"] = self.scale


def train(shm: Path, layer: QuantizedLayer, changes_weight: bool = False) -> None:
    with closing(torch_run(shm)) as run:
        run.restore(model=layer)
        run.step()
        if changes_weight:
            layer.weight.add_(1)
        run.step()


def resume(shm: Path, layer: torch.nn.Module) -> None:
    with closing(torch_run(shm, STEPS)) as run:
        run.restore(model=layer)


@pytest.mark.parametrize("scale", [0.5, 0.5 + 1e-6], ids=["equal", "rounded differently"])
def test_the_other_weights_are_restored(shm: Path, scale: float) -> None:
    train(shm, trained := QuantizedLayer(scale=0.5))
    resume(shm, resumed := QuantizedLayer(scale=scale))

    assert torch.equal(resumed.bias, trained.bias)


@pytest.mark.parametrize(
    "other", [QuantizedLayer(code=2), QuantizedLayer(scale=0.51), torch.nn.Linear(1, 4)], ids=["codes", "scale", "not quantized"]
)
def test_another_weight_stops_the_restore(shm: Path, other: torch.nn.Module) -> None:
    train(shm, QuantizedLayer())
    with pytest.raises(StateError, match="frozen weight weight of model differs"):
        resume(shm, other)


def test_a_weight_that_training_changes_stops_the_next_snapshot(shm: Path) -> None:
    with pytest.raises(StateError, match="frozen weight weight of the model differs"):
        train(shm, QuantizedLayer(), changes_weight=True)


def test_a_frozen_weight_that_is_not_quantized_is_never_left_out(shm: Path) -> None:
    teacher = torch.nn.Linear(1, 4)
    teacher.weight = Codes(torch.ones(4, 1), requires_grad=False)
    with pytest.raises(StateError, match="Codes"):
        train(shm, teacher)
