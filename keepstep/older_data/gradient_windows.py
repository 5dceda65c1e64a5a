"""Open accumulation windows of PyTorch, which releases up to 0.3 saved with their gradients."""

from __future__ import annotations

from typing import Any

from keepstep.frameworks.pytorch.state.gradients import restore_unsynced
from keepstep.frameworks.pytorch.state.sharded import fit_layout, list_parameters, match_strides
from keepstep.state.in_place import write_in_place
from keepstep.state.tree import StateError


def restore_window(parts: dict[str, Any], saved: dict[str, Any]) -> None:
    """Continue with a saved window.

    Raises StateError if a parameter is missing or has another shape.
    """
    restore_unsynced(parts, saved["unsynced"])
    for name, gradients in saved["gradients"].items():
        params = list_parameters(parts[name])
        for index, gradient in gradients.items():
            fitted = (
                fit_layout(f"gradient {index}", gradient, params[index])
                if index < len(params)
                else None
            )
            if fitted is None or fitted.shape != params[index].shape:
                raise StateError(
                    f"the saved gradients do not fit into {name}: "
                    f"parameter {index} is missing or has another shape"
                )
            param = params[index]
            # Keep an existing gradient tensor, because a CUDA graph or DDP's bucket may refer to
            # it.
            if not write_in_place(param.grad, fitted):
                param.grad = match_strides(param, fitted).to(param.device)
