"""The rank's device, for any accelerator that PyTorch knows."""

from __future__ import annotations

import os
from typing import Any

import torch

from keepstep.frameworks.pytorch.gpus import count_visible_gpus
from keepstep.system.accelerators.torch_build import accelerator_type
from keepstep.system.accelerators.vendors import NO_GPUS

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
