"""What the end of a script saves, if its newest snapshot is older than its last step."""

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from keepstep.data import Batches
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run
from keepstep.snapshot.slots import pinned_steps
from tests.keepstep.local_runs import note_texts

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.usefixtures("clean_environment")


def train(shm: Path, steps: int, restored: int = 0) -> Run:
    """Train with a snapshot every 10 steps, in a loop that takes a batch before it notices its end."""
    from keepstep.frameworks.pytorch.adapter import TorchAdapter

    StatusPage.create(shm / "board-0", 0, 0)
    restore = json.dumps({"step": restored, "source": "memory"} if restored else None)
    config = read_environment({"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "10", "KEEPSTEP_RESTORE": restore})
    run = Run(config, TorchAdapter(config.position, launched=False))
    model, data = torch.nn.Linear(4, 4), Batches(np.ones((400, 4), np.float32), batch_size=2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run.restore(model=model, optimizer=optimizer, data=data)
    for batch in data.forever():
        if run.steps == steps:
            break
        model(torch.as_tensor(batch)).sum().backward()
        optimizer.step()
        run.step()
    return run


def test_a_batch_after_the_last_step_does_not_keep_it_from_being_saved(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_STAGE", "training")
    train(shm, 13).close()
    assert pinned_steps(shm, [0]) == {0: 13}
    train(shm, 14, restored=13).close()
    assert "skips that batch" in note_texts(shm, "WorkSkipped")


def load_best(run: Run) -> None:
    run.parts["model"].load_state_dict(torch.nn.Linear(4, 4).state_dict())


def update_again(run: Run) -> None:
    run.parts["optimizer"].zero_grad()
    run.parts["optimizer"].step()


def copy_average(run: Run) -> None:
    for parameter in run.parts["model"].parameters():
        parameter.data.fill_(7.0)


@pytest.mark.parametrize("change", [load_best, update_again, copy_average])
@pytest.mark.parametrize(("saves_first", "step"), [(False, 10), (True, 13)])
def test_weights_from_after_the_loop_are_never_saved(shm: Path, change: Callable[..., None], saves_first: bool, step: int) -> None:
    run = train(shm, 13)
    if saves_first:
        run.save_last_step()
    change(run)
    run.close()
    assert pinned_steps(shm, [0]) == {0: step}
    assert ("Step 13 is not saved" in note_texts(shm, "SnapshotsDegraded")) != saves_first
