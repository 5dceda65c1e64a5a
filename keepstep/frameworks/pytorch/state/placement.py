"""Notes which tensors of a tree are on an accelerator, so that a restore can put them there again.

Snapshots hold only their bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from keepstep.frameworks.pytorch.device import CPU
from keepstep.frameworks.pytorch.state.sharded import fit_layout, tensor_to_node
from keepstep.frameworks.pytorch.state.tensor_subclasses import PLAIN
from keepstep.state.in_place import TreePath, format_path, iter_leaves, leaf_at, write_in_place
from keepstep.state.saved_arrays import ReadBatch, SavedArray, load_tree
from keepstep.state.shards import is_subclass_node
from keepstep.state.tree import MAPPINGS, MAX_DEPTH, SCALARS

# Paths, by the index of their device minus that of the rank's.
DevicePlacement = dict[int, list[str]]


def record_placement(tree: Any, device: torch.device) -> tuple[Any, DevicePlacement]:
    """Return (the tree with a node for each tensor subclass, where its tensors are).

    ``device`` is the rank's. Raises StateError.
    """
    places: DevicePlacement = {}
    tensors = [(path, leaf) for path, leaf in iter_leaves(tree) if isinstance(leaf, torch.Tensor)]
    for path, tensor in tensors if device != CPU else ():
        if tensor.device.type == device.type:
            places.setdefault(tensor.device.index - device.index, []).append(format_path(path))
    if not PLAIN.issuperset(type(tensor) for _, tensor in tensors):
        # A restore would lack its mesh.
        tree = _map_tree(
            tree, lambda _, leaf: leaf if isinstance(leaf, DTensor) else tensor_to_node(leaf)
        )
    return tree, places


def restore_placement(
    tree: Any,
    places: DevicePlacement,
    device: torch.device,
    given: Any = None,
    replaced: Collection[str] = (),
) -> Any:
    """Undo ``record_placement``.

    Without an accelerator, all tensors stay on the CPU. Raises StateError. To save memory, it fills
    and uses the tensors of the tree ``given``, except for the ``replaced`` ones.
    """
    devices: dict[str, torch.device] = {}
    for offset, paths in places.items() if device != CPU else ():
        devices |= dict.fromkeys(
            paths,
            torch.device(device.type, (device.index + offset) % torch.accelerator.device_count()),
        )

    def place(path: TreePath, leaf: Any) -> Any:
        target = devices.get(format_path(path), CPU)
        value = (
            fit_layout(format_path(path), leaf, None, target) if is_subclass_node(leaf) else leaf
        )
        if not isinstance(value, torch.Tensor | SavedArray):
            return value
        live = leaf_at(given, path)
        may_fill = (not isinstance(live, torch.Tensor) or live.device == target) and format_path(
            path
        ) not in replaced
        if isinstance(value, SavedArray):
            if may_fill and value.can_fill(live) and live.shape == value.shape:
                reads.add(value, live)
                return live
            if value.spec.kind == "torch" and not (may_fill and isinstance(live, torch.Tensor)):
                return reads.new(value, target)
            value = load_tree(value)
            if not isinstance(value, torch.Tensor):
                return value
        if may_fill and isinstance(live, torch.Tensor) and write_in_place(live, value):
            return live
        return value if target == CPU or value.device == target else value.to(target)

    with ReadBatch() as reads:
        return _map_tree(tree, place)


def _map_tree(tree: Any, convert: Callable[[TreePath, Any], Any], path: TreePath = ()) -> Any:
    kind = type(tree)
    if len(path) > MAX_DEPTH or is_subclass_node(tree):
        return convert(path, tree)
    if kind in MAPPINGS.values():
        return kind({key: _map_tree(item, convert, (*path, key)) for key, item in tree.items()})
    # Such as a sampler's order, which may be long.
    if kind in (list, tuple) and SCALARS.issuperset(map(type, tree)):
        return kind(tree)
    if kind in (list, tuple):
        return kind(_map_tree(item, convert, (*path, i)) for i, item in enumerate(tree))
    return convert(path, tree)
