"""Announces whatever is about to change or free the tensors of a copy in the background, or to make
an alias that could.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from functools import partial, wraps
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from keepstep.frameworks.base import CopyGate
from keepstep.frameworks.pytorch.state.flat_params import is_flattened
from keepstep.patches.deepspeed import ENGINE_UPDATES
from keepstep.patches.pytorch import BACKGROUND_COPIES


def announce_updates(gate: CopyGate) -> contextlib.ExitStack | None:
    """Install hooks that call ``gate`` before tensors change. See ``FrameworkAdapter.announce``."""
    with contextlib.ExitStack() as hooks:
        BACKGROUND_COPIES.attempt(
            lambda: [hooks.enter_context(hook) for hook in _install_hooks(gate)]
        )
        return hooks.pop_all() if BACKGROUND_COPIES.is_on else None


def _install_hooks(gate: CopyGate) -> Iterator[Any]:
    """Install the hooks one by one, and yield a context that removes each."""
    BACKGROUND_COPIES.check(torch=torch)
    before_change = torch.compiler.disable(gate.before_change)
    changing = partial(_prepend_call, before_change)
    freeing = partial(_guard_freeing_method, gate)
    yield register_optimizer_step_pre_hook(_update_hook(before_change))
    yield BACKGROUND_COPIES.decorate(torch.nn.Module, load_state_dict=changing)
    engine = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", None)
    if engine:
        ENGINE_UPDATES.check(DeepSpeedEngine=engine)
        # It changes some moments before its optimizer's step.
        yield ENGINE_UPDATES.decorate(engine, _take_model_step=changing)
    # Version counters miss writes through these aliases.
    aliases = {
        name: _GuardedMethod(name, torch.compiler.disable(partial(_before_use, gate)))
        for name in ("numpy", "__dlpack__")
    }
    yield BACKGROUND_COPIES.replace(
        torch.Tensor,
        data=_GuardedProperty("data", torch.compiler.disable(partial(_before_data, gate))),
        **aliases,
    )
    yield BACKGROUND_COPIES.decorate(DTensor, to_local=partial(_guard_to_local, gate))
    # It may hold an update, and runs no hook.
    for graph in filter(None, (torch.cuda.CUDAGraph, getattr(torch.accelerator, "Graph", None))):
        yield BACKGROUND_COPIES.decorate(
            graph, replay=changing, capture_begin=partial(_prepend_call, gate.before_capture)
        )
    yield BACKGROUND_COPIES.decorate(
        torch.UntypedStorage, resize_=freeing, _share_fd_cpu_=freeing, _share_filename_cpu_=freeing
    )
    yield BACKGROUND_COPIES.decorate(torch.Tensor, resize_=freeing, resize_as_=freeing)


def _update_hook(before_change: Callable[[], None]) -> Any:
    def after(closure: Callable[..., Any]) -> Any:
        @wraps(closure)  # an optimizer may use its attributes
        def call(*args: Any, **options: Any) -> Any:
            loss = closure(*args, **options)
            before_change()
            return loss

        return call

    def wait(args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Wait now, or after the closure: Lightning runs the forward and backward pass in there."""
        if callable(options.get("closure")):
            return args, options | {"closure": after(options["closure"])}
        if len(args) == 2 and callable(args[1]) and not isinstance(args[1], torch.nn.Module):
            return (args[0], after(args[1])), options
        return before_change()

    uncompiled = torch.compiler.disable(wait)

    def hook(optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        if torch.compiler.is_compiling() and _needs_one_graph():
            # Waiting would break the graph. The change is noticed, and copies block from then on.
            return None
        return uncompiled(args, options)

    return hook


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _needs_one_graph() -> bool:
    return BACKGROUND_COPIES.attempt(_is_fullgraph) is not False


def _is_fullgraph() -> bool:
    from torch._dynamo.symbolic_convert import InstructionTranslator

    return bool(InstructionTranslator.current_tx().one_graph)


class _GuardedMethod:
    """Calls ``before`` with each tensor whose attribute ``name`` is used.

    ``torch.Tensor`` itself still gives the original, because subclasses look that up in their
    tables.
    """

    def __init__(self, name: str, before: Callable[[Any], None]) -> None:
        self._name = name
        self._before = before
        self._original = getattr(torch.Tensor, name)

    def __get__(self, tensor: Any, kind: Any = None) -> Any:
        if tensor is None:
            return self._original
        self._before(tensor)
        return self._original.__get__(tensor, kind)

    def __eq__(self, other: object) -> bool:
        # Or torch.compile would think that each subclass overrides it.
        return other is self or other is self._original

    def __hash__(self) -> int:
        return hash(self._original)


class _GuardedProperty(_GuardedMethod):
    def __set__(self, tensor: Any, value: Any) -> None:
        self._before(tensor)
        self._original.__set__(tensor, value)


def _before_data(gate: CopyGate, tensor: Any) -> None:
    # Each forward pass would wait. Its shard has aliases, so a write shows in its sum.
    if is_flattened(tensor):
        return
    # This may be an update, for which only its stream has to wait.
    if isinstance(tensor, torch.nn.Parameter | DTensor):
        gate.before_change()
    else:
        _before_use(gate, tensor)


def _before_use(gate: CopyGate, owner: Any) -> None:
    """Wait if a copy reads the memory of this tensor or storage."""
    # It may have no memory of its own.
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
    """Wrap a method of a tensor or a storage that may free its memory."""

    @wraps(method)
    def call(owner: Any, *args: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling():
            _before_use(gate, owner)
        return method(owner, *args, **options)

    return call


def _guard_to_local(gate: CopyGate, to_local: Any) -> Any:
    """Wrap ``DTensor.to_local``.

    The shard of a detached DTensor, as in a ``state_dict``, has a version counter of its own.
    """

    @wraps(to_local)
    def call(tensor: Any, *args: Any, **options: Any) -> Any:
        if not (
            torch.compiler.is_compiling()
            or tensor.requires_grad
            or isinstance(tensor, torch.nn.Parameter)
        ):
            _before_use(gate, tensor._local_tensor)
        return to_local(tensor, *args, **options)

    return call
