"""The hooks that protect a copy in the background do not disturb the script that runs into them."""

import signal
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from keepstep.run.api import Run
from tests.keepstep.frameworks.torch_runs import torch_run

BATCH = torch.ones(2, 8)


class LinearThatReadsData(torch.nn.Linear):
    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        result = batch @ self.weight.t() * self.weight.data.abs().mean()
        return torch.cat([result, result]).sin()


def selectively_checkpointed(model: LinearThatReadsData) -> Any:
    contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.cat.default])
    return checkpoint(model, BATCH, use_reentrant=False, context_fn=contexts)


def estimated_first(model: LinearThatReadsData) -> Any:
    with FakeTensorMode(allow_non_fake_inputs=True):
        model(BATCH)
    return model(BATCH)


NEEDS_TRACING = pytest.mark.skipif(not hasattr(torch.jit, "trace"), reason="this torch has no TorchScript")


def traced(model: LinearThatReadsData) -> Any:
    return torch.jit.trace(model, BATCH)(BATCH)


@pytest.fixture
def run(shm: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    monkeypatch.setenv("KEEPSTEP_BACKGROUND_MB", "0")
    yield (made := torch_run(shm))
    made._snapshots.background.close()


@pytest.mark.filterwarnings("ignore:.*torch.jit.trace")
@pytest.mark.parametrize("forward", [selectively_checkpointed, estimated_first, pytest.param(traced, marks=NEEDS_TRACING)])
def test_a_forward_pass_that_uses_data_sees_nothing_of_the_copy(run: Run, forward: Callable[[LinearThatReadsData], Any]) -> None:
    model = LinearThatReadsData(8, 8)
    optimizer = torch.optim.SGD(model.parameters())
    run.restore(model=model, optimizer=optimizer)
    for _ in range(3):
        forward(model).sum().backward()
        optimizer.step()
        run.step()
    run._snapshots.wait_for_copy()
    assert (run._snapshots.newest_step, run._snapshots.background.problem) == (3, None)


def test_without_an_accelerator_even_a_large_state_is_copied_at_once(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keepstep.protocol.rank_config.BACKGROUND_MB", 0)
    run, model = torch_run(shm), LinearThatReadsData(8, 8)
    run.restore(model=model, optimizer=torch.optim.SGD(model.parameters()))
    run.step()
    assert (run._snapshots.background.async_copy, run._snapshots.newest_step) == (None, 1)


class FixedDispatchTensor(torch.Tensor):
    """Knows only the functions that torch had when the class was made."""

    KNOWN = frozenset({torch.Tensor.data.__get__, torch.Tensor.numpy})  # type: ignore[attr-defined]

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        return function in cls.KNOWN


class PlainSubclass(torch.Tensor):
    pass


@pytest.mark.slow
def test_subclasses_and_the_compiler_see_the_original_attributes(run: Run) -> None:
    model = LinearThatReadsData(8, 8)
    run.restore(model=model, optimizer=torch.optim.SGD(model.parameters()))
    run.step()
    tabled: Any = BATCH.as_subclass(FixedDispatchTensor)
    assert (tabled.data, tabled.numpy()) == (True, True)
    added = torch.compile(lambda one, other: one.data + (other * 1).data + torch.from_numpy(one.numpy()), backend="eager", fullgraph=True)
    assert added(BATCH, BATCH.as_subclass(PlainSubclass)).sum() == 3 * BATCH.sum()


def test_a_tensor_that_moves_is_read_at_its_new_place_and_its_old_memory_is_freed(run: Run) -> None:
    model = LinearThatReadsData(8, 8)
    optimizer = torch.optim.AdamW(model.parameters())
    run.restore(model=model, optimizer=optimizer)
    snapshots, entry = run._snapshots, optimizer.state[model.weight]
    for step in range(1, 8):
        model(BATCH).sum().backward()
        optimizer.step()
        entry.setdefault("wide", torch.rand(8, 16))
        if step == 4:
            old = weakref.ref(entry["exp_avg"].untyped_storage())
            entry["exp_avg"] = entry["exp_avg"] + 1
            assert old() is None
        if step == 6:  # the same address with other strides
            entry["wide"] = entry["wide"].as_strided((8, 16), (1, 8))
        run.step()
        assert snapshots.background.async_copy
        snapshots.wait_for_copy()
        assert (snapshots.newest_step, snapshots.background.problem) == (step, None)


@pytest.mark.timeout(30)
def test_a_signal_handler_may_read_weights_while_the_update_waits_for_the_copy(run: Run) -> None:
    model, read = LinearThatReadsData(8, 8), []
    optimizer = torch.optim.SGD(model.parameters())
    run.restore(model=model, optimizer=optimizer)
    run.step()
    before = signal.signal(signal.SIGUSR2, lambda *_: read.append(model.weight.detach().numpy()))
    sys.setprofile(lambda frame, *_: frame.f_code.co_name == "_await_release" and not read and signal.raise_signal(signal.SIGUSR2))
    try:
        optimizer.step()
    finally:
        sys.setprofile(None)
        signal.signal(signal.SIGUSR2, before)
    run._snapshots.wait_for_copy()
    assert (len(read), run._snapshots.newest_step) == (1, 1)
