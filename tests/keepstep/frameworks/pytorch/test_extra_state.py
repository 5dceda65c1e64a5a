"""State as Transformer Engine keeps it. That library needs a GPU, so these classes stand in for its layers and its Adam."""

import os
import pickle
import sys
import warnings
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch

from keepstep.frameworks.pytorch.state.extra_state import ALLOW_PICKLES
from keepstep.frameworks.pytorch.state.optimizers import load_optimizer
from keepstep.protocol.reasons import EventReason
from keepstep.run.api import Run
from keepstep.state.model_files import SOURCES
from keepstep.state.tree import StateError
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import note_texts

pytestmark = pytest.mark.usefixtures("named_stage")
STEPS = 2


class UnguardedLayer(torch.nn.Linear):
    """Its extra state is empty until the first forward pass, and then a pickle. Before 2.18, loading that needed no permission."""

    def __init__(self) -> None:
        super().__init__(4, 1)
        self.maxima: list[float] = []

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.maxima.append(float(x.max()))
        return super().forward(x)

    def get_extra_state(self) -> torch.Tensor:
        return torch.tensor(list(pickle.dumps(self.maxima) if self.maxima else b""), dtype=torch.uint8)

    def set_extra_state(self, state: torch.Tensor) -> None:
        if state.numel():
            self.maxima = pickle.loads(state.numpy().tobytes())


class GuardedLayer(UnguardedLayer):
    def set_extra_state(self, state: torch.Tensor) -> None:
        if state.numel() and os.environ.get(ALLOW_PICKLES) != "1":
            raise RuntimeError("refusing to load a pickle")
        super().set_extra_state(state)


@pytest.fixture(autouse=True)
def engine_is_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "transformer_engine", ModuleType("transformer_engine"))
    monkeypatch.delenv(ALLOW_PICKLES, raising=False)
    monkeypatch.setattr(SOURCES, "folders", None)  # so that no later test finds a foreign state


def restore(run: Run, layer: torch.nn.Module) -> None:
    run.restore(model=layer)


@pytest.fixture
def maxima(shm: Path) -> list[float]:
    """Trains for STEPS, and gives the layer's last state."""
    layer = GuardedLayer()
    with closing(torch_run(shm)) as run:
        restore(run, layer)
        for _ in range(STEPS):
            layer(torch.rand(4))
            run.step()
    return layer.maxima


def test_the_jobs_own_pickle_is_restored(shm: Path, maxima: list[float]) -> None:
    with closing(torch_run(shm, STEPS)) as run:
        restore(run, layer := GuardedLayer())

    assert layer.maxima == maxima
    assert ALLOW_PICKLES not in os.environ


def test_growing_extra_state_is_no_change(shm: Path, maxima: list[float]) -> None:
    assert not note_texts(shm, EventReason.STATE_CHANGED)


@pytest.mark.parametrize("kind", [GuardedLayer, UnguardedLayer])
def test_a_foreign_pickle_is_not_loaded(shm: Path, maxima: list[float], kind: Any) -> None:
    layer = kind()
    with pytest.raises(StateError, match=ALLOW_PICKLES), closing(torch_run(shm, STEPS, is_foreign=True)) as run:
        restore(run, layer)

    assert not layer.maxima


def test_a_user_can_trust_a_foreign_pickle(shm: Path, maxima: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ALLOW_PICKLES, "1")
    with closing(torch_run(shm, STEPS, is_foreign=True)) as run:
        restore(run, layer := GuardedLayer())

    assert layer.maxima == maxima


class HalfMoments(torch.optim.SGD):
    """Keeps its momentum in 16 bits, and exports 32."""

    def state_dict(self) -> Any:
        exported = super().state_dict()
        return exported | {"state": {i: {key: value.float() for key, value in entry.items()} for i, entry in exported["state"].items()}}

    def load_state_dict(self, state: Any) -> None:
        super().load_state_dict(state)
        for entry in self.state.values():
            entry["momentum_buffer"] = entry["momentum_buffer"].bfloat16()


def load_momentum(kind: Any, momentum: torch.Tensor) -> Any:
    """Load it into an optimizer of a 16-bit weight, and return what that keeps. A warning is an error."""
    optimizer = kind([weight := torch.nn.Parameter(torch.ones(4, dtype=torch.bfloat16))])
    with warnings.catch_warnings(action="error"):
        load_optimizer(optimizer, optimizer.state_dict() | {"state": {0: {"momentum_buffer": momentum}}})
    return optimizer.state[weight]["momentum_buffer"]


def test_an_optimizers_own_cast_stays() -> None:
    assert load_momentum(HalfMoments, torch.rand(4)).dtype == torch.bfloat16


def test_torch_neither_casts_nor_warns() -> None:
    momentum = torch.rand(4)
    assert torch.equal(load_momentum(torch.optim.SGD, momentum), momentum)


def test_the_cast_of_an_older_torch_is_undone(monkeypatch: pytest.MonkeyPatch) -> None:
    momentum = torch.rand(4)
    with torch.optim.preserve_state_dtype_on_load(False):
        monkeypatch.delattr(torch.optim, "preserve_state_dtype_on_load")
        assert torch.equal(load_momentum(torch.optim.SGD, momentum), momentum)
