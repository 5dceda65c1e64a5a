"""Stops a rank of a GPU job before PyTorch falls back to the CPU, also in scripts that never import KeepStep."""

from __future__ import annotations

from typing import Any

import torch

from keepstep.accelerators.presence import given_gpus, require_gpus
from keepstep.accelerators.torch_build import accelerator_type


def visible_gpus() -> int:
    """Return the number of accelerators. Raises GpusMissing if the rank was given more."""
    seen = torch.accelerator.device_count() if accelerator_type() and torch.accelerator.is_available() else 0
    require_gpus("PyTorch", seen, _reason)
    return seen


def _reason() -> str:
    if not hasattr(torch, "accelerator"):
        return f"PyTorch {torch.__version__} is too old for KeepStep on GPUs"
    if accelerator_type() is None:
        return f"PyTorch {torch.__version__} is built for CPUs only"
    try:
        getattr(torch._C, "_cuda_init", str)()
    except RuntimeError as error:
        return str(error)
    return ""


def check_at_first_use() -> None:
    """Check the GPUs when the script first asks for them. Any earlier would start CUDA before the script can set its variables.

    ``torch.cuda.is_available`` calls the wrapped functions. It must stay as it is, because torch.compile knows it by its identity."""
    has_cuda = hasattr(torch._C, "_cuda_getDeviceCount")
    owner, name = (torch._C, "_cuda_getDeviceCount") if has_cuda else (torch.cuda, "_is_compiled")
    original = getattr(owner, name)

    def checked() -> Any:
        answer = original()
        if given_gpus() is not None:
            if has_cuda or accelerator_type() is None:
                require_gpus("PyTorch", int(answer), _reason)
            setattr(owner, name, original)
        return answer

    setattr(owner, name, checked)
