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
    config: dict[str, Any]
    weights: dict[str, Any]
    left_out: list[str]  # the names outside the PeftModel


def adapter_weight_name(name: str, adapter: str) -> str | None:
    """Return the name that a weight has in the adapter's file, or None if it does not belong to the
    adapter.
    """
    own = re.escape(adapter)
    for pattern, replacement in (
        (rf"(\.lora_magnitude_vector)\.{own}\.weight$", r"\1"),
        (rf"(\.lora_\w+|\.trainable_tokens_delta)\.{own}(?=\.|$)", r"\1"),
        (rf"\.modules_to_save\.{own}(?=\.)", ""),
    ):
        renamed = re.sub(pattern, replacement, name)
        if renamed != name:
            return renamed
    return None


def extract_lora_adapter(state: dict[str, Any], note: str | None) -> LoraAdapter:
    """Return the adapter, with the base model's weights that training changes.

    ``note``: from ``describe_lora_adapters``. Raises StateError.
    """
    if note is None:
        raise StateError(
            "format: peft needs a part that was saved with one active LoRA adapter. "
            "Use another part or format"
        )
    found = json.loads(note)
    weights = {}
    endings = (
        ".running_mean",
        ".running_var",
        *(() if found["config"]["bias"] == "none" else (".bias",)),
    )
    for name, value in (
        (key[key.index(BASE) :], value) for key, value in state.items() if BASE in key
    ):
        renamed = adapter_weight_name(name, found["adapter"])
        if renamed:
            weights[renamed] = value
        elif (
            name in found["others"] or name.endswith(endings)
        ) and ".original_module." not in name:
            weights[name] = value
    return LoraAdapter(
        found["config"] | {"inference_mode": True},
        weights,
        [key for key in state if BASE not in key],
    )
