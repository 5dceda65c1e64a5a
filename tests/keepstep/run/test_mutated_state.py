"""Whatever a script changes between two steps, the next snapshot equals a fresh ``state_dict``."""

import random
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate

from keepstep.frameworks.pytorch.state.sharded import tensor_to_node
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker
from keepstep.state.elastic import trees_equal
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.restored import read_snapshot

WIDTH = 128  # a weight is copied by its address
Mutations = dict[str, Callable[[], Any]]


class WithExtra(nn.Linear):
    def get_extra_state(self) -> Any:
        return self.bias.detach() * 2


def matrix() -> torch.Tensor:
    return torch.randn(WIDTH, WIDTH)


def mutations_of_layer(layer: Any) -> Mutations:
    def save(destination: Any, prefix: str, keep_vars: bool) -> None:
        nn.Module._save_to_state_dict(layer, destination, prefix, keep_vars)
        destination[f"{prefix}negated"] = -layer.weight.detach()

    return {
        "parameter": lambda: setattr(layer, "weight", nn.Parameter(matrix())),
        "data": lambda: setattr(layer.weight, "data", matrix()),
        "storage": lambda: layer.weight.set_(torch.randn_like(layer.weight)),
        "strides at the same address": lambda: layer.weight.t_(),
        "shape at the same address": lambda: setattr(layer.weight, "data", layer.weight.data[:-1]),
        "type": layer.double,
        "uncounted write": lambda: layer.weight.data[3, 5].add_(1),
        "tie": lambda: setattr(layer, "tied", layer.weight),
        "buffer": lambda: layer.register_buffer("late", torch.randn(3)),
        "hidden buffer": lambda: layer.register_buffer("late", torch.randn(3), persistent=False),
        "module": lambda: layer.add_module("child", nn.Linear(2, 2)),
        "no module": lambda: layer.add_module("child", None),
        "hook": lambda: layer.register_state_dict_post_hook(lambda _, state, *rest: state.update(total=layer.bias.sum())),
        "pre-hook": lambda: layer.register_state_dict_pre_hook(lambda *_: layer.register_buffer("made", layer.bias.detach() + 1)),
        "override": lambda: setattr(layer, "_save_to_state_dict", save),
        "class": lambda: setattr(layer, "__class__", WithExtra),
    }


def mutations_of_optimizer(optimizer: Any, weight: Any) -> Mutations:
    state = optimizer.state
    return {
        "moment": lambda: state[weight].update(exp_avg=state[weight]["exp_avg"] + 1),
        "swapped moments": lambda: state[weight].update(exp_avg=state[weight]["exp_avg_sq"], exp_avg_sq=state[weight]["exp_avg"].abs()),
        "new key": lambda: state[weight].update(more=matrix()),
        "type at the same address": lambda: state[weight].update(more=state[weight].get("more", matrix()).view(torch.int32)),
        "no entry": lambda: state.pop(weight),
        "rate": lambda: optimizer.param_groups[0].update(lr=0.5),
        "order": lambda: optimizer.param_groups[0]["params"].reverse(),
        "group": lambda: optimizer.add_param_group({"params": [nn.Parameter(matrix())]}),
        "optimizer hook": lambda: optimizer.register_state_dict_post_hook(lambda _, found: found | {"note": 1}),
    }


def mutations_of_shards(layer: Any, optimizer: Any) -> Mutations:
    bias = layer.bias
    return {
        "gathered": layer.unshard,
        "shard": lambda: optimizer.state[bias].update(more=bias.detach().clone()),
        "placement": lambda: optimizer.state[bias].update(more=bias.detach().redistribute(placements=[Replicate()]).clone()),
    }


def as_saved(tree: Any) -> Any:
    if isinstance(tree, dict):
        return {key: as_saved(value) for key, value in tree.items()}
    return tensor_to_node(tree.detach().contiguous()) if isinstance(tree, torch.Tensor) else tree


def assert_saved(shm: Path, step: int, model: Any, optimizer: Any, mutation: str) -> None:
    found = read_snapshot(shm, 0, [0], step)
    weights = found.shared["model"] | found.own["parts"]["model"]
    assert trees_equal(sorted(weights.items()), sorted(as_saved(model.state_dict()).items())), mutation
    assert trees_equal(found.shared["optimizer"], as_saved(optimizer.state_dict())), mutation


@pytest.mark.slow
@pytest.mark.parametrize("how", ["blocking", "background", "sharded"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in (1, 2, 3))])
def test_each_snapshot_equals_a_fresh_state_dict(shm: Path, monkeypatch: pytest.MonkeyPatch, how: str, seed: int) -> None:
    monkeypatch.setenv("KEEPSTEP_BACKGROUND_MB", "never" if how == "blocking" else "0")
    run, threads = torch_run(shm), set(threading.enumerate())
    model = nn.Sequential(trained := nn.Linear(WIDTH, WIDTH), edited := nn.Linear(WIDTH, WIDTH))
    if how == "sharded":
        fully_shard(trained)
    optimizer = torch.optim.AdamW(trained.parameters())
    run.restore(model=model, optimizer=optimizer)
    snapshots = run._snapshots
    mutations = mutations_of_layer(edited) | mutations_of_optimizer(optimizer, trained.weight)
    mutations |= mutations_of_shards(trained, optimizer) if how == "sharded" else {}
    names = random.Random(seed).sample(list(mutations), len(mutations)) if seed else [*list(mutations)[1:], "parameter"]
    try:
        for name in names:
            for mutate in (lambda: None, mutations[name]):
                for param in trained.parameters():
                    param.grad = torch.ones_like(param)
                optimizer.step()
                with torch.no_grad():
                    edited.bias.add_(1)
                    mutate()
                run.step()
                assert (snapshots.background.async_copy is None) == (how == "blocking"), name
                snapshots.wait_for_copy()
                assert_saved(shm, run.steps, model, optimizer, name)
    finally:
        snapshots.background.close()
    assert set(threading.enumerate()) <= threads


@pytest.mark.parametrize(
    ("key", "mutate"),
    [
        ("p", lambda layer: setattr(layer, "p", 0.1)),
        ("p", lambda layer: delattr(layer, "p")),
        ("new", lambda layer: setattr(layer, "new", 1)),
        ("hidden", lambda layer: layer.register_buffer("hidden", torch.ones(1), persistent=False)),
    ],
)
def test_the_first_change_of_a_constant_layer_is_saved(key: str, mutate: Callable[[Any], None]) -> None:
    layer = nn.Dropout()
    attributes = AttributeTracker({"layer": layer}, {"layer": layer}, print)
    assert attributes.state_dict() == {}
    mutate(layer)
    assert list(attributes.state_dict()["layer"]) == [key]
