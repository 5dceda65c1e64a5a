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
    """Saves and restores ``requires_grad`` of the parameters whose flag has changed in training."""

    def __init__(
        self, parts: Mapping[str, Any], earlier: RequiresGradTracker | None = None
    ) -> None:
        """Remember each parameter's flag as (name, parameter, flag), by the name of its part.

        If ``run.step`` has replaced parts, ``earlier`` is the previous tracker, and its flags stay.
        """
        earlier_flags: dict[int, bool] = {}
        if earlier:
            for flags in earlier._initial_flags.values():
                earlier_flags.update((id(param), flag) for _, param, flag in flags)
        self._initial_flags: dict[str, list[tuple[str, torch.nn.Parameter, bool]]] = {
            name: [
                (key, param, earlier_flags.get(id(param), param.requires_grad))
                for key, param in unwrap_module(part).named_parameters()
            ]
            for name, part in parts.items()
            if isinstance(part, torch.nn.Module)
        }

    def parameters(self) -> list[torch.nn.Parameter]:
        """Return all parameters that the modules had at first, frozen or not."""
        return [param for initial in self._initial_flags.values() for _, param, _ in initial]

    def state(self) -> dict[str, dict[str, bool]]:
        """Return the flags that differ from the initial ones, by part and parameter."""
        changed = {
            name: {
                key: param.requires_grad
                for key, param, initial_flag in initial
                if param.requires_grad is not initial_flag
            }
            for name, initial in self._initial_flags.items()
        }
        return {name: flags for name, flags in changed.items() if flags}

    def apply(self, saved: Mapping[str, Mapping[str, bool]]) -> None:
        for name, changed in saved.items():
            for key, param, _ in self._initial_flags.get(name, ()):
                if key in changed:
                    param.requires_grad_(changed[key])


def module_structure(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the shape of each entry of a ``state_dict``. That of a lazy weight is None."""
    return {
        key: None if is_lazy(value) else tuple(getattr(value, "shape", ()))
        for key, value in state.items()
    }


def optimizer_structure(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    return {
        f"parameter group {i}": len(group["params"])
        for i, group in enumerate(optimizer.param_groups)
    }
