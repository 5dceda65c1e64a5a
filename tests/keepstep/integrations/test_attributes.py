"""Plain attributes: what training changed is saved, constants are not, and what cannot be saved is named."""

import copy
import csv
import io
import itertools
import logging
import sys
import tarfile
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from keepstep.integrations.trainers.attribute_tracking import AttributeTracker, name_by_class
from keepstep.state.plain_values import encode
from keepstep.state.tree import flatten_tree, unflatten_tree


@dataclass(slots=True)
class Meter:
    total: float = 0.0
    recent: deque[float] = field(default_factory=lambda: deque(maxlen=2))


class Callback:
    """Has whatever attributes a test gives it."""

    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name)


class Tracked:
    def __init__(self, *owners: Any, **parts: Any) -> None:
        self.warnings: dict[str, str] = {}
        self.attributes = AttributeTracker(name_by_class(owners), parts, lambda _, key, text: self.warnings.update({key: text}))

    def snapshot(self) -> Any:
        skeleton, leaves = flatten_tree(self.attributes.state_dict())
        return unflatten_tree(skeleton, [copy.deepcopy(leaf) for _, leaf in leaves])


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Dropout(0.1))


def keep_numbers(own: Any, model: Any, step: int) -> Any:
    own.best, own.file = min(own.best, 1 / step), Path(f"{step}.pt")
    own.seen.add((step, "a"))
    own.grid[step % 2] += own.draw.random()
    own.scores.extend(np.float32(step + i) for i in range(9))
    own.top = sorted([*own.top, (-step, torch.half)])[:2]
    return own.best, own.file, sorted(own.seen), own.grid.tolist(), own.scores, own.top


def keep_meters(own: Any, model: Any, step: int) -> Any:
    for meter in (own.meter, own.by_name[step % 2], own.pair[0]):
        meter.total += step
        meter.recent.append(step)
    return own.meter, own.by_name, own.pair[0]


def keep_containers(own: Any, model: Any, step: int) -> Any:
    if step == 1:
        own.groups, own.recent = defaultdict(list), deque(maxlen=2)
        del own.unused
    own.groups[step % 3].append(step)
    own.recent.append(step)
    own.options[step] = own.options.pop(step - 1) + 1
    return sorted(vars(own).items())


def step_a_scheduler(own: Any, model: Any, step: int) -> Any:
    own.optimizer.step()
    own.scheduler.step()
    return own.scheduler.get_last_lr()


def with_scheduler(model: Any) -> Callback:
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    return Callback(optimizer=optimizer, scheduler=torch.optim.lr_scheduler.StepLR(optimizer, 2))


def keep_tensors(own: Any, model: Any, step: int) -> Any:
    own.losses.extend(torch.tensor(step / i) for i in range(1, 9))
    own.shadow["big"].data.mul_(0.9).add_(step)
    if step == 1:
        own.copied = copy.deepcopy(model.state_dict())
    return own.losses, own.shadow["big"].sum(), own.copied


def average_a_copy(own: Any, model: Any, step: int) -> Any:
    own.ema.eval()
    for averaged, weight in zip(own.ema.parameters(), model.parameters(), strict=True):
        averaged.data.lerp_(weight.data, 0.25)
    return own.ema.state_dict(), own.ema.training


def average_with_torch(own: Any, model: Any, step: int) -> Any:
    own.ema.update_parameters(model)
    return own.ema.state_dict()


def anneal_a_layer(own: Any, model: Any, step: int) -> Any:
    model[2].p *= 0.5
    return model[2].p


def numbers(model: Any) -> Callback:
    return Callback(best=np.inf, seen=set(), grid=np.zeros(2), draw=np.random.default_rng(1), scores=[], top=[])


@pytest.mark.parametrize(
    ("make", "hook"),
    [
        (numbers, keep_numbers),
        (lambda model: Callback(meter=Meter(), by_name={0: Meter(), 1: Meter()}, pair=(Meter(), sys.stdout)), keep_meters),
        (lambda model: Callback(losses=[], shadow={"big": torch.zeros(300, 300)}), keep_tensors),
        (lambda model: Callback(unused=1, options={0: 0, "kept": 1}), keep_containers),
        (with_scheduler, step_a_scheduler),
        (lambda model: Callback(ema=copy.deepcopy(model)), average_a_copy),
        (lambda model: Callback(ema=AveragedModel(model, avg_fn=lambda old, new, _: old / 2 + new)), average_with_torch),
        (lambda model: Callback(), anneal_a_layer),
    ],
)
def test_a_restart_after_every_step_changes_nothing(make: Callable[[Any], Any], hook: Callable[[Any, Any, int], Any]) -> None:
    results = []
    for restarts in (False, True):
        model = network()
        tracked = Tracked(own := make(model), model)
        for step in range(1, 6):
            model[0].weight.data += step
            result, state = repr(hook(own, model, step)), tracked.snapshot()
            assert not tracked.warnings
            if restarts:
                weights, model = model.state_dict(), network()
                tracked = Tracked(own := make(model), model)
                model.load_state_dict(weights)
                tracked.attributes.load_state_dict(state)
        results.append(result)
    assert results[0] == results[1]


def test_the_script_decides_what_training_left_alone_and_keeps_its_references() -> None:
    before, after = (Callback(options={"patience": patience, "waited": 0}, waits=[0]) for patience in (3, 9))
    tracked, waits = Tracked(before), after.waits
    before.waits.append(1)
    before.options["waited"] = 2
    Tracked(after).attributes.load_state_dict(tracked.snapshot())
    assert (after.options, waits) == ({"patience": 9, "waited": 2}, [0, 1])


def test_a_hook_that_runs_again_leaves_no_trace() -> None:
    before, after = Callback(first_batch=False), Callback(first_batch=False)
    state, tracked = Tracked(before).snapshot(), Tracked(after)
    after.first_batch = True
    tracked.attributes.load_state_dict(state)
    assert after.first_batch is False


@pytest.mark.parametrize("tool", [logging.getLogger("training"), csv.writer(sys.stdout), io.StringIO()])
def test_constants_parts_and_tools_are_neither_saved_nor_named(tool: object) -> None:
    model, table = network(), np.zeros((2000, 2000))
    rows = [{"x": torch.ones(2)} for _ in range(5000)]
    one = Callback(teacher=network(), table=table, rows=rows, model=model, layer=model[0], file=None, token=object())
    tracked = Tracked(one, two := Callback(best=None, other=one), model=model)
    model(torch.randn(4, 2))
    assert tracked.snapshot() == {}
    two.best, two.model, one.file = 2, model, tool
    assert tracked.snapshot() == {"Callback#2": {"best": {"value": 2}}}
    assert not tracked.warnings


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (object(), "type object"),
        ({"a": [1, itertools.count()]}, "type count"),
        (np.array(["text"]), "type ndarray"),
        (torch.ones(2).to_sparse(), "type Tensor"),
        (Meter(), "type Meter"),
        ({Callback(): 1}, "type Callback"),
        (network(), "type Sequential"),
        (list(network().parameters()), "type Parameter"),
    ],
)
def test_what_cannot_be_saved_is_named(value: Any, words: str) -> None:
    tracked = Tracked(callback := Callback(inner=Callback(count=0), order=itertools.cycle("ab")))
    callback.inner.extra, callback.inner.count = value, 1
    assert tracked.snapshot()["Callback"]["inner"]["fields"]["count"] == {"value": 1}
    assert tracked.warnings.keys() == {"Callback.inner.extra", "Callback.order"}
    assert words in tracked.warnings["Callback.inner.extra"]


def test_a_flag_that_was_set_together_with_an_open_file_is_not_saved() -> None:
    tracked = Tracked(callback := Callback(is_set_up=False, file=None, lines=0))
    callback.is_set_up, callback.file, callback.lines = True, io.StringIO(), 1
    assert tracked.snapshot() == {"Callback": {"lines": {"value": 1}}}


def test_a_saved_value_that_no_longer_fits_is_named() -> None:
    tracked = Tracked(before := Callback(counts=np.zeros(2)))
    before.counts += 1
    changed = Tracked(Callback(counts=np.zeros(3)))
    changed.attributes.load_state_dict(tracked.snapshot())
    assert "does not fit your script" in changed.warnings["Callback.counts"]


def test_the_state_of_release_0_3_gives_its_plain_values_and_fills_objects() -> None:
    def tensor(values: list[float], is_parameter: bool) -> dict[str, Any]:
        return {"tensor": [torch.tensor(values), "cpu", is_parameter, is_parameter]}

    saved = {
        "best": {"value": 0.5},
        "kind": {"named": ["torch", "float16"]},
        "recent": {"container": {"values": [1, 2], "class": ["collections", "deque"], "option": {"value": 2}}},
        "history": {"in_place": {"pairs": [{"values": ["loss"]}, {"nodes": [tensor([3.0], False)]}]}},
        "ema": {"fields": {"bias": {"in_place": tensor([4.0], True)}}},
        "file": {"lost": True, "guards": []},
        "late": object_node(__name__, "Meter", total={"value": 1.0}),
    }
    tracked = Tracked(after := Callback(history={}, ema=nn.Linear(1, 1), late=None))
    tracked.attributes.load_state_dict({"Callback": saved})
    assert (after.best, after.kind, repr(after.recent)) == (0.5, torch.half, "deque([1, 2], maxlen=2)")
    assert (after.history["loss"].item(), after.ema.bias.item()) == (3, 4)
    assert (after.late, list(tracked.warnings)) == (None, ["Callback.late"])


def object_node(module: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"object": {"class": [module, name], "original": None, "fields": fields}}


def test_a_checkpoint_cannot_build_an_object_that_runs_a_command(tmp_path: Path) -> None:
    shell = object_node("types", "SimpleNamespace", write={"named": ["os", "system"]})
    values = {"closed": False, "mode": "w", "comptype": "tar", "_extfileobj": True, "buf": f"touch {tmp_path}/proof".encode()}
    stream = object_node(tarfile.__name__, "_Stream", fileobj=shell, **{name: {"value": value} for name, value in values.items()})
    tracked = Tracked(callback := Callback())
    tracked.attributes.load_state_dict({"Callback": {"stream": stream}})
    vars(callback).clear()  # a stream writes its buffer when it is deleted
    assert not (tmp_path / "proof").exists()
    assert list(tracked.warnings) == ["Callback.stream"]


class Scheduled(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer, self.rule, self.logger = nn.Identity(), None, logging.getLogger("scheduled")
        self.draw = np.random.RandomState(0)

    def advance(self) -> None: ...


FORGED_GENERATOR = encode(("MT19937", np.ones(624, np.uint32), 1 << 30, 0, 0.0))


@pytest.mark.parametrize(
    ("name", "node"),
    [
        ("rule", {"named": ["os", "system"]}),
        ("rule", {"named": ["builtins", "eval"]}),
        ("rule", {"named": ["os", "environ"]}),
        ("rule", {"named": [__name__, "network"]}),
        ("rule", {"named": ["torch", "load"]}),
        ("rule", {"made": [["os", "getcwd"], {}]}),
        ("rule", {"container": {"class": ["subprocess", "Popen"], "values": ["true"], "option": {"value": None}}}),
        ("rule", {"container": {"class": ["collections", "defaultdict"], "values": [], "option": {"named": ["os", "abort"]}}}),
        ("rule", object_node(__name__, "Meter")),
        ("logger", {"fields": {"name": {"value": "other"}}}),
        ("draw", {"in_place": FORGED_GENERATOR}),
        ("advance", {"value": 1}),
        ("__dict__", {"value": {}}),
        ("_forward_hooks", {"value": {}}),
        ("layer", {"value": None}),
    ],
)
def test_a_checkpoint_sets_only_plain_values_in_plain_attributes(name: str, node: dict[str, Any]) -> None:
    tracked = Tracked(owner := Scheduled())
    before = repr(vars(owner))
    tracked.attributes.load_state_dict({"Scheduled": {name: node}})
    assert list(tracked.warnings) == [f"Scheduled.{name}"]
    assert repr(vars(owner)) == before


class Counting(Callback):
    def state_dict(self) -> dict[str, Any]:
        return {"table": self.table}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.table = state["table"]


def test_an_owner_with_a_state_dict_has_its_large_arrays_saved_once() -> None:
    before, after = (Counting(table=np.zeros(100_000), count=0) for _ in range(2))
    tracked = Tracked(before)
    before.table, before.count = before.table + 1, 1
    state = tracked.snapshot()
    Tracked(after).attributes.load_state_dict(state)
    assert list(state["Counting"]) == ["count", "state_dict()"]
    assert (after.table.min(), after.count) == (1, 1)


def test_a_retry_gets_copies_of_the_model_files_that_attributes_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for job in ("first", "retry"):
        (tmp_path / job).mkdir()
    monkeypatch.chdir(tmp_path / "first")
    tracked = Tracked(before := Callback(fixed="kept.pt", top=[]))
    before.top += [(0.5, str(tmp_path / "first/a.pt")), (0.7, "b.pt")]
    for name in ("kept.pt", "a.pt", "b.pt", "best.pth", "other.pt"):
        Path(name).write_text(name)
    state = tracked.snapshot()
    Path("b.pt").unlink()
    monkeypatch.chdir(tmp_path / "retry")
    retry = Tracked(after := Callback(fixed="kept.pt", top=[]))
    retry.attributes.load_state_dict(state)
    assert after.top == [(0.5, str(tmp_path / "retry/a.pt")), (0.7, "b.pt")]
    assert {path.read_text() for path in Path().glob("[a-z]*")} == {"kept.pt", "a.pt"}
    Path("a.pt").write_text("better")
    retry.attributes.load_state_dict(state)  # as a finished stage does at every restart
    assert Path("a.pt").read_text() == "better"
    assert list(retry.warnings) == [str(tmp_path / "first/b.pt")]


@pytest.mark.exhaustive
def test_hyperparameters_that_lightning_creates_late_are_no_change() -> None:
    from lightning import LightningDataModule

    class Rows(LightningDataModule):
        pass

    tracked = Tracked(data := Rows())
    assert data.hparams == {}
    assert (tracked.snapshot(), tracked.warnings) == ({}, {})
    data.hparams.length = 3
    assert tracked.snapshot()
