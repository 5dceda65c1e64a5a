"""Snapshots leave out a base model that bitsandbytes has quantized, and a restore notices if the script loads another one."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import LlamaConfig, LlamaForCausalLM

import keepstep
from keepstep.protocol.notes import read_notes
from tests.keepstep.frameworks.exact_resume import final_weights, step_lines
from tests.keepstep.local_runs import store_checkpoint
from tests.keepstep.warm import WarmLauncher

PROGRAM = Path(__file__).parent / "programs/train_quantized.py"
STEPS = 6
KILL = "kill:0:4"
RESTORE = {"step": 3, "source": "memory", "staged": None}
CHANGED_WEIGHT = "model.layers.0.mlp.up_proj.weight"


def save_base(folder: Path, factor: float = 1.0) -> None:
    """Write the same model each time, except that CHANGED_WEIGHT is multiplied by ``factor``."""
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(vocab_size=32, hidden_size=64, intermediate_size=128, num_hidden_layers=1, num_attention_heads=2))
    model.get_parameter(CHANGED_WEIGHT).data.mul_(factor)
    model.save_pretrained(folder / "base")


@pytest.fixture(scope="module")
def launcher(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    """It is offline, because bitsandbytes would try to download a kernel."""
    with closing(WarmLauncher(tmp_path_factory.mktemp("quantized"), str(PROGRAM), HF_HUB_OFFLINE="1")) as made:
        yield made


@pytest.fixture
def variables(tmp_path: Path) -> dict[str, str]:
    save_base(tmp_path)
    return {"CWD": str(tmp_path)}


@pytest.mark.parametrize(
    ("options", "ranks"),
    [("loop nf4", 2), ("loop int8", 1), ("trainer nf4", 1), ("trainer fp4 evaluates", 1), ("trainer int8", 2)],
)
def test_lora_on_a_quantized_model_resumes_exactly(
    launcher: WarmLauncher, shm: Path, variables: dict[str, str], options: str, ranks: int
) -> None:
    command = f"{PROGRAM} {options}"
    straight = launcher.run(None, ranks, command, [0] * ranks, **variables)
    launcher.run(shm, ranks, f"{command} {KILL}", [-9] * ranks, **variables)
    resumed = launcher.run(shm, ranks, command, [0] * ranks, RESTORE, **variables)

    assert list(step_lines(resumed[0])) == ["step=4", "step=5", "step=6"]
    assert list(map(final_weights, resumed)) == list(map(final_weights, straight))
    assert not read_notes(shm, ())


@pytest.mark.parametrize("factor", [-1.0, 2.0], ids=["other bits", "other scales"])
@pytest.mark.parametrize("options", ["loop int8", "trainer nf4"])
def test_another_base_model_stops_the_restore(
    launcher: WarmLauncher, shm: Path, tmp_path: Path, variables: dict[str, str], options: str, factor: float
) -> None:
    launcher.run(shm, 1, f"{PROGRAM} {options} {KILL}", [-9], **variables)
    save_base(tmp_path, factor)
    (output,) = launcher.run(shm, 1, f"{PROGRAM} {options}", [1], RESTORE, **variables)

    assert not step_lines(output)
    assert f"{CHANGED_WEIGHT} of model differs" in launcher.text(0)


@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_a_checkpoint_has_the_adapter_but_no_quantized_weight(
    launcher: WarmLauncher, shm: Path, tmp_path: Path, variables: dict[str, str], quantization: str
) -> None:
    launcher.run(shm, 1, f"{PROGRAM} loop {quantization}", [0], **variables)
    checkpoint = keepstep.load(store_checkpoint(shm, tmp_path / "storage", STEPS, 1).removeprefix("file://"))
    folders = checkpoint.export(tmp_path / "adapter", format="peft"), tmp_path / "own"

    torch.testing.assert_close(*(load_file(folder / "adapter_model.safetensors") for folder in folders), rtol=0, atol=0)
    assert not [key for key in checkpoint.read() if "_proj." in key and "lora" not in key]


def test_an_export_of_the_whole_model_names_what_it_lacks(
    launcher: WarmLauncher, shm: Path, tmp_path: Path, variables: dict[str, str]
) -> None:
    launcher.run(shm, 1, f"{PROGRAM} loop nf4", [0], **variables)
    checkpoint = keepstep.load(store_checkpoint(shm, tmp_path / "storage", STEPS, 1).removeprefix("file://"))

    with pytest.warns(match="PEFT model"), pytest.warns(match="7 quantized weights of model were not saved"):
        checkpoint.export(tmp_path / "model.safetensors")
