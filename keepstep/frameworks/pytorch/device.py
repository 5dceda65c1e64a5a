"""The rank's device, for any accelerator that PyTorch knows.

A rank of a GPU job stops before PyTorch falls back to the CPU, even if it never imports KeepStep.
"""

from __future__ import annotations

import os
from typing import Any

import torch

from keepstep.frameworks.gpu_presence import read_gpu_assignment, require_gpus
from keepstep.patches.pytorch import MISSING_GPUS
from keepstep.system.accelerators.vendors import NO_GPUS, accelerator_type

CPU = torch.device("cpu")


def choose_device(local_rank: int) -> torch.device:
    """Make the rank's accelerator the current one and return it.

    Return the CPU if there is none. Raises GpusMissing.
    """
    accelerator = accelerator_type()
    gpu_count = count_visible_gpus()
    # In a job without GPUs, all variables like CUDA_VISIBLE_DEVICES select none. Check them
    # ourselves, because an accelerator of another vendor ignores them.
    asked_for_none = NO_GPUS.items() <= os.environ.items()
    # Apple's GPUs have no backend for collectives.
    if accelerator is None or not gpu_count or asked_for_none or accelerator == "mps":
        return CPU
    # ``count_visible_gpus`` has raised if GPUs were missing. So if there are fewer GPUs than ranks,
    # the job wants its ranks to share them.
    device = torch.device(accelerator, local_rank % gpu_count)
    torch.accelerator.set_device_index(device)
    return device


def get_torch_random_state(device: torch.device) -> dict[str, Any]:
    """Return the states of torch's generators: "torch", and an accelerator's, such as "cuda"."""
    state = {"torch": torch.get_rng_state()}
    if device.type != "cpu":
        state[device.type] = torch.get_device_module(device).get_rng_state(device)
    return state


def set_torch_random_state(device: torch.device, state: dict[str, Any]) -> None:
    """Restore the generators, but not that of another type of accelerator."""
    torch.set_rng_state(state["torch"])
    if device.type in state:
        torch.get_device_module(device).set_rng_state(state[device.type], device)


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
            if accelerator_type() in (None, "cuda"):
                require_gpus("PyTorch", int(count_or_false), _explain_missing_gpus)
            undo.close()  # check only once
        return count_or_false

    undo = MISSING_GPUS.replace(owner, **{name: checked})
