"""Tracks what a script changes about its parts during training: frozen layers, added parameter
groups, new objects.

``requires_grad`` is restored only if training changed it; what the script sets before
``run.restore`` takes precedence. A restart runs the script from the top, so it can restore only
parts that exist there. Comparing the form of the parts tells when they no longer match.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from keepstep.frameworks.pytorch.wrappers import unwrap_module

PartStructure = dict[str, dict[str, Any]]  # part -> item -> its size, or None if not known yet


class RequiresGradTracker:
    """Parameters whose ``requires_grad`` changed since ``run.restore``."""

    def __init__(
        self, parts: Mapping[str, Any], earlier: RequiresGradTracker | None = None
    ) -> None:
        """``earlier`` has the original values from before other parts were passed to
        ``run.step``.
        """
        known = {
            id(param): before
            for initial in (earlier._initial if earlier else {}).values()
            for _, param, before in initial
        }
        self._initial: dict[str, list[tuple[str, torch.nn.Parameter, bool]]] = {
            name: [
                (key, param, known.get(id(param), param.requires_grad))
                for key, param in unwrap_module(part).named_parameters()
            ]
            for name, part in parts.items()
            if isinstance(part, torch.nn.Module)
        }

    def parameters(self) -> list[torch.nn.Parameter]:
        """Return all that the modules had at first, frozen or not."""
        return [param for initial in self._initial.values() for _, param, _ in initial]

    def state(self) -> dict[str, dict[str, bool]]:
        changed = {
            name: {
                key: param.requires_grad
                for key, param, before in initial
                if param.requires_grad is not before
            }
            for name, initial in self._initial.items()
        }
        return {name: found for name, found in changed.items() if found}

    def apply(self, saved: Mapping[str, Mapping[str, bool]]) -> None:
        for name, changed in saved.items():
            for key, param, _ in self._initial.get(name, ()):
                if key in changed:
                    param.requires_grad_(changed[key])


def module_structure(state: Mapping[str, Any]) -> dict[str, Any]:
    return {
        key: None if is_lazy(value) else tuple(getattr(value, "shape", ()))
        for key, value in state.items()
    }


def optimizer_structure(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    return {
        f"parameter group {i}": len(group["params"])
        for i, group in enumerate(optimizer.param_groups)
    }
