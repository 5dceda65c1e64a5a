"""A snapshot reuses the plan of the one before, and still has every change of the state."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard

from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.frameworks.pytorch.state.sharded import tensor_to_node
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.slots import list_snapshots
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.tree import StateError
from tests.keepstep.restored import read_snapshot
from tests.keepstep.snapshot.random_trees import trees_identical


class Training:
    """A model with its optimizer, whose snapshots are compared with their own state dicts."""

    def __init__(self, shm: Path) -> None:
        position = RankPosition(0, 1, 0, 1, 0)
        self.shm, self.writer, self.framework = shm, SnapshotWriter(shm, position, 0), TorchAdapter(position, launched=False)
        self.model = torch.nn.Sequential(torch.nn.Linear(4, 300), torch.nn.BatchNorm1d(300), torch.nn.Linear(300, 80))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.extra: Any = {"ema": [0.5, float("inf")], "note": None}
        self.step = 0

    def train(self) -> None:
        self.optimizer.zero_grad()
        self.model(torch.randn(8, 4)).square().mean().backward()
        self.optimizer.step()

    def check_snapshot(self) -> None:
        self.step += 1
        parts = {"model": self.model, "optimizer": self.optimizer, "extra": self.extra}
        shared, own = self.framework.capture(parts)
        self.writer.write(self.step, shared, own.tree(), pin=False)
        assert all(header.valid for header in list_snapshots(self.shm, [0], verify=True))
        found = read_snapshot(self.shm, 0, [0], self.step)
        model = found.shared["model"] | found.own["parts"]["model"]
        plain = {key: value.detach() for key, value in self.model.state_dict().items()}
        assert trees_identical({key: model[key] for key in plain}, dict(plain))
        assert len(model) == len(plain)
        assert trees_identical(found.shared["optimizer"], self.optimizer.state_dict())
        assert trees_identical(found.own["parts"]["extra"], self.extra)


@pytest.mark.slow
def test_every_change_of_a_state_is_in_the_next_snapshot(shm: Path) -> None:
    training = Training(shm)
    model, optimizer = training.model, training.optimizer

    def more_parameters() -> None:
        model.append(torch.nn.Linear(80, 2))
        optimizer.add_param_group({"params": model[3].parameters(), "lr": 0.3})

    def other_state_tensor() -> None:
        optimizer.state[model[0].weight]["exp_avg"] = torch.full((300, 4), 9.0)

    def data_of_another_shape() -> None:
        model[1].running_mean.data = torch.arange(7.0)

    def same_shape_elsewhere() -> None:
        model[0].weight.data = torch.randn(4, 300).t()

    def scalar_becomes_tensor() -> None:
        training.extra["note"] = torch.ones(3)

    def other_type() -> None:
        model[1].running_var = model[1].running_var.half()

    def types_again() -> None:
        model[1].running_mean, model[1].running_var = torch.zeros(300), torch.ones(300)

    changes: list[Callable[[], Any]] = [
        training.train,  # the optimizer's state comes into being
        training.train,
        lambda: optimizer.param_groups[0].update(lr=0.05),
        lambda: optimizer.param_groups[0].update(betas=(0.8, 0.9)),
        lambda: optimizer.param_groups[0].update(lr=torch.tensor(0.2)),
        lambda: model[1].running_mean.add_(1),
        lambda: setattr(model[1], "running_mean", torch.full((300,), 5.0)),
        same_shape_elsewhere,
        other_state_tensor,
        other_type,
        data_of_another_shape,
        types_again,
        more_parameters,
        training.train,
        lambda: optimizer.state.pop(model[2].bias),
        lambda: training.extra["ema"].append(float("nan")),
        lambda: training.extra.update(ema=[]),
        scalar_becomes_tensor,
        lambda: training.extra.update(note={"a": 1}),
        lambda: model.register_buffer("late", torch.ones(5)),
        lambda: delattr(model, "late"),
        lambda: model[2].register_parameter("bias", None),
    ]
    training.check_snapshot()
    for change in changes:
        change()
        training.check_snapshot()
        training.check_snapshot()  # this one reuses the plan


def test_a_value_that_cannot_be_saved_is_refused_in_a_later_snapshot_too(shm: Path) -> None:
    training = Training(shm)
    training.check_snapshot()
    training.extra["note"] = {1, 2}
    with pytest.raises(StateError, match=r"own/parts/extra/note: a builtins.set"):
        training.check_snapshot()


def with_nodes(tree: Any) -> Any:
    return {key: with_nodes(value) for key, value in tree.items()} if isinstance(tree, dict) else tensor_to_node(tree)


@pytest.mark.slow
def test_every_change_of_a_sharded_state_is_in_the_next_snapshot(shm: Path) -> None:
    position = RankPosition(0, 1, 0, 1, 0)
    writer, framework = SnapshotWriter(shm, position, 0), TorchAdapter(position, launched=False)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    fully_shard(model)
    optimizer, mesh = torch.optim.AdamW(model.parameters()), model[0].weight.device_mesh
    entry = optimizer.state[model[0].weight]

    def train() -> None:
        model(torch.ones(1, 4)).sum().backward()
        optimizer.step()

    def spread(placement: Any) -> Any:
        return DTensor.from_local(torch.rand(4, 4), mesh, [placement])

    changes: list[Callable[[], Any]] = [
        train,
        lambda: optimizer.param_groups[0].update(lr=0.05),
        lambda: entry.update(exp_avg=spread(Shard(0))),
        lambda: entry.update(exp_avg=spread(Shard(1))),
        lambda: entry.update(exp_avg=torch.rand(4, 4)),
        lambda: entry.update(exp_avg=spread(Replicate())),
        lambda: entry.update(renamed=entry.pop("exp_avg_sq")),
        lambda: entry.update(step=3),
        lambda: entry.update(step=torch.tensor(4.0)),
        lambda: optimizer.register_state_dict_post_hook(lambda _, state: state["state"].pop(1) and None),
        lambda: setattr(model[1], "weight", torch.nn.Parameter(spread(Shard(0)))),
        lambda: model.register_buffer("late", spread(Replicate())),
        lambda: model.register_state_dict_post_hook(lambda _, state, *__: state.update(extra=torch.ones(2))),
    ]
    steps = itertools.count(1)

    def check_snapshot() -> None:
        step = next(steps)
        shared, own = framework.capture({"model": model, "optimizer": optimizer})
        writer.write(step, shared, own.tree(), pin=False)
        found = read_snapshot(shm, 0, [0], step)
        saved = found.shared["model"] | found.own["parts"]["model"]
        assert trees_identical(sorted(saved.items()), sorted(with_nodes(model.state_dict()).items()))
        assert trees_identical(found.shared["optimizer"], with_nodes(optimizer.state_dict()))

    for change in changes:
        change()
        for _ in range(3):  # the later ones reuse the plan
            check_snapshot()
    framework.close()
