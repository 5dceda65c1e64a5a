"""State of torch's optimizers and schedules can be saved as it is."""

from contextlib import closing
from typing import Any

import pytest
import torch

from keepstep.frameworks.pytorch.adapter import TorchAdapter, restore_torch_part
from keepstep.protocol.rank_config import read_environment
from keepstep.state.tree import flatten_tree

SCHEDULERS = [
    lambda o: torch.optim.lr_scheduler.MultiStepLR(o, [2, 4]),
    lambda o: torch.optim.lr_scheduler.OneCycleLR(o, 0.1, total_steps=10),
    lambda o: torch.optim.lr_scheduler.ReduceLROnPlateau(o),
    lambda o: torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(o, 5),
    lambda o: torch.optim.lr_scheduler.CyclicLR(o, 0.01, 0.1),
    lambda o: torch.optim.lr_scheduler.LambdaLR(o, lambda step: 0.9**step),
    lambda o: torch.optim.lr_scheduler.SequentialLR(
        o, [torch.optim.lr_scheduler.LinearLR(o), torch.optim.lr_scheduler.ExponentialLR(o, 0.9)], [3]
    ),
    lambda o: torch.optim.lr_scheduler.ChainedScheduler(
        [torch.optim.lr_scheduler.LinearLR(o), torch.optim.lr_scheduler.ExponentialLR(o, 0.9)]
    ),
]


@pytest.mark.parametrize("make", SCHEDULERS)
def test_state_of_every_common_schedule_can_be_saved(make: Any) -> None:
    model = torch.nn.Linear(2, 2)
    flatten_tree(make(torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)).state_dict())


@pytest.mark.parametrize(
    "kind", ["Adam", "AdamW", "SGD", "RMSprop", "Adagrad", "Adamax", "NAdam", "RAdam", "Rprop", "ASGD", "Adadelta", "LBFGS"]
)
def test_state_of_every_common_optimizer_can_be_saved(kind: str) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = getattr(torch.optim, kind)(model.parameters(), lr=0.1)

    def closure() -> Any:
        optimizer.zero_grad()
        loss = model(torch.ones(3, 2)).square().mean()
        loss.backward()
        return loss

    optimizer.step(closure)
    flatten_tree(optimizer.state_dict())


def test_optimizer_state_wider_than_its_parameter_keeps_its_bits() -> None:
    def made() -> torch.optim.Optimizer:
        return torch.optim.SGD([torch.nn.Parameter(torch.ones(3, dtype=torch.bfloat16))], lr=0.1, momentum=0.9)

    optimizer, other = made(), made()
    wide = torch.tensor([0.1, 0.2, 0.3])
    optimizer.state[optimizer.param_groups[0]["params"][0]]["momentum_buffer"] = wide
    restore_torch_part(other, optimizer.state_dict())
    found = other.state[other.param_groups[0]["params"][0]]["momentum_buffer"]
    assert found.dtype == torch.float32
    assert torch.equal(found, wide)


@pytest.mark.slow
def test_restored_metrics_stay_on_their_device() -> None:
    from torchmetrics import CatMetric, SumMetric

    saved, live = (torch.nn.ModuleList([SumMetric(), CatMetric()]) for _ in range(2))
    for metric in saved:
        metric.persistent(True)
        metric.update(1.0)
    with closing(TorchAdapter.join(read_environment())) as adapter:
        adapter.apply({"model": live.to("meta")}, *adapter.capture({"model": saved}))  # "meta" stands for a GPU
    assert (live[0].sum_value.device.type, live[1].value[0].device.type) == ("meta", "meta")
