"""Picks a LoRA adapter out of a saved PEFT model, with the names that PEFT's files have. PURE.

Source: huggingface.co/docs/peft/developer_guides/checkpoint
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Any

from keepstep.state.tree import StateError

BASE = "base_model.model."  # each name in a PeftModel begins with it


@dataclass(frozen=True)
class LoraAdapter:
    """What goes into the files of an exported adapter."""

    config: dict[str, Any]
    weights: dict[str, Any]
    left_out: list[str]  # the names outside the PeftModel


def adapter_weight_name(name: str, adapter: str) -> str | None:
    """Return the name that a weight has in the adapter's file, or None if it is not the adapter's.

    In a model, the weight's name includes the adapter's name. The file leaves that part out.
    """
    escaped = re.escape(adapter)
    for pattern, replacement in (
        # x.lora_magnitude_vector.ADAPTER.weight -> x.lora_magnitude_vector
        (rf"(\.lora_magnitude_vector)\.{escaped}\.weight$", r"\1"),
        # x.lora_A.ADAPTER.weight -> x.lora_A.weight
        (rf"(\.lora_\w+|\.trainable_tokens_delta)\.{escaped}(?=\.|$)", r"\1"),
        # x.modules_to_save.ADAPTER.weight -> x.weight
        (rf"\.modules_to_save\.{escaped}(?=\.)", ""),
    ):
        renamed = re.sub(pattern, replacement, name)
        if renamed != name:
            return renamed
    return None


def extract_lora_adapter(state: dict[str, Any], note: str | None) -> LoraAdapter:
    """Return the adapter, with the base model's weights that training changes.

    ``state`` is the model's state dict. ``note`` is the JSON that ``describe_lora_adapters`` saved
    with it: the adapter's name, its config, and under "others" the further weights that differ from
    the base model. Raises StateError.
    """
    if note is None:
        raise StateError(
            "format: peft needs a part that was saved with one active LoRA adapter. "
            "Use another part or format"
        )
    description = json.loads(note)
    # Batch norm updates its statistics even in a frozen model.
    changing_suffixes: tuple[str, ...] = (".running_mean", ".running_var")
    # With this option of LoRA, biases of the base model are trained too.
    if description["config"]["bias"] != "none":
        changing_suffixes += (".bias",)
    weights = {}
    left_out = []
    for key, value in state.items():
        # Each name in a PeftModel begins with BASE, so this weight lies outside the PeftModel.
        if BASE not in key:
            left_out.append(key)
            continue
        name = key[key.index(BASE) :]  # without the modules around the PeftModel
        renamed = adapter_weight_name(name, description["adapter"])
        if renamed:
            weights[renamed] = value
            continue
        changes_in_training = name in description["others"] or name.endswith(changing_suffixes)
        # PEFT keeps the untrained original beside each of its ``modules_to_save``.
        if changes_in_training and ".original_module." not in name:
            weights[name] = value
    return LoraAdapter(description["config"] | {"inference_mode": True}, weights, left_out)
