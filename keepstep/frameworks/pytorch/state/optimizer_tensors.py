"""Finds the tensors that only an update should change, and those among them whose memory the script
can reach in another way.

torch counts the tensors that use a storage. One that we cannot account for is an alias, such as
``w = p.data`` or an array of NumPy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer

from keepstep.frameworks.pytorch.state.sharded import is_zero_optimizer
from keepstep.frameworks.pytorch.state.tensor_subclasses import PLAIN
from keepstep.frameworks.pytorch.state.unsharded import fsdp_groups
from keepstep.snapshot.async_copy.mutation_guard import OptimizerTensors
from keepstep.state.arrays import inner_tensors


class OptimizerTensorFinder:
    """Finds the tensors that only an optimizer's update should change.

    It holds no tensor, because a script may replace any of them to free its memory.
    """

    def __init__(self) -> None:
        # Addresses, and the users of their storages.
        self._seen: tuple[list[int], list[int]] = ([], [])
        self._aliased: frozenset[int] = frozenset()

    def find(
        self,
        parameters: Iterable[torch.Tensor],
        parts: dict[str, Any],
        of_engines: Sequence[torch.Tensor] = (),
    ) -> OptimizerTensors | None:
        """Return the parameters and the optimizers' tensors. See ``FrameworkAdapter.steady``.

        Only DeepSpeed has aliases of the tensors ``of_engines``, and ``update_hooks`` announces its
        writes.
        """
        optimizers = [
            part.optim if is_zero_optimizer(part) else part
            for part in parts.values()
            if isinstance(part, Optimizer)
        ]
        if not (optimizers or of_engines):
            return None
        entries = [
            entry
            for optimizer in optimizers
            for entry in getattr(optimizer, "state", {}).values()
            if isinstance(entry, dict)
        ]
        owners = [*parameters, *of_engines, *chain.from_iterable(map(dict.values, entries))]
        tensors = [owner._local_tensor if type(owner) is DTensor else owner for owner in owners]
        if not PLAIN.issuperset(map(type, tensors)) or {one.layout for one in tensors} != {
            torch.strided
        }:
            pairs = [
                (owner, one)
                for owner in owners
                for one in _plain_inside(owner)
                if one.layout is torch.strided
            ]
            owners = [owner for owner, _ in pairs]
            tensors = [one for _, one in pairs]
        addresses = [tensor.data_ptr() for tensor in tensors]
        # Old builds for CPUs. Then any tensor may have an alias.
        if not hasattr(torch._C, "_storage_Use_Count"):
            return (
                OptimizerTensors(owners, tensors, addresses, frozenset(addresses))
                if tensors
                else None
            )
        seen = (
            addresses,
            [torch._C._storage_Use_Count(tensor.untyped_storage()._cdata) for tensor in tensors],
        )
        if seen != self._seen:
            self._seen, self._aliased = (
                seen,
                _find_aliased(tensors, parts) - {tensor.data_ptr() for tensor in of_engines},
            )
        return OptimizerTensors(owners, tensors, addresses, self._aliased) if tensors else None


def _plain_inside(value: Any) -> list[Any]:
    if type(value) in PLAIN:
        return [value]
    is_wrapper = isinstance(value, torch.Tensor) and not is_lazy(value)
    return (
        [plain for inner in inner_tensors(value).values() for plain in _plain_inside(inner)]
        if is_wrapper
        else []
    )


def _find_aliased(tensors: list[Any], parts: dict[str, Any]) -> frozenset[int]:
    """Return the addresses of the tensors that have an alias.

    Memory that torch cannot resize may belong to NumPy, a file or a process.
    """
    known = [*tensors, *_padded_shards(parts)]
    # A view shares its version counter with its base.
    known += [tensor._base for tensor in known if type(tensor._base) in PLAIN]
    ours = Counter({tensor._cdata: tensor.untyped_storage()._cdata for tensor in known}.values())

    def has_alias(storage: Any) -> bool:
        users = torch._C._storage_Use_Count(storage._cdata) - 1  # without ``storage`` itself
        return bool(
            users > ours[storage._cdata]
            or (storage.device.type == "cpu" and not storage.resizable())
        )

    return frozenset(tensor.data_ptr() for tensor in tensors if has_alias(tensor.untyped_storage()))


def _padded_shards(parts: dict[str, Any]) -> Iterator[Any]:
    """Yield the plain tensors that fully_shard holds.

    Among them are the aliases from which it gathers parameters.
    """
    modules = (
        module
        for part in parts.values()
        if isinstance(part, torch.nn.Module)
        for module in part.modules()
    )
    for group in fsdp_groups(modules):
        for param in getattr(group, "fsdp_params", ()):
            yield from (value for value in vars(param).values() if type(value) is torch.Tensor)
