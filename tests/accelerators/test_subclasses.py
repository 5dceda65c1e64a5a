"""Tensor subclasses are saved as the tensors inside them. test_device_resume.py trains with them."""

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import keepstep
from keepstep.frameworks.pytorch.state.sharded import fit_layout, tensor_to_node
from keepstep.snapshot.checkpoints.local_reader import CheckpointWarning
from keepstep.state.shards import SUBCLASS
from keepstep.state.tree import StateError
from tests.accelerators.devices import PROGRAMS
from tests.accelerators.subclasses import Quantized, Recipe, Rounding, Wrapped
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import staged, store_checkpoint
from tests.keepstep.warm import WarmLauncher


def module_with_subclasses(values: torch.Tensor, codes: int) -> torch.nn.Module:
    made = torch.nn.Module()
    made.weight = torch.nn.Parameter(Wrapped(values))
    made.register_buffer("packed", Quantized(torch.full((2,), codes, dtype=torch.int8), values[:1].clone()))
    return made


def test_a_module_gets_every_bit_back_and_an_export_has_the_plain_tensors(shm: Path, tmp_path: Path) -> None:
    run, fresh = torch_run(shm), module_with_subclasses(torch.ones(2), 0)
    run.restore(model=module_with_subclasses(torch.tensor([0.5, 2.0]), 7))
    run.step()
    with pytest.warns(CheckpointWarning, match=r"2 values of model were tensor subclasses, such as weight \(Wrapped\)"):
        exported = load_file(keepstep.load(store_checkpoint(shm, tmp_path, 1, 1)).export(tmp_path))
    assert {name: one.tolist() for name, one in exported.items()} == {"weight": [0.5, 2], "packed.codes": [7, 7], "packed.scale": [0.5]}
    torch_run(shm, 1).restore(model=fresh)
    assert (fresh.weight.inner.tolist(), fresh.packed.codes.tolist(), fresh.packed.scale.tolist()) == ([0.5, 2], [7, 7], [0.5])


def test_a_subclass_is_rebuilt_with_its_plain_settings() -> None:
    recipe = (8, torch.float8_e5m2, torch.Size([2]))
    found = fit_layout("w", tensor_to_node(Wrapped(Quantized.of(torch.zeros(2)), recipe)), torch.ones(2))
    assert (repr(found.recipe), type(found.inner)) == (repr(recipe), Quantized)


def test_other_settings_come_from_the_tensor_of_the_script() -> None:
    recipe = Recipe(Rounding.NEAREST, torch.float8_e5m2)
    node = tensor_to_node(Wrapped(Wrapped(torch.ones(2)), recipe))
    found = fit_layout("w", node, Wrapped(Wrapped(torch.zeros(2)), recipe))
    assert (found.recipe is recipe, found.inner.inner.tolist()) == (True, [1, 1])


@pytest.mark.parametrize("live", [torch.ones(2), Wrapped(torch.ones(2), math.cbrt)], ids=["plain", "other settings"])
def test_settings_that_the_script_lacks_are_refused(live: torch.Tensor) -> None:
    with pytest.raises(StateError, match="function erf"):
        fit_layout("w", tensor_to_node(Wrapped(torch.ones(2), math.erf)), live)


@pytest.mark.parametrize(("name", "problem"), [(["os", "system"], "not a tensor class"), (["absent", "Weight"], "needs absent. Import")])
def test_a_restore_calls_only_imported_tensor_classes(name: list[str], problem: str) -> None:
    with pytest.raises(StateError, match=problem):
        fit_layout("w", tensor_to_node(Wrapped(torch.ones(2))) | {SUBCLASS: name}, torch.ones(2))


def test_saved_settings_cannot_name_a_function() -> None:
    node = tensor_to_node(Wrapped(torch.ones(2), 1))
    node["settings"]["container"]["pairs"][1] = {"nodes": [{"named": ["math", "cbrt"]}]}
    assert fit_layout("w", node, Wrapped(torch.ones(2), math.erf)).recipe is math.erf


class Mislabeled(Wrapped):
    def __tensor_flatten__(self):
        return ["inner", "recipe"], None


class Opaque(torch.Tensor):
    """It has no ``__tensor_flatten__``."""


@pytest.mark.parametrize(
    ("tensor", "problem"),
    [
        (torch.ones(2).as_subclass(Opaque), "state/w: a .*Opaque cannot be saved.*__tensor_flatten__"),
        (Mislabeled(torch.ones(2)), "Mislabeled cannot be saved, because its __tensor_flatten__ names attributes that are not tensors"),
    ],
    ids=["no flatten", "no tensor"],
)
def test_a_subclass_that_cannot_be_saved_is_refused(shm: Path, tensor: Any, problem: str) -> None:
    run = torch_run(shm)
    run.restore(state={"w": tensor})
    with pytest.raises(StateError, match=problem):
        run.step()


@pytest.mark.exhaustive
def test_wrapped_shards_fit_another_number_of_ranks_and_quantized_ones_are_refused(
    simulated: WarmLauncher, shm: Path, tmp_path: Path
) -> None:
    program = f"{PROGRAMS}/sharded_subclasses.py"
    saved = simulated.run(shm, 2, program, [0, 0])[0]["after="]
    checkpoint = keepstep.load(url := store_checkpoint(shm, tmp_path, 1, 2))
    with pytest.warns(CheckpointWarning):
        assert str(checkpoint.read()["weight"].tolist()) == saved
    folder, restore = staged(shm, url, 1, 1)
    assert simulated.run(folder, 1, program, [0], restore)[0]["before="] == saved

    (other := shm / "low-bit").mkdir()
    simulated.run(other, 2, f"{program} low_bit", [0, 0])
    url = store_checkpoint(other, tmp_path / "low-bit", 1, 2)
    with pytest.raises(StateError, match=r"momentum.scale, which have the placement S\(0\) x quantized blocks"):
        keepstep.load(url).read("optimizer")
    folder, restore = staged(other, url, 1, 1)
    simulated.run(folder, 1, f"{program} low_bit", [1], restore)
    assert "quantized blocks works only with the number of ranks that saved it" in simulated.text(0)
