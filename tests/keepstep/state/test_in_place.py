"""A restore fills the arrays that the script has built, unless training has replaced them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from keepstep.data import Batches
from keepstep.dataloading.seek_checks import global_generator_states
from keepstep.state.tree import StateError
from tests.keepstep.frameworks.torch_runs import torch_run

# name: (setup, which must define ``state``; a step; the result)
CASES = {
    "one tensor under two names": ("z = zeros(2); state = {'a': z, 'b': z}", "z += 1", "z, state"),
    "one tensor under two names, and one is replaced": (
        "z = zeros(2); state = {'a': [z], 'b': [z]}",
        "z += 1; state['b'][0] = z * 2",
        "z, state",
    ),
    "one tensor under two names, and both are replaced": (
        "state = [[zeros(2)]]; state += [state[0][:]]",
        "state[0][0] = state[0][0] + 1; state[1][0] = zeros(2)",
        "state",
    ),
    "a view of a constant": ("c = zeros(2); state = [c.detach()]", "state[0] = state[0] + c + 1", "c, state"),
    "a model's buffer, and both are replaced": (
        "net = torch.nn.Module(); net.register_buffer('mean', zeros(2)); state, parts = dict(net.state_dict()), {'net': net}",
        "net.mean = net.mean + 1; state['mean'] = (state['mean'] + net.mean) / 2",
        "net.mean, state",
    ),
    "an object's tensor, and both are replaced": (
        "class Sum:\n def state_dict(self): return [self.x]\n def load_state_dict(self, saved): self.x.copy_(saved[0])\n"
        "total = Sum(); total.x = zeros(2); state, parts = [total.x], {'total': total}",
        "total.x = total.x + 1; state[0] = state[0] + total.x",
        "total.x, state",
    ),
    "NumPy's memory": ("c = np.zeros(2); state = [torch.from_numpy(c)]", "state[0] = state[0] + 1", "c, state"),
    "a NumPy constant": ("c = np.zeros(2); state = [c]", "state[0] = state[0] + 1", "c, state"),
    "replaced": ("state = [zeros(2)]", "state[0] = state[0] + 1", "state"),
    "a tuple": ("z = zeros(2); state = (z, 1)", "z += 1", "z"),
    "expanded": ("z = zeros(1); state = [z.expand(3)]", "z += 1", "z"),
    "expanded and replaced": ("state = [zeros(1).expand(3)]", "state[0] = state[0] + torch.arange(3)", "state"),
    "requires grad": ("w = zeros(2, requires_grad=True); state = [w]", "w.data += 1", "w"),
    "requires grad and is replaced": (
        "state = [zeros(2, requires_grad=True)]",
        "state[0].sum().backward(); state[0] = (state[0] - state[0].grad).detach().requires_grad_()",
        "state",
    ),
    "inference": ("with torch.inference_mode(): z = zeros(2); state = [z]", "with torch.inference_mode(): z += 1", "z"),
    "channels last": (
        "w = torch.arange(16.).view(2, 2, 2, 2).to(memory_format=torch.channels_last).requires_grad_()\n"
        "state, parts = [w], {'adam': torch.optim.Adam([w], 0.1, fused=True)}",
        "w.square().sum().backward(); parts['adam'].step(); w.grad = None",
        "w.tolist()",
    ),
}


def outcome(shm: Path, case: str, last: int, restored: int | None = None) -> str:
    setup, step, result = CASES[case]
    scope: dict[str, Any] = {"np": np, "torch": torch, "zeros": torch.zeros, "run": (run := torch_run(shm, restored)), "parts": {}}
    exec(setup, scope)
    run.restore(state=scope["state"], **scope["parts"])
    while run.steps < last:
        exec(step, scope)
        run.step()
    return repr(eval(result, scope))


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", CASES)
@pytest.mark.usefixtures("named_stage")
def test_two_restarts_change_nothing(shm: Path, case: str) -> None:
    undisturbed = outcome(shm, case, 5)
    outcome(shm, case, 2)
    outcome(shm, case, 3, restored=2)
    assert outcome(shm, case, 5, restored=3) == undisturbed


def test_a_tree_that_contains_itself_is_refused(shm: Path) -> None:
    run, tree = torch_run(shm), []
    tree += [tree, tree]
    run.restore(tree=tree)
    with pytest.raises(StateError, match="contains itself"):
        run.step()


def test_only_an_array_that_stays_in_its_place_is_filled(shm: Path) -> None:
    run, state = torch_run(shm), {"kept": torch.zeros(1), "replaced": torch.zeros(1)}
    run.restore(state=state)
    state["kept"] += 1
    state["replaced"] = state["replaced"] + 2
    run.step()
    kept, replaced = torch.zeros(1), torch.zeros(1)
    state = torch_run(shm, 1).restore(state={"kept": kept, "replaced": replaced}).state
    assert state["kept"] is kept
    assert (kept.item(), replaced.item(), state["replaced"].item()) == (1, 0, 2)


def test_a_pytorch_without_torch_accelerator_works_on_cpus(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(torch, "accelerator")
    for restored in (None, 1):
        monkeypatch.setenv("KEEPSTEP_STAGE", "test")
        run, state = torch_run(shm, restored), [torch.zeros(2)]
        run.restore(state=state, data=Batches(torch.ones(4), batch_size=2))
        state[0] += 1
        run.step()
    assert state[0].tolist() == [2, 2]
    assert global_generator_states().keys() == {"python", "numpy", "torch"}
