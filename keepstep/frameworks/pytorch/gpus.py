"""Stops a rank of a GPU job before PyTorch falls back to the CPU, also in scripts that never import
KeepStep.
"""

from __future__ import annotations

from typing import Any

import torch

from keepstep.frameworks.gpu_presence import read_gpu_assignment, require_gpus
from keepstep.patches.pytorch import MISSING_GPUS
from keepstep.system.accelerators.torch_build import accelerator_type


def count_visible_gpus() -> int:
    """Return the number of accelerators. Raises GpusMissing if the rank was given more."""
    gpu_count = 0
    if accelerator_type() and torch.accelerator.is_available():
        gpu_count = torch.accelerator.device_count()
    require_gpus("PyTorch", gpu_count, _explain_missing_gpus)
    return gpu_count


def _explain_missing_gpus() -> str:
    """Return PyTorch's own reason why it sees no GPU, or an empty text."""
    if not torch.backends.cuda.is_built():
        return "" if accelerator_type() else f"PyTorch {torch.__version__} is built for CPUs only"
    try:
        torch.cuda.init()
    except RuntimeError as error:
        return str(error)
    return ""


def check_at_first_use() -> None:
    """Check the GPUs when the script first asks for them.

    An earlier check would start CUDA before the script can set its variables. We wrap a private
    function that ``torch.cuda.is_available`` calls. That public function must stay as it is,
    because torch.compile knows it by its identity.
    """
    MISSING_GPUS.check(torch=torch)
    has_cuda = hasattr(torch._C, "_cuda_getDeviceCount")
    # A build without CUDA lacks that function, and stops at ``_is_compiled``, which returns False.
    owner, name = (torch._C, "_cuda_getDeviceCount") if has_cuda else (torch.cuda, "_is_compiled")
    original = getattr(owner, name)

    def checked() -> Any:
        count_or_false = original()
        # Only a rank has GPUs assigned to it. In the launcher, the process that forks the ranks,
        # the hook checks nothing and stays in place, so that the ranks inherit it.
        if read_gpu_assignment() is not None:
            # For another accelerator, the answer about CUDA says nothing.
            if has_cuda or accelerator_type() is None:
                require_gpus("PyTorch", int(count_or_false), _explain_missing_gpus)
            undo.close()  # check only once
        return count_or_false

    undo = MISSING_GPUS.replace(owner, **{name: checked})
