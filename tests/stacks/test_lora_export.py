"""PEFT and Transformers read an exported adapter, and compute what the trained model did."""

from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

import keepstep
from tests.keepstep.local_runs import store_checkpoint
from tests.keepstep.warm import WarmLauncher

PROGRAM = Path(__file__).parent / "programs/train_lora.py"


@pytest.mark.parametrize("case", ["plain", "dora", "head", "embedding", "tokens", "bias", "unfrozen", "resized", "nested"])
def test_from_pretrained_reads_the_adapter(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, case: str) -> None:
    warm_trainers.run(shm, 1, f"{PROGRAM} {case}", [0], CWD=str(tmp_path))
    checkpoint = keepstep.load(store_checkpoint(shm, tmp_path / "storage", 3, 1).removeprefix("file://"))
    folder, (ids, logits) = checkpoint.export(tmp_path / "adapter", format="peft"), torch.load(tmp_path / "result.pt")

    base = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    base.resize_token_embeddings(logits.shape[-1])
    assert not torch.allclose(base(ids).logits, logits, atol=0.01)
    torch.testing.assert_close(PeftModel.from_pretrained(base, folder)(ids).logits, logits)
    if case in ("plain", "dora", "head"):
        torch.testing.assert_close(*(load_file(each / "adapter_model.safetensors") for each in (folder, tmp_path / "own")), rtol=0, atol=0)
    if case in ("plain", "head"):  # Transformers misreads DoRA, also from the equal file that PEFT writes
        torch.testing.assert_close(AutoModelForCausalLM.from_pretrained(folder)(ids).logits, logits)
