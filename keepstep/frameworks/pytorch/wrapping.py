"""Finds modules inside torch.compile and DistributedDataParallel."""

from __future__ import annotations

from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel


def uncompiled(module: Any) -> Any:
    """Return the module inside torch.compile."""
    return getattr(module, "_orig_mod", module)


def unwrap(module: torch.nn.Module) -> torch.nn.Module:
    """Return the module inside DDP and torch.compile, so that parameter names do not depend on them."""
    inner = uncompiled(module)
    found: torch.nn.Module = uncompiled(inner.module) if isinstance(inner, DistributedDataParallel) else inner
    return found


def ddp_modules(parts: dict[str, Any]) -> dict[str, DistributedDataParallel]:
    """Return the DDP modules among the parts, also inside torch.compile."""
    found = {name: uncompiled(part) for name, part in parts.items()}
    return {name: part for name, part in found.items() if isinstance(part, DistributedDataParallel)}
