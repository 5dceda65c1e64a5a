"""Creates training states of a given size: a model and its AdamW optimizer after a step, on one rank and the CPU."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.protocol.rank_config import BACKGROUND_VARIABLE, read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run import Run

EXAMPLE = Path(__file__).parents[1] / "examples" / "char_lm"
WIDTH = 1024  # of a layer, which gives a matrix of 4 MiB as in a transformer with a few hundred million parameters
LAYER_BYTES = 3 * 4 * WIDTH * (WIDTH + 1)  # parameters and two moments, 32 bits each


class State:
    """A model and its optimizer between two steps, without gradients."""

    def __init__(self, megabytes: int | None) -> None:
        """If ``megabytes`` is None, use the state of examples/char_lm: 2 MB in many small arrays."""
        torch.manual_seed(0)
        self.model = _example() if megabytes is None else _layers(megabytes)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.update()

    def update(self) -> None:
        for parameter in self.model.parameters():
            parameter.grad = torch.randn_like(parameter)
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)

    @property
    def tree(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    @property
    def tensors(self) -> list[torch.Tensor]:
        moments = (value for state in self.optimizer.state.values() for value in state.values())
        return [*self.model.state_dict().values(), *moments]


@contextmanager
def snapshots_of(state: State, shm: Path) -> Iterator[Run]:
    """Yield a rank that takes a snapshot in each ``run.step``. At the end, it pins the newest one, as for a checkpoint."""
    StatusPage.create(shm / "board-0", generation=0, pid=0)
    environment = read_environment({"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "1"})
    os.environ[BACKGROUND_VARIABLE] = "never"  # so that ``run.step`` takes as long as the copy
    run = Run(environment, TorchAdapter(environment.position, launched=False))
    run.restore(model=state.model, optimizer=state.optimizer)
    while run._session.snapshots.newest_step < 3:  # a state that never changes would count as frozen
        state.update()
        run.step()
    yield run
    run._session.finish()


def _layers(megabytes: int) -> torch.nn.Module:
    count = max(1, round(megabytes * 1_000_000 / LAYER_BYTES))
    return torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(count)))


def _example() -> torch.nn.Module:
    sys.path.insert(0, str(EXAMPLE))
    from model import Transformer

    network: torch.nn.Module = Transformer(vocabulary=65, width=64, layers=3, heads=4, context=64)
    return network
