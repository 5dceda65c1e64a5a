"""Notices if a script changes a torch model after its last step.

For example, it may load other weights or replace the model's head.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from keepstep.snapshot.transfer.host_copy import host_bytes

if TYPE_CHECKING:
    import torch

SAMPLED_PER_END = 3  # parameters at each end of a model; this runs at every step
COPIED_VALUES = 16


class WeightsWatch:
    """A ``StepListener`` that notices changes to a torch model after a step.

    It reads the counters that torch keeps of a tensor's changes, and a few values. Those show
    writes through ``.data``, with which scripts like to copy averaged weights into a model.
    """

    def __init__(self, parts: Mapping[str, Any]) -> None:
        module_class = sys.modules["torch"].nn.Module if "torch" in sys.modules else ()
        self._modules = [part for part in parts.values() if isinstance(part, module_class)]
        self._sampled_parameters = self._sample_parameters()
        self.step_finished()

    def step_finished(self) -> None:
        self._versions = [tensor._version for tensor in self._sampled_parameters]
        self._values = self._copy_values()

    def changed_since_step(self) -> bool:
        now = [(id(tensor), tensor._version) for tensor in self._sample_parameters()]
        after_step = list(zip(map(id, self._sampled_parameters), self._versions, strict=True))
        values = self._copy_values()
        if now != after_step or values is None or self._values is None:
            return now != after_step
        return _to_bytes(values) != _to_bytes(self._values)

    def _copy_values(self) -> Any:
        """Return a copy of the first values of one trainable weight, without a wait for its device.

        None if no weight can be read directly: that takes a plain, contiguous parameter whose
        memory has not been freed.
        """
        for tensor in reversed(self._sampled_parameters):
            is_plain = type(tensor) is sys.modules["torch"].nn.Parameter
            if is_plain and tensor.requires_grad and tensor.is_contiguous():
                is_freed = not tensor.untyped_storage().nbytes()
                with suppress(RuntimeError):  # the script's next kernel reports a broken device
                    return None if is_freed else _copy_first_values(tensor)
        return None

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


def _to_bytes(values: Any) -> bytes:
    if isinstance(values, bytes):
        return values
    return bytes(values.cpu().view(sys.modules["torch"].uint8).tolist())
