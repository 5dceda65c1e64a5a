"""Reads metrics from an accelerator without waiting for it, so that the host can queue the next
steps meanwhile.
"""

from __future__ import annotations

from typing import Any, cast

import torch
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.distributed.tensor import DTensor


class PendingScalar:
    """A one-element tensor on its way to the host.

    Like any operation, the copy runs on the current stream.
    """

    def __init__(self, tensor: torch.Tensor) -> None:
        self._source = tensor  # otherwise another stream could reuse its memory before the copy
        self._host = tensor.to("cpu", non_blocking=True)  # into page-locked memory
        self._event = torch.accelerator.current_stream(tensor.device).record_event()

    def has_arrived(self) -> bool:
        return bool(self._event.query())

    def wait(self) -> None:
        self._event.synchronize()

    def __float__(self) -> float:
        return float(self._host.item())


class TorchQueue:
    """The ``DeviceQueue`` of a rank with an accelerator."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def drain(self) -> None:
        torch.accelerator.synchronize(self._device)

    def read_later(self, value: Any) -> PendingScalar | None:
        """Start to copy a one-element tensor to the host. Return None for any other value."""
        if (
            not isinstance(value, torch.Tensor)
            or value.device.type != self._device.type
            or value.numel() != 1
        ):
            return None
        if isinstance(value, DTensor):
            # Read the local value, like ``item``. A collective would hang if only some ranks pass
            # the metric.
            value = cast(DTensor, value.detach()).to_local()
        if isinstance(value, AsyncCollectiveTensor):
            value = value.wait()  # only the stream waits
        # Leave tensor subclasses to the caller, because their code may compute with the copy before
        # it has arrived.
        is_plain = (
            type(value) in (torch.Tensor, torch.nn.Parameter)
            and value.layout is torch.strided
            and not value.is_complex()
        )
        if not is_plain or value.numel() != 1:  # a local shard may be empty
            return None
        return PendingScalar(value.detach().resolve_neg())
