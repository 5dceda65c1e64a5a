"""Knows which tensors only an update changes, and announces whatever is about to change or free them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial, wraps
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from keepstep.frameworks.arrays import inner_tensors
from keepstep.frameworks.patching import patched, preceded
from keepstep.frameworks.pytorch.sharded import is_zero
from keepstep.frameworks.pytorch.subclasses import PLAIN
from keepstep.frameworks.registry import Gate

_DATA: Any = torch.Tensor.data


def steady_tensors(parameters: Iterable[torch.Tensor], parts: dict[str, Any]) -> list[tuple[Any, Any]]:
    """See ``Updates.steady``."""
    optimizers = [part.optim if is_zero(part) else part for part in parts.values() if isinstance(part, Optimizer)]
    if not optimizers or not hasattr(torch, "accelerator"):  # an old PyTorch lacks it
        return []
    entries = [entry for optimizer in optimizers for entry in getattr(optimizer, "state", {}).values() if isinstance(entry, dict)]
    found = []
    for owner in (*parameters, *(value for entry in entries for value in entry.values())):
        local = owner._local_tensor if type(owner) is DTensor else owner
        if type(local) in PLAIN:
            found.append((owner, local))
        elif isinstance(local, torch.Tensor) and not is_lazy(local):
            found += [(owner, inner) for inner in _plain_inside(local)]
    return [pair for pair in found if pair[1].layout is torch.strided and not pair[1].is_inference()]


def _plain_inside(tensor: Any) -> list[Any]:
    return [tensor] if type(tensor) in PLAIN else [plain for inner in inner_tensors(tensor).values() for plain in _plain_inside(inner)]


@contextlib.contextmanager
def announced(gate: Gate) -> Iterator[None]:
    """See ``Updates.announce``."""
    before_change = torch.compiler.disable(gate.before_change)
    with contextlib.ExitStack() as stack:
        stack.enter_context(register_optimizer_step_pre_hook(_update_hook(before_change)))
        stack.enter_context(patched(torch.nn.Module, "load_state_dict", partial(preceded, before_change)))
        for kind in (torch.nn.Parameter, DTensor):  # version counters miss writes through ``.data``
            if "data" not in vars(kind):
                kind.data = _data(gate.before_change)
                stack.callback(delattr, kind, "data")
        for graph in filter(None, (torch.cuda.CUDAGraph, getattr(torch.accelerator, "Graph", None))):
            stack.enter_context(patched(graph, "replay", partial(preceded, before_change)))  # it may hold an update, and runs no hook
            stack.enter_context(patched(graph, "capture_begin", partial(preceded, gate.before_capture)))
        for name in ("resize_", "_share_fd_cpu_", "_share_filename_cpu_"):
            stack.enter_context(patched(torch.UntypedStorage, name, partial(_freeing, gate)))
        for name in ("resize_", "resize_as_"):
            stack.enter_context(patched(torch.Tensor, name, partial(_freeing, gate)))
        yield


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
            return None  # waiting would break the graph. The change is noticed, and copies block from then on
        return uncompiled(args, options)

    return hook


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _needs_one_graph() -> bool:
    from torch._dynamo.symbolic_convert import InstructionTranslator

    return bool(InstructionTranslator.current_tx().one_graph)


def _data(before_change: Callable[[], None]) -> property:
    def read(tensor: torch.Tensor) -> Any:
        before_change()
        return _DATA.__get__(tensor)

    def replace(tensor: torch.Tensor, value: torch.Tensor) -> None:
        before_change()
        _DATA.__set__(tensor, value)

    return property(torch.compiler.disable(read), torch.compiler.disable(replace))


def _freeing(gate: Gate, method: Any) -> Any:
    """Wrap a method of a tensor or a storage that may free its memory."""

    @wraps(method)
    def call(owner: Any, *args: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling():
            with contextlib.suppress(RuntimeError):  # it has no memory of its own
                storage = owner if isinstance(owner, torch.UntypedStorage) else owner.untyped_storage()
                if storage.device.type != "meta" and (size := storage.nbytes()):
                    gate.before_free(storage.data_ptr(), storage.data_ptr() + size)
        return method(owner, *args, **options)

    return call
