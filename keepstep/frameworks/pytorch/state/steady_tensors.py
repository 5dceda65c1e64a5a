"""Finds the tensors that only an update should change, and guards them during a background copy.

Our hooks call the copy's ``CopyGate`` before the script changes or frees such a tensor, or makes an
"alias" to write through, such as ``w = p.data`` or an array of NumPy. A write that they miss costs
that snapshot, because each copy is checked.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, wraps
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from keepstep.frameworks.base import CopyGate
from keepstep.frameworks.pytorch.state.fsdp import is_flattened
from keepstep.frameworks.pytorch.state.sharded import is_zero_optimizer
from keepstep.frameworks.pytorch.state.tensor_subclasses import PLAIN_TENSOR_TYPES
from keepstep.patches.pytorch import BACKGROUND_COPIES, ENGINE_UPDATES
from keepstep.state.arrays import inner_tensors


def find_steady_tensors(
    weights: Iterable[torch.Tensor], parts: dict[str, Any], engine_tensors: Sequence[torch.Tensor]
) -> list[torch.Tensor]:
    """Return the plain, dense tensors in the weights and in the optimizers' state.

    Return none without an optimizer. ``parts`` are the objects that the script has passed to
    ``run.restore``, and the ``engine_tensors`` belong to DeepSpeed.
    """
    # A ZeroRedundancyOptimizer keeps this rank's state in an inner optimizer.
    optimizers = [
        part.optim if is_zero_optimizer(part) else part
        for part in parts.values()
        if isinstance(part, Optimizer)
    ]
    if not (optimizers or engine_tensors):
        return []
    state_values = [
        value
        for optimizer in optimizers
        for state in getattr(optimizer, "state", {}).values()
        if isinstance(state, dict)
        for value in state.values()
    ]
    return [
        tensor
        for value in (*weights, *engine_tensors, *state_values)
        for tensor in _list_plain_tensors(value)
        if tensor.layout is torch.strided
    ]


def _list_plain_tensors(value: Any) -> list[torch.Tensor]:
    """Return a plain tensor itself, or those that a tensor subclass wraps. Else return nothing."""
    if type(value) in PLAIN_TENSOR_TYPES:
        return [value]
    if not isinstance(value, torch.Tensor) or is_lazy(value):
        return []
    return [
        plain for inner in inner_tensors(value).values() for plain in _list_plain_tensors(inner)
    ]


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
    # The script may write through these aliases.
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
    # which must not wait.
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

    The script may write to the shard of such a DTensor, as in a ``state_dict``.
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
