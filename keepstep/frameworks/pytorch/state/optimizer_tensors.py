"""Finds the tensors that only an update should change, and those among them whose memory the script
can reach in another way.

A snapshot may copy these tensors in the background. It would not notice a write through an "alias",
such as ``w = p.data`` or an array of NumPy. torch counts the tensors that use a storage, and each
one that we cannot account for is an alias.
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
from keepstep.frameworks.pytorch.state.tensor_subclasses import PLAIN_TENSOR_TYPES
from keepstep.frameworks.pytorch.state.unsharded import fsdp_groups
from keepstep.frameworks.pytorch.wrappers import list_modules
from keepstep.snapshot.async_copy.mutation_guard import OptimizerTensors
from keepstep.state.arrays import inner_tensors


class OptimizerTensorFinder:
    """Finds the tensors that only an optimizer's update should change.

    It holds no tensor, because a script may replace any of them to free its memory.
    """

    def __init__(self) -> None:
        # The tensors' addresses and their storages' use counts at the last search for aliases.
        self._last_usage: tuple[list[int], list[int]] = ([], [])
        self._aliased_addresses: frozenset[int] = frozenset()

    def find(
        self,
        parameters: Iterable[torch.Tensor],
        parts: dict[str, Any],
        engine_tensors: Sequence[torch.Tensor] = (),
    ) -> OptimizerTensors | None:
        """Return the parameters and the optimizers' tensors, or None if no optimizer has any.

        The result also says which of them have an alias. ``parts`` are the objects that the script
        has passed to ``run.restore``. The ``engine_tensors`` belong to DeepSpeed, and never count
        as aliased: only DeepSpeed has aliases of them, and our hooks announce its writes.
        """
        # A ZeroRedundancyOptimizer keeps this rank's state in an inner optimizer.
        optimizers = [
            part.optim if is_zero_optimizer(part) else part
            for part in parts.values()
            if isinstance(part, Optimizer)
        ]
        if not (optimizers or engine_tensors):
            return None
        parameter_states = [
            state
            for optimizer in optimizers
            for state in getattr(optimizer, "state", {}).values()
            if isinstance(state, dict)
        ]
        state_values = chain.from_iterable(map(dict.values, parameter_states))
        # ``tensors`` are plain. The owner of each is itself, or the subclass that wraps it.
        owners, tensors = _unwrap_tensors([*parameters, *engine_tensors, *state_values])
        addresses = [tensor.data_ptr() for tensor in tensors]
        if hasattr(torch._C, "_storage_Use_Count"):
            use_counts = [
                torch._C._storage_Use_Count(tensor.untyped_storage()._cdata) for tensor in tensors
            ]
            # Search for aliases again only if a storage has moved, or has gained or lost a user.
            if (addresses, use_counts) != self._last_usage:
                engine_addresses = {tensor.data_ptr() for tensor in engine_tensors}
                self._aliased_addresses = _find_aliased(tensors, parts) - engine_addresses
                self._last_usage = addresses, use_counts
            aliased = self._aliased_addresses
        else:  # old builds for CPUs cannot count, so any tensor may have an alias
            aliased = frozenset(addresses)
        return OptimizerTensors(owners, tensors, addresses, aliased) if tensors else None


def _unwrap_tensors(values: list[Any]) -> tuple[list[Any], list[torch.Tensor]]:
    """Return two parallel lists: the owner of each plain, dense tensor in ``values``, and that.

    A plain tensor is its own owner. A subclass may own several, and other values own none.
    """
    # Try the usual case first, because it is fast.
    tensors = [value._local_tensor if type(value) is DTensor else value for value in values]
    are_all_plain = PLAIN_TENSOR_TYPES.issuperset(map(type, tensors))
    if are_all_plain and {tensor.layout for tensor in tensors} == {torch.strided}:
        return values, tensors
    pairs = [
        (owner, tensor)
        for owner in values
        for tensor in _list_plain_tensors(owner)
        if tensor.layout is torch.strided
    ]
    return [owner for owner, _ in pairs], [tensor for _, tensor in pairs]


def _list_plain_tensors(value: Any) -> list[torch.Tensor]:
    """Return a plain tensor itself, or those that a tensor subclass wraps. Else return nothing."""
    if type(value) in PLAIN_TENSOR_TYPES:
        return [value]
    if not isinstance(value, torch.Tensor) or is_lazy(value):
        return []
    return [
        plain for inner in inner_tensors(value).values() for plain in _list_plain_tensors(inner)
    ]


def _find_aliased(tensors: list[torch.Tensor], parts: dict[str, Any]) -> frozenset[int]:
    """Return the addresses of the tensors whose storage has more users than we can account for.

    Memory that torch cannot resize counts too: it may belong to NumPy, a file or a process.
    """
    # We can account for the tensors themselves, and for fully_shard's own aliases of them.
    known_users: list[Any] = [*tensors, *_padded_shards(parts)]
    # A view's base is harmless, because the two share their version counter.
    known_users += [
        tensor._base for tensor in known_users if type(tensor._base) in PLAIN_TENSOR_TYPES
    ]
    # ``_cdata`` is the address of the C++ object, so each tensor counts once.
    storage_by_user = {tensor._cdata: tensor.untyped_storage()._cdata for tensor in known_users}
    known_user_counts = Counter(storage_by_user.values())

    def has_alias(storage: torch.UntypedStorage) -> bool:
        user_count = torch._C._storage_Use_Count(storage._cdata) - 1  # without ``storage`` itself
        return bool(
            user_count > known_user_counts[storage._cdata]
            or (storage.device.type == "cpu" and not storage.resizable())
        )

    return frozenset(tensor.data_ptr() for tensor in tensors if has_alias(tensor.untyped_storage()))


def _padded_shards(parts: dict[str, Any]) -> Iterator[torch.Tensor]:
    """Yield the plain tensors that fully_shard holds.

    Among them are the aliases from which it gathers parameters.
    """
    for group in fsdp_groups(list_modules(parts)):
        for param in getattr(group, "fsdp_params", ()):
            yield from (value for value in vars(param).values() if type(value) is torch.Tensor)
