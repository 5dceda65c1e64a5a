"""Finds modules inside torch.compile, DistributedDataParallel and DeepSpeed's engine."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch.nn.parallel import DistributedDataParallel

from keepstep.state.arrays import isinstance_by_name

if TYPE_CHECKING:
    from torch.amp.grad_scaler import GradScaler


ACCELERATE_OPTIMIZER = "accelerate.optimizer.AcceleratedOptimizer"


def is_deepspeed_engine(part: Any) -> bool:
    return isinstance_by_name(part, "deepspeed.DeepSpeedEngine")


def find_grad_scaler(optimizer: Any) -> GradScaler | None:
    """Return the gradient scaler that accelerate keeps in an optimizer, or None."""
    scaler: GradScaler | None = (
        optimizer.scaler if isinstance_by_name(optimizer, ACCELERATE_OPTIMIZER) else None
    )
    return scaler


def unwrap_compiled(module: Any) -> Any:
    """Return the module inside a wrapper of torch.compile. Return anything else unchanged."""
    # A DeepSpeed engine forwards attributes to its module, so it would seem compiled itself.
    return module if is_deepspeed_engine(module) else getattr(module, "_orig_mod", module)


def unwrap_module(module: torch.nn.Module) -> torch.nn.Module:
    """Return the module inside DDP, an engine and torch.compile, so that parameter names do not
    depend on them.
    """
    inner = unwrap_compiled(module)
    unwrapped: torch.nn.Module = (
        unwrap_compiled(inner.module)
        if isinstance(inner, DistributedDataParallel) or is_deepspeed_engine(inner)
        else inner
    )
    return unwrapped


def list_modules(parts: dict[str, Any]) -> list[torch.nn.Module]:
    """Return the modules among the parts, and all modules inside them."""
    models = [part for part in parts.values() if isinstance(part, torch.nn.Module)]
    return [module for model in models for module in model.modules()]


def find_ddp_modules(parts: dict[str, Any]) -> dict[str, DistributedDataParallel]:
    """Return the DDP modules among the parts, also inside torch.compile."""
    uncompiled = {name: unwrap_compiled(part) for name, part in parts.items()}
    return {
        name: part for name, part in uncompiled.items() if isinstance(part, DistributedDataParallel)
    }
