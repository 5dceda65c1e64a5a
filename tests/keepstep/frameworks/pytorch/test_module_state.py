"""What a snapshot takes from a module, and which of that belongs to one rank."""

from collections.abc import Callable
from typing import Any

import pytest
import torch

from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.frameworks.pytorch.state.modules import module_state
from keepstep.protocol.rank_config import RankPosition


class OverridesStateDict(torch.nn.Linear):
    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        return {key.upper(): value for key, value in super().state_dict(*args, **kwargs).items()}


class OverridesSaveToStateDict(torch.nn.Linear):
    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        destination[prefix + "all"] = torch.cat([self.weight.detach().flatten(), self.bias.detach()])


class WithExtraState(torch.nn.Linear):
    def get_extra_state(self) -> Any:
        return torch.tensor([3])


def nested(inner: torch.nn.Module) -> torch.nn.Module:
    model = torch.nn.Sequential(
        torch.nn.Linear(2, 3), torch.nn.Sequential(inner, torch.nn.BatchNorm1d(2)), torch.nn.Linear(3, 2, bias=False)
    )
    model.register_buffer("kept", torch.ones(2))
    model.register_buffer("passing", torch.ones(2), persistent=False)
    model.register_buffer("none", None)
    model.gone = None
    model.add_module("gap", None)
    return model


def hooked(after: bool) -> torch.nn.Module:
    inner = torch.nn.Linear(2, 2)
    if after:
        inner.register_state_dict_post_hook(lambda module, state, prefix, _: state.update({prefix + "more": torch.ones(1)}))
    else:
        inner.register_state_dict_pre_hook(lambda module, prefix, keep: module.weight.data.fill_(7.0))
    return inner


def with_patched_state_dict() -> torch.nn.Module:
    inner = torch.nn.Linear(2, 2)

    def mine(destination: Any = None, prefix: str = "", keep_vars: bool = False) -> Any:
        destination = {} if destination is None else destination
        destination[prefix + "mine"] = torch.zeros(1)
        return destination

    inner.state_dict = mine  # type: ignore[method-assign, assignment]
    return inner


def with_patched_save_to_state_dict() -> torch.nn.Module:
    inner = torch.nn.Linear(2, 2)
    inner._save_to_state_dict = lambda destination, prefix, keep_vars: destination.update({prefix + "w": inner.weight})  # type: ignore[method-assign]
    return inner


def tied() -> torch.nn.Module:
    inner = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    inner[1].weight = inner[0].weight
    return inner


@pytest.mark.parametrize(
    "make",
    [
        lambda: torch.nn.Linear(2, 2),
        lambda: OverridesStateDict(2, 2),
        lambda: OverridesSaveToStateDict(2, 2),
        lambda: WithExtraState(2, 2),
        lambda: hooked(True),
        lambda: hooked(False),
        with_patched_state_dict,
        with_patched_save_to_state_dict,
        tied,
        lambda: torch.nn.utils.parametrizations.weight_norm(torch.nn.Linear(2, 2)),
        lambda: torch.nn.LSTM(2, 2),
        pytest.param(
            lambda: torch.jit.script(torch.nn.Linear(2, 2)),
            marks=pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript"),
        ),
    ],
)
def test_module_state_is_its_state_dict(make: Callable[[], torch.nn.Module]) -> None:
    for module in (make(), nested(make())):
        expected = module.state_dict()
        found = module_state(module)
        assert list(found) == list(expected)
        assert all(torch.equal(found[key], expected[key]) for key in expected)


def test_parameters_that_ddp_ignores_and_their_optimizer_are_saved_per_rank() -> None:
    framework = TorchAdapter(RankPosition(0, 1, 0, 1, 0), launched=False)
    framework._is_only_rank = False
    net = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2))
    torch.nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["0.weight"])
    model = torch.nn.parallel.DistributedDataParallel(net)
    parts = {
        "model": model,
        "all": torch.optim.SGD(net.parameters(), 0.1),
        "equal": torch.optim.SGD(net[2].parameters(), 0.1),
        "ignored": torch.optim.SGD([net[0].weight], 0.1),
    }
    shared, own = framework.capture(parts)
    assert set(shared["model"]) == {"0.bias", "1.weight", "1.bias", "2.weight", "2.bias"}
    assert set(own.parts["model"]) == {"0.weight", "1.running_mean", "1.running_var", "1.num_batches_tracked"}
    assert (shared.keys(), own.parts.keys()) == ({"model", "equal"}, {"model", "all", "ignored"})
    assert not own.lead
    framework.close()
