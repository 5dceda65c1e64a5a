"""An optimizer's setting that the user changed wins, and the rate keeps its schedule. All others stay, bit for bit."""

import json
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim import lr_scheduler as lr

from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.frameworks.pytorch.state.optimizers import TorchHyperparameters
from keepstep.protocol.notes import read_notes
from keepstep.protocol.rank_config import read_environment
from keepstep.state.tree import StateError, flatten_tree
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.group import run_without_launcher
from tests.keepstep.local_runs import read_verifications

MakeSchedulers = Callable[[Any, int], list[Any]]  # takes the optimizer, and a length that the user may change
SCHEDULES: dict[str, MakeSchedulers] = {
    "steps": lambda o, n: [lr.MultiStepLR(o, [n // 8, n // 2], 0.5)],
    "cosine": lambda o, n: [lr.CosineAnnealingLR(o, n)],
    "plateau, then decay": lambda o, n: [lr.LambdaLR(o, lambda step: min(1.0, max(0.0, (n - step) / 6)))],
    "from zero": lambda o, n: [lr.LambdaLR(o, lambda step: step / n)],
    "factor": lambda o, n: [lr.MultiplicativeLR(o, lambda step: 1 - 1 / n)],
    "one cycle": lambda o, n: [lr.OneCycleLR(o, [group["lr"] for group in o.param_groups], total_steps=n)],
    "restarts": lambda o, n: [lr.CosineAnnealingWarmRestarts(o, n // 8, 2)],
    "sequential": lambda o, n: [lr.SequentialLR(o, [lr.LinearLR(o, total_iters=2), lr.CosineAnnealingLR(o, n)], [2])],
    "chained": lambda o, n: [lr.ChainedScheduler([lr.LinearLR(o, total_iters=n), lr.ExponentialLR(o, 0.9)])],
    "and plateau": lambda o, n: [lr.PolynomialLR(o, n), lr.ReduceLROnPlateau(o, factor=0.5, patience=2)],
    "plateau": lambda o, n: [lr.ReduceLROnPlateau(o, factor=0.5, patience=2, cooldown=n)],
}

pytestmark = pytest.mark.usefixtures("named_stage")


def train(
    shm: Path,
    steps: range,
    make: MakeSchedulers = lambda o, n: [],
    *,
    rate: Any = 0.1,
    length: int = 16,
    kind: Any = torch.optim.AdamW,
    prepare: Callable[[Any, Any], None] = lambda run, optimizer: None,
    after_restore: Callable[[list[Any]], None] = lambda schedulers: None,
    by_hand: Callable[[int, float], float] | None = None,
    **options: Any,
) -> list[tuple[float, ...]]:
    """Resume at the first of the steps. Return the settings of each update."""
    run, model, used = torch_run(shm, steps.start), torch.nn.Linear(1, 1), []
    optimizer = kind([{"params": [model.weight]}, {"params": [model.bias], "lr": 0.3}], lr=rate, **options)
    schedulers = make(optimizer, length)
    prepare(run, optimizer)
    run.restore(model=model, optimizer=optimizer, **{f"scheduler{i}": each for i, each in enumerate(schedulers)})
    after_restore(schedulers)
    for step in steps:
        first, second = optimizer.param_groups
        if by_hand:
            first["lr"] = by_hand(step, first["lr"])
        model(torch.ones(1)).backward()
        optimizer.step()
        used.append((float(first["lr"]), float(second["lr"]), first["betas"][0], first["weight_decay"]))
        for scheduler in schedulers:
            scheduler.step(*[1.0] * isinstance(scheduler, lr.ReduceLROnPlateau))
        run.step()
    return used


@pytest.fixture
def retry(shm: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function after which the runs belong to another job."""
    monkeypatch.setenv("KEEPSTEP_CHECKPOINT_DIR", str(shm / "first"))
    return partial(monkeypatch.setenv, "KEEPSTEP_CHECKPOINT_DIR", str(shm / "retry"))


def events(shm: Path) -> list[str]:
    return [f"{reason}: {text}" for _, reason, text in read_notes(shm, ()).values()]


def approx(used: list[tuple[float, ...]]) -> list[Any]:
    return [pytest.approx(settings, rel=1e-6) for settings in used]


@pytest.mark.exhaustive
@pytest.mark.parametrize("change", [{}, {"rate": 0.02}, {"weight_decay": 0.5}], ids=str)
@pytest.mark.parametrize("name", SCHEDULES)
def test_training_continues_like_a_run_that_had_the_new_settings_from_the_start(
    shm: Path, retry: Callable[[], None], name: str, change: dict[str, Any]
) -> None:
    make = SCHEDULES[name]
    expected = train(shm, range(11), make, **change)
    train(shm, range(5), make)
    retry()
    used = train(shm, range(5, 8), make, **change) + train(shm, range(8, 11), make, **change)
    assert used == (approx(expected[5:]) if change else expected[5:])
    assert len(events(shm)) == bool(change)
    assert "not applied" not in str(events(shm))
    assert "rate" not in change or " from 0.1 to 0.02" in events(shm)[0]
    assert "weight_decay" not in change or "optimizer.weight_decay from 0.01 to 0.5" in events(shm)[0]


def test_the_event_names_each_setting_with_both_values(shm: Path, retry: Callable[[], None]) -> None:
    train(shm, range(3), SCHEDULES["steps"])
    retry()
    (used,) = train(shm, range(3, 4), SCHEDULES["steps"], rate=0.04, weight_decay=0.5, amsgrad=True)
    assert used == pytest.approx((0.02, 0.15, 0.9, 0.5))
    assert events(shm) == [
        "Notice: Settings have changed since the restored state was saved: optimizer.lr from 0.1 to 0.04 (its schedule is now "
        "at 0.02); optimizer.weight_decay from 0.01 to 0.5; optimizer.amsgrad from False to True (not applied, because the saved "
        "optimizer has no state for it)"
    ]


class Ramp:
    """A scheduler with another base class, like those of timm."""

    def __init__(self, optimizer: Any, length: int) -> None:
        self.optimizer = optimizer
        self.base_values = [group.setdefault("initial_lr", group["lr"]) for group in optimizer.param_groups]
        self.length = length
        self.updates = 0

    def state_dict(self) -> dict[str, Any]:
        return {key: value for key, value in vars(self).items() if key != "optimizer"}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)

    def step(self) -> None:
        self.updates += 1
        self.optimizer.param_groups[0]["lr"] = self.base_values[0] * self.updates / self.length


def ramp(optimizer: Any, length: int) -> list[Any]:
    return [Ramp(optimizer, length)]


def warm_up_and_decay(optimizer: Any, length: int) -> list[Any]:
    decay = lr.LambdaLR(optimizer, partial(lambda step, total: 1 - step / total, total=length))
    return [lr.SequentialLR(optimizer, [lr.LinearLR(optimizer, total_iters=2), decay], [2])]


@pytest.mark.parametrize("rate", [0.1, pytest.param(0.02, marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize("name", [*sorted(SCHEDULES.keys() - {"and plateau", "plateau"}), "nested function"])
def test_a_longer_retry_has_the_rates_of_a_fresh_run(shm: Path, retry: Callable[[], None], name: str, rate: float) -> None:
    make = SCHEDULES.get(name, warm_up_and_decay)
    expected = train(shm, range(12), make, length=24, rate=rate)
    train(shm, range(8), make, length=8)
    retry()
    assert train(shm, range(8, 10), make, length=24, rate=rate) + train(shm, range(10, 12), make, length=24, rate=rate) == expected[8:]
    (event,) = events(shm)
    assert "scheduler0." in event


class Schedules(Stateful):
    def __init__(self, optimizer: Any, length: int) -> None:
        self.by_name = {"cosine": lr.CosineAnnealingLR(optimizer, length)}

    def step(self) -> None:
        self.by_name["cosine"].step()

    def state_dict(self) -> dict[str, Any]:
        return self.by_name["cosine"].state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.by_name["cosine"].load_state_dict(state_dict)


def test_a_longer_retry_finds_a_scheduler_in_the_dict_of_a_stateful(shm: Path, retry: Callable[[], None]) -> None:
    expected = train(shm, range(12), lambda o, n: [Schedules(o, n)], length=24)
    train(shm, range(8), lambda o, n: [Schedules(o, n)], length=8)
    retry()
    assert train(shm, range(8, 12), lambda o, n: [Schedules(o, n)], length=24) == expected[8:]


def test_a_plateau_schedule_keeps_its_progress_and_takes_new_settings(shm: Path, retry: Callable[[], None]) -> None:
    train(shm, range(5), SCHEDULES["plateau"], length=2)
    retry()
    restored: list[Any] = []
    train(shm, range(5, 5), SCHEDULES["plateau"], length=7, after_restore=restored.extend)
    assert (restored[0].cooldown, restored[0].best, restored[0].optimizer.param_groups[0]["lr"]) == (7, 1.0, 0.05)


@pytest.mark.parametrize(
    ("make", "length", "reason"),
    [(ramp, 24, "counts no steps"), (SCHEDULES["and plateau"], 24, "the same rate"), (SCHEDULES["one cycle"], 4, "Tried to step")],
)
def test_a_schedule_that_cannot_be_moved_stops_the_retry(
    shm: Path, retry: Callable[[], None], make: MakeSchedulers, length: int, reason: str
) -> None:
    train(shm, range(6), make)
    retry()
    with pytest.raises(StateError, match=reason):
        train(shm, range(6, 7), make, length=length)


def test_a_scheduler_takes_what_the_script_sets_after_the_restore(shm: Path, retry: Callable[[], None]) -> None:
    train(shm, range(3), SCHEDULES["cosine"], length=4)
    retry()
    used = train(shm, range(3, 9), SCHEDULES["cosine"], length=8, after_restore=lambda schedulers: setattr(schedulers[0], "T_max", 8))
    assert [each[0] > 1e-9 for each in used] == [True] * 5 + [False]


# What release 0.3 has recorded for the optimizer of ``train``, without the settings that no test changes.
RECORD_OF_0_3 = {
    "arguments": {"average": {"decay": 0.9}},
    "optimizers": {
        "optimizer": {
            "defaults": {"lr": 0.1},
            "groups": [{"lr": 0.1, "initial_lr": 0.1}, {"lr": 0.3, "initial_lr": 0.3}],
            "stepped": False,
            "scheduled": False,
            "states": {"scheduler0": {"gamma": 0.5, "base_lrs": [0.1, 0.3], "last_epoch": 0, "_last_lr": [0.1, 0.3]}},
            "kinds": {"scheduler0": {"type": "MultiStepLR"}},
        }
    },
}


def test_a_new_rate_wins_over_a_state_of_0_3(shm: Path, retry: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(TorchHyperparameters, "state", lambda self: json.dumps(flatten_tree(RECORD_OF_0_3)[0]))
        train(shm, range(3), SCHEDULES["steps"])
    retry()
    assert train(shm, range(3, 4), SCHEDULES["steps"], rate=0.04)[0][:2] == pytest.approx((0.02, 0.15))


def halve(step: int, rate: float) -> float:
    return rate / 2 if step == 2 else rate


def has_trained(run: Any, optimizer: Any) -> None:
    """As if the script had loaded a checkpoint of its own."""
    optimizer.param_groups[0]["params"][0].grad = torch.ones(1, 1)
    optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"by_hand": halve},
        {"make": ramp},
        {"make": SCHEDULES["cosine"], "kind": lambda groups, lr: torch.optim.AdamW(groups, torch.tensor(lr), foreach=False)},
        {"make": SCHEDULES["cosine"], "kind": lambda groups, lr: ZeroRedundancyOptimizer(groups, torch.optim.AdamW, lr=lr)},
    ],
    ids=["a schedule by hand", "a scheduler with another base class", "a tensor as the rate", "ZeroRedundancyOptimizer"],
)
def test_a_new_rate_wins_with_unusual_schedules_and_optimizers(shm: Path, options: dict[str, Any]) -> None:
    with closing(TorchAdapter.join(read_environment())):
        expected = train(shm, range(7), rate=0.02, **options)
        train(shm, range(4), **options)
        assert [each[0] for each in train(shm, range(4, 7), rate=0.02, **options)] == pytest.approx([each[0] for each in expected[4:]])


def test_a_script_that_builds_its_optimizer_for_the_restored_step_changes_nothing(shm: Path) -> None:
    def prepare(run: Any, optimizer: Any) -> None:
        optimizer.param_groups[0]["lr"] = 0.01 if run.steps else 0.1

    before = train(shm, range(4), prepare=prepare, by_hand=halve)
    assert train(shm, range(4, 5), prepare=prepare, by_hand=halve) == before[-1:]
    assert not events(shm)


def test_a_script_that_loads_its_own_checkpoint_changes_nothing(shm: Path) -> None:
    def load_checkpoint(run: Any, optimizer: Any) -> None:
        has_trained(run, optimizer)
        optimizer.param_groups[0]["lr"] = 0.07

    before = train(shm, range(4), by_hand=halve)
    assert train(shm, range(4, 5), prepare=load_checkpoint) == before[-1:]
    assert not events(shm)


def test_verification_names_a_rate_that_is_set_after_the_restore(shm: Path) -> None:
    def undo_schedule(schedulers: list[Any]) -> None:
        schedulers[0].optimizer.param_groups[0]["lr"] = 0.1

    train(shm, range(5), SCHEDULES["steps"], after_restore=undo_schedule)
    train(shm, range(4, 7), SCHEDULES["steps"], after_restore=undo_schedule)
    (verdict,) = read_verifications(shm, 1)
    assert verdict.startswith("differs")
    assert "with another learning rate" in verdict


@pytest.mark.exhaustive
@pytest.mark.parametrize("library", ["keras", "optax"])
def test_a_new_rate_wins_in_keras_and_optax(request: pytest.FixtureRequest, shm: Path, library: str) -> None:
    if library == "keras":
        found = request.getfixturevalue("warm_tensorflow").alone(f"new_rate.py keras {shm}", shm)
    else:
        found = run_without_launcher("new_rate.py", library, str(shm), cwd=shm)
    assert found["rates="] == "0.25 0.0625 0.0625"
    assert found["events="].count("learning_rate") == 1
    assert " from 0.5 to 0.125 (its schedule is now at 0.0625)" in found["events="]
