"""Finds the tensors that only an update should change, and guards them during a background copy.

Our hooks call the copy's ``CopyGate`` before the script changes or frees such a tensor. Other
writes show in a tensor's version counter.

Writes through an "alias", such as ``w = p.data`` or an array of NumPy, do not. So we wait before
the script makes one, and look for those that exist: torch counts the tensors that use a storage,
and each one that we cannot account for is an alias.
"""

from __future__ import annotations

import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, wraps
from itertools import chain
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from keepstep.frameworks.base import CopyGate
from keepstep.frameworks.pytorch.state.fsdp import fsdp_groups, is_flattened
from keepstep.frameworks.pytorch.state.sharded import is_zero_optimizer
from keepstep.frameworks.pytorch.state.tensor_subclasses import PLAIN_TENSOR_TYPES
from keepstep.frameworks.pytorch.wrappers import list_modules
from keepstep.patches.pytorch import BACKGROUND_COPIES, ENGINE_UPDATES
from keepstep.snapshot.writing.mutation_guard import OptimizerTensors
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


def announce_updates(gate: CopyGate) -> contextlib.ExitStack | None:
    """Install hooks that call ``gate`` before tensors change. Close the result to remove them.

    Return None if they do not fit this version of torch. See ``FrameworkAdapter.announce``.
    """
    with contextlib.ExitStack() as hooks:
        BACKGROUND_COPIES.attempt(
            lambda: [hooks.enter_context(hook) for hook in _install_hooks(gate)]
        )
        # A failure has turned the patch off. Then the ``with`` removes the hooks installed so far.
        return hooks.pop_all() if BACKGROUND_COPIES.is_on else None


def _install_hooks(gate: CopyGate) -> Iterator[Any]:
    """Install the hooks one by one, and yield a context that removes each."""
    BACKGROUND_COPIES.check(torch=torch)
    # The hooks may run inside compiled code, and torch.compile must not trace the gate.
    before_change = torch.compiler.disable(gate.before_change)
    guard_change = partial(_prepend_call, before_change)
    guard_freeing = partial(_guard_freeing_method, gate)
    # First, the usual ways to change weights.
    yield register_optimizer_step_pre_hook(_make_optimizer_hook(before_change))
    yield BACKGROUND_COPIES.decorate(torch.nn.Module, load_state_dict=guard_change)
    engine_class = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", None)
    if engine_class:
        ENGINE_UPDATES.check(DeepSpeedEngine=engine_class)
        # DeepSpeed's engine changes some optimizer state before it calls the optimizer's step.
        yield ENGINE_UPDATES.decorate(engine_class, _take_model_step=guard_change)
    # Version counters miss writes through these aliases.
    alias_guards = {
        name: _GuardedMethod(name, torch.compiler.disable(partial(_before_use, gate)))
        for name in ("numpy", "__dlpack__")
    }
    yield BACKGROUND_COPIES.replace(
        torch.Tensor,
        data=_GuardedProperty("data", torch.compiler.disable(partial(_before_data_access, gate))),
        **alias_guards,
    )
    yield BACKGROUND_COPIES.decorate(DTensor, to_local=partial(_guard_to_local, gate))
    # A captured graph may contain an optimizer's update, and its replay runs no hook.
    for graph_class in filter(
        None, (torch.cuda.CUDAGraph, getattr(torch.accelerator, "Graph", None))
    ):
        yield BACKGROUND_COPIES.decorate(
            graph_class,
            replay=guard_change,
            capture_begin=partial(_prepend_call, gate.before_capture),
        )
    # Resizing a storage, or moving it to shared memory, frees the memory that the copy reads.
    yield BACKGROUND_COPIES.decorate(
        torch.UntypedStorage,
        resize_=guard_freeing,
        _share_fd_cpu_=guard_freeing,
        _share_filename_cpu_=guard_freeing,
    )
    yield BACKGROUND_COPIES.decorate(torch.Tensor, resize_=guard_freeing, resize_as_=guard_freeing)


def _make_optimizer_hook(before_change: Callable[[], None]) -> Any:
    """Return a hook for ``Optimizer.step`` that calls ``before_change`` just before the update.

    If ``step`` gets a closure, the hook returns new arguments, with a closure that waits at its
    end. So the copy can go on during the forward and backward pass.
    """

    def wait_after(closure: Callable[..., Any]) -> Any:
        @wraps(closure)  # an optimizer may use its attributes
        def call(*args: Any, **options: Any) -> Any:
            loss = closure(*args, **options)
            before_change()
            return loss

        return call

    def wait(args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Wait now, or after the closure: Lightning runs the forward and backward pass in there."""
        if callable(options.get("closure")):
            return args, options | {"closure": wait_after(options["closure"])}
        if len(args) == 2:
            optimizer, argument = args
            if callable(argument) and not isinstance(argument, torch.nn.Module):  # a closure
                return (optimizer, wait_after(argument)), options
        return before_change()

    uncompiled = torch.compiler.disable(wait)

    def hook(optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        if torch.compiler.is_compiling() and _needs_one_graph():
            # Waiting would break the graph, which ``fullgraph=True`` forbids. The snapshot then
            # notices the change afterward, and later ones no longer copy in the background.
            return None
        return uncompiled(args, options)

    return hook


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _needs_one_graph() -> bool:
    """Return whether the running compilation forbids graph breaks. If we cannot tell, it does."""
    return BACKGROUND_COPIES.attempt(_is_fullgraph) is not False


def _is_fullgraph() -> bool:
    from torch._dynamo.symbolic_convert import InstructionTranslator

    return bool(InstructionTranslator.current_tx().one_graph)


class _GuardedMethod:
    """A descriptor for a method of ``torch.Tensor`` that first calls ``before`` with the tensor.

    The class ``torch.Tensor`` itself still gives the original, because subclasses look that up in
    their tables.
    """

    def __init__(self, name: str, before: Callable[[torch.Tensor], None]) -> None:
        self._before = before
        self._original = getattr(torch.Tensor, name)

    def __get__(self, tensor: torch.Tensor | None, kind: type | None = None) -> Any:
        if tensor is None:
            return self._original
        self._before(tensor)
        return self._original.__get__(tensor, kind)

    def __eq__(self, other: object) -> bool:
        # Equal the original, or torch.compile would think that each subclass overrides it.
        return other is self or other is self._original

    def __hash__(self) -> int:
        return hash(self._original)


class _GuardedProperty(_GuardedMethod):
    """Like ``_GuardedMethod``, for a property that can also be assigned."""

    def __set__(self, tensor: torch.Tensor, value: Any) -> None:
        self._before(tensor)
        self._original.__set__(tensor, value)


def _before_data_access(gate: CopyGate, tensor: torch.Tensor) -> None:
    """Wait for the background copy before the script reads or assigns ``tensor.data``."""
    # FSDP and ZeRO 3 point ``data`` of a flattened parameter at other memory in each forward pass,
    # which must not wait. The snapshot still notices a write to that parameter's shard, because it
    # compares the sum of the shard's values.
    if is_flattened(tensor):
        return
    if isinstance(tensor, torch.nn.Parameter | DTensor):
        # This may be an update of weights, for which only the current stream has to wait.
        gate.before_change()
    else:
        _before_use(gate, tensor)


def _before_use(gate: CopyGate, owner: torch.Tensor | torch.UntypedStorage) -> None:
    """Wait if a copy reads the memory of this tensor or storage."""
    # A tensor without memory of its own raises RuntimeError.
    with contextlib.suppress(RuntimeError), torch._C.DisableTorchFunction():
        storage = owner if isinstance(owner, torch.UntypedStorage) else owner.untyped_storage()
        if storage.device.type != "meta" and (size := storage.nbytes()):
            gate.before_use(storage.data_ptr(), storage.data_ptr() + size)


def _prepend_call(first: Callable[[], None], function: Any) -> Any:
    """Return a version of ``function`` that calls ``first`` before it."""

    @wraps(function)
    def call(*args: Any, **options: Any) -> Any:
        first()
        return function(*args, **options)

    return call


def _guard_freeing_method(gate: CopyGate, method: Any) -> Any:
    """Wrap a method of a tensor or a storage that may free its memory, so that it waits first.

    The wrapper does not wait while torch.compile traces it.
    """

    @wraps(method)
    def call(owner: Any, *args: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling():
            _before_use(gate, owner)
        return method(owner, *args, **options)

    return call


def _guard_to_local(gate: CopyGate, to_local: Any) -> Any:
    """Wrap ``DTensor.to_local``, so that it waits for a background copy of a detached DTensor.

    The shard of such a DTensor, as in a ``state_dict``, has a version counter of its own. So we
    would miss a write through it.
    """

    @wraps(to_local)
    def call(tensor: DTensor, *args: Any, **options: Any) -> Any:
        if not (
            torch.compiler.is_compiling()
            or tensor.requires_grad
            or isinstance(tensor, torch.nn.Parameter)
        ):
            _before_use(gate, tensor._local_tensor)
        return to_local(tensor, *args, **options)

    return call
