"""Notices if a script changes a torch model after its last step.

For example, it may load other weights or replace the model's head.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from keepstep.snapshot.transfer.host_copy import host_bytes

if TYPE_CHECKING:
    import torch

SAMPLED_PER_END = 3  # parameters at each end of a model; this runs at every step
COPIED_VALUES = 16


class WeightsWatch:
    """A ``StepListener`` that notices changes to a torch model after a step.

    It reads the counters that torch keeps of a tensor's changes.
    """

    def __init__(self, parts: Mapping[str, Any]) -> None:
        module_class = sys.modules["torch"].nn.Module if "torch" in sys.modules else ()
        self._modules = [part for part in parts.values() if isinstance(part, module_class)]
        self._sampled_parameters = self._sample_parameters()
        self.step_finished()

    def step_finished(self) -> None:
        self._versions = [tensor._version for tensor in self._sampled_parameters]

    def changed_since_step(self) -> bool:
        now = [(id(tensor), tensor._version) for tensor in self._sample_parameters()]
        after_step = list(zip(map(id, self._sampled_parameters), self._versions, strict=True))
        return now != after_step

    def copy_values(self) -> list[Any]:
        """Return a list with a copy of the first values of one trainable weight, or an empty list.

        The copy shows changes that torch's counters miss, such as writes through ``.data``. Taking
        it does not wait for the device. The list is empty if no weight can be read directly: that
        takes a plain, contiguous parameter whose memory has not been freed.
        """
        for tensor in reversed(self._sampled_parameters):
            is_plain = type(tensor) is sys.modules["torch"].nn.Parameter
            if is_plain and tensor.requires_grad and tensor.is_contiguous():
                is_freed = not tensor.untyped_storage().nbytes()
                return [] if is_freed else [_copy_first_values(tensor)]
        return []

    def _sample_parameters(self) -> list[torch.Tensor]:
        """Return the first and last few parameters of each model, if they have a version counter.

        The counters are read at every step, so we watch only a few.
        """
        ends = []
        for module in self._modules:
            parameters = list(module.parameters())
            ends += parameters[:SAMPLED_PER_END] + parameters[-SAMPLED_PER_END:]
        return [
            tensor
            for tensor in ends
            if not sys.modules["torch"].nn.parameter.is_lazy(tensor) and not tensor.is_inference()
        ]


def _copy_first_values(tensor: torch.Tensor) -> Any:
    """Return a tensor's first values: as bytes from host memory, or as a clone on its device."""
    data = host_bytes(tensor)
    if data:
        return data[: COPIED_VALUES * tensor.itemsize]
    return tensor.detach().view(-1)[:COPIED_VALUES].clone()
