"""Notices if a script changes a torch model after its last step.

For example, it may load other weights or replace the model's head.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from keepstep.snapshot.transfer.host_copy import host_bytes

SAMPLED = 3  # parameters at each end of a model; this runs at every step
COPIED_VALUES = 16


class WeightsWatch:
    """A ``StepListener`` that notices changes to a torch model after a step.

    It reads the counters that torch keeps of a tensor's changes.
    """

    def __init__(self, parts: Mapping[str, Any]) -> None:
        kind = sys.modules["torch"].nn.Module if "torch" in sys.modules else ()
        self._modules = [part for part in parts.values() if isinstance(part, kind)]
        self._tensors = self._sample()
        self.step_finished()

    def step_finished(self) -> None:
        self._versions = [tensor._version for tensor in self._tensors]

    def changed_since_step(self) -> bool:
        now = [(id(tensor), tensor._version) for tensor in self._sample()]
        after_step = list(zip(map(id, self._tensors), self._versions, strict=True))
        return now != after_step

    def copy_values(self) -> list[Any]:
        """Return the first values of at most one plain weight that trains.

        It does not wait for the device.
        """
        for tensor in reversed(self._tensors):
            is_plain = type(tensor) is sys.modules["torch"].nn.Parameter
            if is_plain and tensor.requires_grad and tensor.is_contiguous():
                return [_copy_start(tensor)] if tensor.untyped_storage().nbytes() else []
        return []

    def _sample(self) -> list[Any]:
        ends = []
        for module in self._modules:
            parameters = list(module.parameters())
            ends += parameters[:SAMPLED] + parameters[-SAMPLED:]
        return [
            tensor
            for tensor in ends
            if not sys.modules["torch"].nn.parameter.is_lazy(tensor) and not tensor.is_inference()
        ]


def _copy_start(tensor: Any) -> Any:
    data = host_bytes(tensor)
    if data:
        return data[: COPIED_VALUES * tensor.itemsize]
    return tensor.detach().view(-1)[:COPIED_VALUES].clone()
