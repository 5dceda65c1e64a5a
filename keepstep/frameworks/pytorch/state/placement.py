"""Notes which tensors of a tree are on an accelerator, so that a restore can put them there again. Snapshots hold only their bytes."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from keepstep.frameworks.pytorch.device import CPU
from keepstep.frameworks.pytorch.state.sharded import fit, node_of
from keepstep.frameworks.pytorch.state.tensor_subclasses import PLAIN
from keepstep.state.in_place import Path, label, leaf_at, leaves, write
from keepstep.state.saved_arrays import Reads, SavedArray, loaded
from keepstep.state.shards import is_subclass
from keepstep.state.tree import MAPPINGS, MAX_DEPTH, SCALARS

Places = dict[int, list[str]]  # paths, by the index of their device minus that of the rank's


def noted(tree: Any, device: torch.device) -> tuple[Any, Places]:
    """Return (the tree with a node for each tensor subclass, where its tensors are). ``device`` is the rank's. Raises StateError."""
    places: Places = {}
    tensors = [(path, leaf) for path, leaf in leaves(tree) if isinstance(leaf, torch.Tensor)]
    for path, tensor in tensors if device != CPU else ():
        if tensor.device.type == device.type:
            places.setdefault(tensor.device.index - device.index, []).append(label(path))
    if not PLAIN.issuperset(type(tensor) for _, tensor in tensors):
        tree = _mapped(tree, lambda _, leaf: leaf if isinstance(leaf, DTensor) else node_of(leaf))  # a restore would lack its mesh
    return tree, places


def placed(tree: Any, places: Places, device: torch.device, given: Any = None, replaced: Collection[str] = ()) -> Any:
    """Undo ``noted``. Without an accelerator, all tensors stay on the CPU. Raises StateError.

    To save memory, it fills and uses the tensors of the tree ``given``, except for the ``replaced`` ones."""
    devices: dict[str, torch.device] = {}
    for offset, paths in places.items() if device != CPU else ():
        devices |= dict.fromkeys(paths, torch.device(device.type, (device.index + offset) % torch.accelerator.device_count()))

    def place(path: Path, leaf: Any) -> Any:
        target = devices.get(label(path), CPU)
        value = fit(label(path), leaf, None, target) if is_subclass(leaf) else leaf
        if not isinstance(value, torch.Tensor | SavedArray):
            return value
        live = leaf_at(given, path)
        may_fill = (not isinstance(live, torch.Tensor) or live.device == target) and label(path) not in replaced
        if isinstance(value, SavedArray):
            if may_fill and value.can_fill(live) and live.shape == value.shape:
                reads.add(value, live)
                return live
            if value.spec.kind == "torch" and not (may_fill and isinstance(live, torch.Tensor)):
                return reads.new(value, target)
            if not isinstance(value := loaded(value), torch.Tensor):
                return value
        if may_fill and isinstance(live, torch.Tensor) and write(live, value):
            return live
        return value if target == CPU or value.device == target else value.to(target)

    with Reads() as reads:
        return _mapped(tree, place)


def _mapped(tree: Any, convert: Callable[[Path, Any], Any], path: Path = ()) -> Any:
    kind = type(tree)
    if len(path) > MAX_DEPTH or is_subclass(tree):
        return convert(path, tree)
    if kind in MAPPINGS.values():
        return kind({key: _mapped(item, convert, (*path, key)) for key, item in tree.items()})
    if kind in (list, tuple) and SCALARS.issuperset(map(type, tree)):  # such as a sampler's order, which may be long
        return kind(tree)
    if kind in (list, tuple):
        return kind(_mapped(item, convert, (*path, i)) for i, item in enumerate(tree))
    return convert(path, tree)
