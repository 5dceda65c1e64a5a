"""The all-reduce with which a probe times the network in PyTorch."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from keepstep.frameworks.base import PreparedAllReduce

if TYPE_CHECKING:
    import numpy as np


def prepare_all_reduce(device: torch.device, values: np.ndarray[Any, Any]) -> PreparedAllReduce:
    """Put a float32 vector on this rank's devices, ready to be summed over all ranks."""
    tensor = torch.from_numpy(values).to(device)

    def run() -> torch.Tensor:
        torch.distributed.all_reduce(tensor)
        if device.type != "cpu":
            torch.accelerator.synchronize(device)
        return tensor

    return PreparedAllReduce(run, lambda result: result.cpu().numpy())
