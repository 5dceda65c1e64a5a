"""Keeps the order of DDP's gradient buckets across restarts, so that results stay exact with three
or more ranks.

After the first backward pass, DDP rebuilds its buckets in the order in which gradients became
ready. The position of an element in a bucket decides in which order the ranks' values are summed,
and with three or more ranks that changes the last bits. So we record the order in the first pass,
and after a restore replay it with a pass of zeros. Two ranks do not need this, because a + b equals
b + a.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from keepstep.frameworks.pytorch.wrappers import find_ddp_modules


class BucketOrder:
    """The order for one DDP module, as indices of its trainable parameters.

    ``indices`` is None until the first pass.
    """

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self.ddp = ddp
        self.indices: torch.Tensor | None = None
        self._recorded: dict[int, None] = {}  # an ordered set of the indices seen so far
        self._handles = [
            param.register_post_accumulate_grad_hook(self._make_recording_hook(i))
            for i, param in enumerate(_trainable_parameters(ddp))
        ]

    def _make_recording_hook(self, index: int) -> Callable[[torch.Tensor], None]:
        def record(param: torch.Tensor) -> None:
            if self.ddp.require_forward_param_sync:  # like DDP, ignore passes under no_sync
                self._recorded[index] = None

        return record

    def step_finished(self) -> None:
        if self.indices is None and self._recorded:
            self.set_order(torch.tensor(list(self._recorded), dtype=torch.int32))

    def set_order(self, order: torch.Tensor) -> None:
        """Set the order and stop recording."""
        self.indices = order
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def replay(self, order: torch.Tensor) -> None:
        """Run a backward pass of zeros on all ranks, so that DDP builds the same buckets as before
        the restart.
        """
        ddp = self.ddp
        params = _trainable_parameters(self.ddp)
        self.set_order(order)
        with torch.enable_grad():
            total = torch.zeros((), device=params[0].device)
            for index in reversed(order.tolist()):  # gradients of the last term are ready first
                total = total + params[index].sum().to(total)
            # We skip DDP's forward pass, so make the two calls with which it arms its reducer.
            ddp.reducer.prepare_for_forward()
            ddp.reducer.prepare_for_backward([])
            total.backward(torch.zeros_like(total))
        # Drop the zeros that this pass has left as gradients.
        for param in params:
            param.grad = None


def track_bucket_orders(
    parts: dict[str, Any], earlier: dict[str, BucketOrder]
) -> dict[str, BucketOrder]:
    """Return a BucketOrder, by name, for each DDP module among ``parts`` that needs one.

    ``parts`` are the objects that the script has passed to ``run.restore``. ``earlier`` is the
    previous result. A module that is still the same object keeps its entry, with what it recorded.
    """
    orders = {}
    for name, ddp in find_ddp_modules(parts).items():
        if _needs_order(ddp):
            orders[name] = (
                earlier[name] if name in earlier and earlier[name].ddp is ddp else BucketOrder(ddp)
            )
    return orders


def _needs_order(ddp: DistributedDataParallel) -> bool:
    # DDP never rebuilds buckets with find_unused_parameters, and a static graph has a fixed order.
    return ddp.process_group.size() > 2 and not ddp.find_unused_parameters and not ddp.static_graph


def _trainable_parameters(ddp: DistributedDataParallel) -> list[torch.Tensor]:
    return [param for param in ddp.module.parameters() if param.requires_grad]
