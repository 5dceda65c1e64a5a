"""Plain attributes: what training changed is saved, constants are not, and what cannot be saved is named."""

from __future__ import annotations

import copy
import csv
import enum
import importlib
import itertools
import logging
import operator
import os
import sys
import tarfile
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from keepstep.integrations.trainers.attribute_tracking import AttributeTracker, name_by_class
from keepstep.state.tree import flatten_tree, unflatten_tree


class Mode(enum.Enum):
    WARM, HOT = 1, 2


class Record(NamedTuple):
    score: float
    mode: Mode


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
    own.best, own.better, own.file = min(own.best, 1 / step), operator.lt, Path(f"{step}.pt")
    own.seen.add((step, "a"))
    own.grid[step % 2] += own.draw.random()
    own.scores.extend(np.float32(step + i) for i in range(9))
    own.top = sorted([*own.top, Record(-step, Mode.HOT)])[:2]
    return own.best, own.better, own.file, sorted(own.seen), own.grid.tolist(), own.scores, own.top


def keep_meters(own: Any, model: Any, step: int) -> Any:
    if step == 1:
        own.new = own.alias = Meter()
    for meter in (own.meter, own.by_name[step % 3], own.new, own.pair[0]):
        meter.total += step
        meter.recent.append(step)
    return own.meter, own.by_name, own.alias, own.pair[0]


def keep_tensors(own: Any, model: Any, step: int) -> Any:
    own.losses.extend(torch.tensor(step / i) for i in range(1, 9))
    own.shadow["big"].data.mul_(0.9).add_(step)
    if step == 1:
        own.copied, own.shared = copy.deepcopy(model.state_dict()), model.state_dict()
    return own.losses, own.shadow["big"].sum(), own.copied, own.shared


def average_a_copy(own: Any, model: Any, step: int) -> Any:
    own.ema = own.ema or copy.deepcopy(model).eval().requires_grad_(False)
    for averaged, weight in zip(own.ema.parameters(), model.parameters(), strict=True):
        averaged.data.lerp_(weight.data, 0.25)
    return own.ema.state_dict(), own.ema.training, [weight.requires_grad for weight in own.ema.parameters()]


def average_with_torch(own: Any, model: Any, step: int) -> Any:
    own.ema = own.ema or AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.7))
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
        (lambda model: Callback(meter=Meter(), by_name=defaultdict(Meter), pair=(Meter(), sys.stdout)), keep_meters),
        (lambda model: Callback(losses=[], shadow={"big": torch.zeros(300, 300)}), keep_tensors),
        (lambda model: Callback(ema=None), average_a_copy),
        (lambda model: Callback(ema=copy.deepcopy(model)), average_a_copy),
        (lambda model: Callback(ema=None), average_with_torch),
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


@pytest.mark.parametrize("tool", [logging.getLogger("training"), csv.writer(sys.stdout)])
def test_constants_parts_and_tools_are_neither_saved_nor_named(tool: object) -> None:
    model, table = network(), np.zeros((2000, 2000))
    rows = [{"x": torch.ones(2)} for _ in range(5000)]
    one = Callback(teacher=network(), table=table, rows=rows, model=model, layer=model[0], file=None, token=object())
    tracked = Tracked(one, two := Callback(best=None, other=one), model=model)
    model(torch.randn(4, 2))
    assert tracked.snapshot() == {}
    two.best, one.file = 2, tool
    assert tracked.snapshot() == {"Callback": {"file": {"lost": True, "guards": []}}, "Callback#2": {"best": {"value": 2}}}
    assert not tracked.warnings


def test_a_flag_does_not_claim_that_a_lost_file_is_open() -> None:
    before, after = (Callback(file=None, started=False, armed=False, improved=False, ready=False) for _ in range(2))
    tracked = Tracked(before)
    for changes in ({"started": True}, {"file": sys.stdout, "armed": True, "improved": True}, {"ready": True}):
        vars(before).update(changes)
        state = tracked.snapshot()
    restored = Tracked(after)
    restored.attributes.load_state_dict(state)
    assert (after.started, after.armed, after.ready) == (True, False, True)
    vars(after).update(file=sys.stdout, armed=True)
    assert restored.snapshot()["Callback"]["file"]["guards"] == ["armed"]
    assert list(restored.warnings) == ["Callback.improved"]
    for after.armed in (False, True):
        state = restored.snapshot()
    assert state["Callback"]["file"]["guards"] == ["armed"]


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (object(), "type object"),
        ({"a": [Meter(), itertools.count()]}, "type count"),
        (np.array(["text"]), "type ndarray"),
        (torch.ones(2).to_sparse(), "type Tensor"),
        (Callback(rule=lambda: 1), "local function"),
        (Callback(rule=(lambda: lambda: 1)()), "local function"),
    ],
)
def test_what_cannot_be_saved_is_named(value: Any, words: str) -> None:
    tracked = Tracked(callback := Callback(inner=Callback(count=0), order=itertools.cycle("ab")))
    callback.inner.extra, callback.inner.count = value, 1
    assert tracked.snapshot()["Callback"]["inner"]["fields"]["count"] == {"value": 1}
    assert tracked.warnings.keys() == {"Callback.inner.extra", "Callback.order"}
    assert words in tracked.warnings["Callback.inner.extra"]


def test_a_saved_value_that_no_longer_fits_is_named() -> None:
    tracked = Tracked(before := Callback(counts=np.zeros(2)))
    before.counts += 1
    changed = Tracked(Callback(counts=np.zeros(3)))
    changed.attributes.load_state_dict(tracked.snapshot())
    assert "does not fit your script" in changed.warnings["Callback.counts"]


@pytest.mark.parametrize("kind", ["made", "generator"])
def test_a_checkpoint_cannot_name_a_function_to_call(kind: str, tmp_path: Path) -> None:
    said: list[str] = []
    nodes = {"made": [["os", "mkdir"], {"path": str(tmp_path / "proof")}], "generator": [["os", "getcwd"], None, {}]}
    AttributeTracker({"owner": nn.Module()}, {}, lambda *words: said.append(words[2])).load_state_dict(
        {"owner": {"rule": {kind: nodes[kind]}}}
    )
    assert "KeepStep does not restore os." in said[0]
    assert not (tmp_path / "proof").exists()


def forged_object(module: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"object": {"class": [module, name], "original": None, "fields": fields}}


def test_a_checkpoint_cannot_build_an_object_that_runs_a_command(tmp_path: Path) -> None:
    shell = forged_object("types", "SimpleNamespace", write={"named": ["os", "system"]})
    values = {"closed": False, "mode": "w", "comptype": "tar", "_extfileobj": True, "buf": f"touch {tmp_path}/proof".encode()}
    stream = forged_object(tarfile.__name__, "_Stream", fileobj=shell, **{name: {"value": value} for name, value in values.items()})
    tracked = Tracked(callback := Callback())
    tracked.attributes.load_state_dict({"Callback": {"stream": stream}})
    vars(callback).clear()  # a stream writes its buffer when it is deleted
    assert not (tmp_path / "proof").exists()
    assert "tarfile._Stream" in tracked.warnings["Callback.stream"]


def halve(value: float) -> float:
    return value / 2


class Window:
    def __init__(self, size: int) -> None:
        self.size = size


class Scheduled(nn.Module):
    """Creates its helpers during training."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Identity()
        self.rule: Any = None

    def advance(self) -> None:
        self.rule = [halve, (nn.functional.relu, nn.functional.gelu), Window(3), defaultdict(Meter)]

    def upload(self) -> None:
        os.system("true")


@pytest.mark.parametrize(
    ("name", "node"),
    [
        ("rule", {"named": ["os", "system"]}),
        ("rule", {"named": ["builtins", "eval"]}),
        ("rule", {"named": ["os", "environ"]}),
        ("rule", {"named": [__name__, "network"]}),
        ("rule", {"named": [__name__, "halve.__globals__"]}),
        ("rule", {"container": {"class": ["collections", "defaultdict"], "values": [], "option": {"named": ["os", "abort"]}}}),
        ("rule", forged_object(__name__, "Tracked")),
        ("rule", forged_object("logging", "FileHandler")),
        ("rule", forged_object(__name__, "Window", __dict__={"value": {}})),
        ("rule", {"generator": [["numpy.random", "RandomState"], None, ("MT19937", np.ones(624, np.uint32), 1 << 30, 0, 0.0)]}),
        ("advance", {"named": [__name__, "halve"]}),
        ("__class__", {"named": [__name__, "Window"]}),
        ("_forward_hooks", {"value": {}}),
        ("layer", {"value": None}),
    ],
)
def test_a_checkpoint_gets_only_what_the_script_could_put_there(name: str, node: dict[str, Any]) -> None:
    tracked = Tracked(owner := Scheduled())
    before = repr(vars(owner))
    tracked.attributes.load_state_dict({"Scheduled": {name: node}})
    assert list(tracked.warnings) == [f"Scheduled.{name}"]
    assert repr(vars(owner)) == before


def test_the_classes_and_functions_that_an_owner_uses_come_back() -> None:
    tracked = Tracked(before := Scheduled())
    before.advance()
    Tracked(after := Scheduled()).attributes.load_state_dict(tracked.snapshot())
    own, activation, window, meters = after.rule
    assert (own, activation, window.size, meters["new"]) == (halve, (nn.functional.relu, nn.functional.gelu), 3, Meter())


INSTALLED_CALLBACK = """
class Callback:
    def advance(self):
        from .helpers import Window, halve
        self.rule = [Window(), halve]
"""


def test_an_installed_script_gets_back_what_its_methods_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = tmp_path / "site-packages/installed_script"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "callback.py").write_text(INSTALLED_CALLBACK)
    (package / "helpers.py").write_text("class Window: ...\ndef halve(value): return value / 2")
    monkeypatch.syspath_prepend(package.parent)
    kind = importlib.import_module("installed_script.callback").Callback
    tracked = Tracked(before := kind())
    before.advance()
    Tracked(after := kind()).attributes.load_state_dict(tracked.snapshot())
    assert not tracked.warnings
    assert after.rule[1](4) == 2


@pytest.mark.parametrize(("value", "words"), [(os.system, "posix.system"), ([Window(1)], "type Window")])
def test_what_a_restore_would_refuse_is_named_when_it_is_saved(value: Any, words: str) -> None:
    tracked = Tracked(callback := Callback(rule=None))
    callback.rule = value
    tracked.snapshot()
    assert words in tracked.warnings["Callback.rule"]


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
