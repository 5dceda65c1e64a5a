"""Expands composite parts into the ordinary parts that they hold, their "members".

A composite is accelerate's Accelerator, a container with stateful objects (such as Fabric's state),
or a subclass of DCP's ``Stateful``. Its members are saved like any other model or optimizer. The
composite stays a part for the rest of its state, with a marker in place of what a member saves.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cache, partial
from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler
from torch.distributed.tensor import DTensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from keepstep.common.user_code import find_calls
from keepstep.dataloading.position import FABRIC_LOADERS, LOADER
from keepstep.frameworks.pytorch.state.sharded import fit_layout, list_parameters, tensor_to_node
from keepstep.frameworks.pytorch.wrappers import find_ddp_modules, unwrap_compiled
from keepstep.patches.pytorch import ACCELERATOR_PARTS, FABRIC_PARTS
from keepstep.state.arrays import DCP_STATEFUL, isinstance_by_name
from keepstep.state.in_place import TreePath, format_path, is_tree, iter_leaves, leaf_at
from keepstep.state.parts import (
    ATTRIBUTE_DICTS,
    NodeConverter,
    capture_part,
    identity,
    is_generator,
    list_values,
    rebuild_container,
)
from keepstep.state.shards import is_sharded_node, is_subclass_node
from keepstep.state.tree import SCALARS, StateError

HELD = "keepstep:held"  # ``{HELD: None}`` stands for a member, or for one of its tensors
_ACCELERATOR = "accelerate.Accelerator"
_FABRIC_MODULES, _FABRIC_OPTIMIZERS = (
    (f"lightning.fabric.wrappers.{name}", f"lightning_fabric.wrappers.{name}")
    for name in ("_FabricModule", "_FabricOptimizer")
)


def expand_parts(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parts and their members, without Fabric's wrappers. Raises PatchMismatch.

    A member is named like "state.optimizer", unless it is a part already. The first module gets the
    name "model" if that is free, because an export takes that part by default.
    """
    parts = {name: _unwrap(part) for name, part in given.items()}
    known_ids = set(map(_identify, parts.values()))
    holders = list(given.items())
    for holder_name, holder in holders:  # it grows, because a member may be a composite too
        for key, wrapped in _list_members(holder, given.values()):
            member = _unwrap(wrapped)
            if _identify(member) in known_ids:
                continue
            known_ids.add(_identify(member))
            is_first_model = isinstance(member, Module) and "model" not in parts
            name = "model" if is_first_model else f"{holder_name}.{key}"
            parts[name] = member
            holders.append((name, wrapped))
    # A Stateful reads its members while it loads, so they must be restored first.
    return dict(sorted(parts.items(), key=lambda item: is_dcp_holder(item[1])))


def _identify(part: Any) -> int:
    """Return an id that a module shares with its compiled form."""
    return id(unwrap_compiled(part) if isinstance(part, Module) else part)


def _list_members(part: Any, others: Collection[Any] = ()) -> Iterable[tuple[str, Any]]:
    if isinstance_by_name(part, _ACCELERATOR):
        ACCELERATOR_PARTS.check(Accelerator=part)
        prepared = {
            "models": [_find_prepared(model, part, others) for model in part._models],
            "optimizers": part._optimizers,  # each brings its gradient scaler along
            "schedulers": part._schedulers,
            "loaders": part._dataloaders,
            "registered": part._custom_objects,
        }
        return _find_leaves(prepared, _is_stateful)
    if isinstance_by_name(part, *_FABRIC_OPTIMIZERS):
        return _find_leaves(vars(part._strategy.precision), _is_trained)  # its gradient scaler
    if is_dcp_holder(part):
        return _find_leaves(vars(part), _is_trained)
    return _find_leaves(part, _is_stateful) if is_tree(part) else ()


def _find_prepared(model: Module, accelerator: Any, others: Collection[Any]) -> Module:
    """Return the model's DDP wrapper, if it has one. Raises StateError.

    An Accelerator keeps no reference to it. So look among the ``others`` that the script has
    passed, and then among its variables.
    """
    variables = [value for call in find_calls() for value in call.variables.values()]
    modules = (each for each in (*others, *variables) if issubclass(type(each), Module))
    for ddp in find_ddp_modules({str(id(each)): each for each in modules}).values():
        if ddp.module is model:
            return ddp
    weights = list(model.parameters())
    trained_ids = {id(each) for held in accelerator._optimizers for each in list_parameters(held)}
    is_trained = any(each.requires_grad and id(each) in trained_ids for each in weights)
    is_sharded = any(isinstance(each, DTensor) for each in weights)
    uses_ddp = accelerator.num_processes > 1 and accelerator.distributed_type.startswith("MULTI")
    if uses_ddp and is_trained and not is_sharded:
        raise StateError(
            f"restore: KeepStep cannot find the {type(model).__name__} that accelerator.prepare "
            "has returned. Pass it too: run.restore(accelerator=accelerator, model=self.model)"
        )
    return model


def _find_leaves(tree: Any, is_wanted: Callable[[Any], bool]) -> Iterator[tuple[str, Any]]:
    for path, leaf in iter_leaves(tree):
        if is_wanted(leaf):
            yield ".".join(map(str, path)), leaf


def _is_stateful(value: Any) -> bool:
    is_loader = isinstance(value, DataLoader) or isinstance_by_name(value, *FABRIC_LOADERS)
    return is_loader or hasattr(value, "load_state_dict") or is_generator(value)


def _is_trained(value: Any) -> bool:
    """Whether training changes it, and its state has torch's format, which a Stateful may not."""
    has_own_format = isinstance_by_name(value, DCP_STATEFUL) and not isinstance(value, Module)
    return isinstance(value, Module | Optimizer | GradScaler) and not has_own_format


def is_dcp_holder(part: Any) -> bool:
    """Whether it derives from DCP's Stateful, and is no model or optimizer itself."""
    return isinstance_by_name(part, DCP_STATEFUL) and not isinstance(part, Module | Optimizer)


def _unwrap(part: Any) -> Any:
    """Return the object that we save for this one."""
    if isinstance_by_name(part, _ACCELERATOR):
        return _AccumulationCount(part)
    module: Any = unwrap_compiled(part) if isinstance(part, Module) else None
    if isinstance_by_name(module, *_FABRIC_MODULES):
        FABRIC_PARTS.check(_FabricModule=module)
        return module._forward_module
    if isinstance_by_name(part, *_FABRIC_OPTIMIZERS):
        FABRIC_PARTS.check(_FabricOptimizer=part)
        return part.optimizer  # the wrapper's ``state_dict`` may be a collective
    if isinstance_by_name(part, *FABRIC_LOADERS):
        FABRIC_PARTS.check(_FabricDataLoader=part)
        inner = part._dataloader
        # Another library's loader may count its epochs and batches by itself.
        if hasattr(inner, "state_dict") and not isinstance_by_name(inner, LOADER):
            return inner
    return part


class _AccumulationCount:
    """The part that stands for an Accelerator. It saves the count of micro-batches."""

    def __init__(self, accelerator: Any) -> None:
        # In an attribute, it would make all that it prepares later seem to be saved.
        self._read_fields: Callable[[], Any] = partial(vars, accelerator)

    def state_dict(self) -> dict[str, int]:
        return {"step": self._read_fields()["step"]}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        self._read_fields().update(state)


def capture_rest(part: Any, parts: Iterable[Any]) -> Any:
    """Return a part's state without what its members save, and with nodes for its DTensors."""
    part_ids = set(map(_identify, parts))
    addresses = set(map(_locate, _list_held_tensors(part, part_ids) if is_dcp_holder(part) else ()))

    def convert(leaf: Any) -> Any:
        if not isinstance(leaf, torch.Tensor):
            is_member = (
                _identify(_unwrap(leaf)) in part_ids and _is_stateful(leaf) and is_tree(part)
            )
            return {HELD: None} if is_member else leaf
        if addresses and _locate(leaf) in addresses:
            return {HELD: None}
        return tensor_to_node(leaf) if isinstance(leaf, DTensor) else leaf

    return _capture(part, convert)


def _capture(part: Any, convert: NodeConverter = identity) -> Any:
    return capture_part(dict(part) if isinstance_by_name(part, *ATTRIBUTE_DICTS) else part, convert)


def _list_held_tensors(holder: Any, part_ids: set[int]) -> list[torch.Tensor]:
    states = [
        member.state_dict() if isinstance(member, Module) else list(member.state.values())
        for _, member in _list_members(holder)
        if _identify(member) in part_ids and not isinstance(member, GradScaler)
    ]
    return [leaf for _, leaf in iter_leaves(states) if isinstance(leaf, torch.Tensor)]


def _locate(tensor: torch.Tensor) -> tuple[int, torch.Size]:
    local = tensor._local_tensor if isinstance(tensor, DTensor) else tensor
    return local.data_ptr(), tensor.shape


def complete_rest(part: Any, state: Any) -> Any:
    """Undo ``capture_rest``, with the members and the layouts that the part has now.

    Raises StateError.
    """
    read_live = cache(partial(_capture, part))  # only if needed: it may have side effects

    def complete(saved: Any, path: TreePath) -> Any:
        is_held = isinstance(saved, dict) and HELD in saved
        is_sharded = is_sharded_node(saved) or (
            is_subclass_node(saved) and any(map(is_sharded_node, saved["inner"].values()))
        )
        if is_held or is_sharded:
            live = leaf_at(read_live(), path)
            if live is None:
                raise StateError(f"it has nothing at {format_path(path)} yet")
            return live if is_held else fit_layout(format_path(path), saved, live)
        is_container = isinstance(saved, dict | list | tuple)
        if not is_container or SCALARS.issuperset(map(type, list_values(saved))):
            return saved
        items = saved.items() if isinstance(saved, dict) else enumerate(saved)
        return rebuild_container(saved, [complete(item, (*path, key)) for key, item in items])

    for path, leaf in iter_leaves(read_live() if is_tree(part) else ()):
        if _is_stateful(leaf) and leaf_at(state, path) is None:
            raise StateError(f"nothing was saved at {format_path(path)}")
    return complete(state, ())
