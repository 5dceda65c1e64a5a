"""An Accelerator, Fabric's state and a Stateful as parts, with real kills."""

from collections.abc import Callable
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.checkpoint.stateful import Stateful
from torchdata.stateful_dataloader import StatefulDataLoader

from keepstep.data import Batches
from keepstep.frameworks.data_positions import DataPositions
from keepstep.frameworks.pytorch.adapter import restore_torch_part
from keepstep.frameworks.pytorch.state.composites import HELD, capture_rest, complete_rest, expand_parts
from keepstep.state.tree import StateError
from tests.keepstep.warm import WarmLauncher

exhaustive = pytest.mark.exhaustive


def resume_after_kill(warm: WarmLauncher, shm: Path, ranks: int, program: str, step: int, saved_step: int = 0) -> list[dict[str, str]]:
    """Kill all ranks after ``step``, and return what each prints in the restart. Neither start may warn."""
    warm.run(shm, ranks, f"{program} kill:{step}", [-9] * ranks)
    assert "keepstep:" not in warm.text(0)
    resumed = warm.run(shm, ranks, program, [0] * ranks, {"source": "memory", "step": saved_step or step})
    assert "keepstep:" not in warm.text(0)
    return resumed


def digests(outputs: list[dict[str, str]]) -> list[str]:
    return [output["digest="] for output in outputs]


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", ["fsdp", *(pytest.param(each, marks=exhaustive) for each in ("fsdp duck", "fsdp sgd", "ddp"))])
def test_a_stateful_resumes_exactly(warm_trainers: WarmLauncher, shm: Path, options: str) -> None:
    program = f"train_stateful.py {options}"
    undisturbed = warm_trainers.run(None, 2, f"{program} bare", [0, 0])
    resumed = resume_after_kill(warm_trainers, shm, 2, program, step=3)
    assert resumed[0]["start="] == "3"
    assert digests(resumed) == digests(undisturbed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "ranks", "step", "saved_step"),
    [
        ("accelerate", 2, 7, 7),
        ("fabric", 2, 9, 9),
        pytest.param("accelerate", 1, 11, 9, marks=exhaustive, id="accelerate repeats the end of an epoch"),
        pytest.param("fabric", 1, 11, 9, marks=exhaustive, id="fabric repeats the end of an epoch"),
        pytest.param("accelerate", 3, 7, 7, marks=exhaustive, id="three ranks need the order of DDP's buckets"),
        pytest.param("accelerate workers", 1, 9, 9, marks=exhaustive),
        pytest.param("fabric workers", 2, 9, 9, marks=exhaustive),
        pytest.param("fabric scaler attributes", 1, 7, 7, marks=exhaustive),
        pytest.param("fabric stateful", 2, 9, 9, marks=exhaustive),
    ],
)
def test_a_prepared_loop_resumes_exactly(
    warm_trainers: WarmLauncher, shm: Path, options: str, ranks: int, step: int, saved_step: int
) -> None:
    program = f"train_prepared.py {options}"
    undisturbed = warm_trainers.run(None, ranks, program, [0] * ranks)
    resumed = resume_after_kill(warm_trainers, shm, ranks, program, step, saved_step)
    assert resumed[0]["start="] == str(saved_step)
    assert ranks == 1 or resumed[0]["model="] == "DistributedDataParallel"
    assert digests(resumed) == digests(undisturbed)


@pytest.mark.exhaustive
def test_a_stateful_resumes_from_a_state_that_has_no_members(warm_trainers: WarmLauncher, shm: Path) -> None:
    undisturbed = warm_trainers.run(None, 2, "train_stateful.py bare", [0, 0])
    warm_trainers.run(shm, 2, "train_stateful.py duck kill:2", [-9, -9])
    warm_trainers.run(shm, 2, "train_stateful.py kill:4", [-9, -9], {"source": "memory", "step": 2})
    resumed = warm_trainers.run(shm, 2, "train_stateful.py", [0, 0], {"source": "memory", "step": 4})
    assert digests(resumed) == digests(undisturbed)


@pytest.mark.exhaustive
def test_an_accelerator_whose_ddp_wrapper_is_out_of_sight_is_refused(warm_trainers: WarmLauncher) -> None:
    warm_trainers.run(None, 2, "train_prepared.py accelerate hidden", [1, 1])
    assert "cannot find the Sequential that accelerator.prepare has returned" in warm_trainers.text(0)


class App(Stateful):
    def __init__(self) -> None:
        self.network = torch.nn.Linear(2, 1)

    def state_dict(self) -> dict[str, Any]:
        return {"weights": self.network.state_dict(), "tokens": 7}


def test_members_are_named_after_their_holder_and_the_first_module_is_the_model() -> None:
    first, second = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    state = {"networks": [first, second], "count": 0}
    assert expand_parts({"state": state}) == {"state": state, "model": first, "state.networks.1": second}


def test_a_member_that_is_a_part_keeps_that_name() -> None:
    app = App()
    assert list(expand_parts({"app": app, "network": app.network})) == ["network", "app"]


def test_a_stateful_does_not_save_the_weights_of_its_member_again() -> None:
    app = App()
    state = capture_rest(app, expand_parts({"app": app}).values())
    assert state == {"weights": {"weight": {HELD: None}, "bias": {HELD: None}}, "tokens": 7}


def test_a_member_that_was_not_saved_is_refused() -> None:
    with pytest.raises(StateError, match="nothing was saved at teacher"):
        complete_rest({"count": 0, "teacher": torch.nn.Linear(1, 1)}, {"count": 5})


@pytest.mark.parametrize(
    "create", [lambda: Batches(8, 2), lambda: StatefulDataLoader(range(8), batch_size=2)], ids=["Batches", "torchdata"]
)
def test_a_restored_loader_knows_the_number_of_its_next_batch(create: Callable[[], Any]) -> None:
    used, restored = create(), create()
    list(islice(used, 3))
    DataPositions({"data": restored}, 1, print, None, nullcontext)
    restore_torch_part(restored, used.state_dict())
    assert restored.keepstep_position.count_resumed_batches() == 3
