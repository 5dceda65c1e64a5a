"""What snapshots note about a model, so that it can be exported without the script."""

from __future__ import annotations

import contextlib
import json
import re
import sys
from typing import Any

import torch

from keepstep.frameworks.pytorch.wrappers import unwrap_module
from keepstep.snapshot.checkpoints.consolidation import adapter_weight_name
from keepstep.state.arrays import isinstance_by_name

_WRAPPERS = re.compile(r"\b(?:_fsdp_wrapped_module|_checkpoint_wrapped_module|_orig_mod)\.")


def describe_lora_adapters(parts: dict[str, Any]) -> dict[str, str]:
    """Return a description for each part that has exactly one active LoRA adapter.

    It is one JSON text, which is cheap to save at each step.
    """
    if "peft" not in sys.modules:
        return {}
    descriptions = {}
    for name, part in parts.items():
        if not isinstance(part, torch.nn.Module):
            continue
        models: list[Any] = [
            module for module in part.modules() if isinstance_by_name(module, "peft.PeftModel")
        ]
        adapters = [(model, adapter) for model in models for adapter in model.active_adapters]
        if len(adapters) == 1 and (description := _describe_adapter(*adapters[0])):
            descriptions[name] = json.dumps(
                description,
                default=lambda value: sorted(value) if isinstance(value, set) else str(value),
            )
    return descriptions


def _describe_adapter(model: Any, adapter: str) -> dict[str, Any] | None:
    """Return a PEFT model's adapter with its config, or None if it is not LoRA.

    "others" names the weights outside the adapter that differ from the base model too.
    """
    config = model.peft_config.get(adapter)
    if getattr(config, "peft_type", None) != "LORA":
        return None
    resized_ids = {
        id(param)
        for layer in _resized_embeddings(model.get_base_model())
        for param in layer.parameters()
    }
    named_params = model.named_parameters(remove_duplicate=False)
    # A weight differs from the base model if it trains, or if its embedding was resized. Remove the
    # names of wrappers such as FSDP from its path.
    changed_names = [
        _WRAPPERS.sub("", name)
        for name, param in named_params
        if param.requires_grad or id(param) in resized_ids
    ]
    return {
        "adapter": adapter,
        "config": config.to_dict(),
        "others": [name for name in changed_names if not adapter_weight_name(name, adapter)],
    }


def _resized_embeddings(model: Any) -> list[torch.nn.Module]:
    """Return the embeddings if the script has added tokens. The base model lacks their rows."""
    try:
        original = (
            type(model.config).from_pretrained(model.name_or_path, local_files_only=True)
            if model.name_or_path
            else model.config
        )
        if original.get_text_config().vocab_size == model.config.get_text_config().vocab_size:
            return []
        return [
            layer
            for layer in (model.get_input_embeddings(), model.get_output_embeddings())
            if layer is not None
        ]
    except Exception:  # it is not a pretrained language model; its code may raise anything
        return []


def describe_pretrained_models(parts: dict[str, Any]) -> dict[str, str]:
    """Return a description for each part that is, or holds, exactly one model from transformers.

    It is JSON with the ``prefix`` of that model's names in the part, and its ``configs`` by file.
    """
    descriptions = {}
    for name, part in parts.items():
        models = _find_pretrained(unwrap_module(part)) if isinstance(part, torch.nn.Module) else []
        if len(models) == 1:
            prefix, model = models[0]
            with contextlib.suppress(Exception):  # a custom configuration may raise anything
                description = {"prefix": _WRAPPERS.sub("", prefix), "configs": _read_configs(model)}
                descriptions[name] = json.dumps(description)
    return descriptions


def _find_pretrained(module: torch.nn.Module, prefix: str = "") -> list[tuple[str, Any]]:
    """Return the outermost models from transformers, each with the prefix of its names."""
    if isinstance_by_name(module, "transformers.modeling_utils.PreTrainedModel"):
        return [(prefix, module)]
    children = module.named_children()
    return [
        found for name, child in children for found in _find_pretrained(child, f"{prefix}{name}.")
    ]


def _read_configs(model: Any) -> dict[str, Any]:
    config = json.loads(model.config.to_json_string())
    config["architectures"] = [type(model).__name__.removeprefix("FSDP")]
    config["dtype"] = str(model.dtype).removeprefix("torch.")
    if not model.can_generate():
        return {"config.json": config}
    generation = json.loads(model.generation_config.to_json_string())
    return {"config.json": config, "generation_config.json": generation}
