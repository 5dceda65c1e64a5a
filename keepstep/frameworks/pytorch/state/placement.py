"""Notes which tensors of a tree are on an accelerator, so that a restore can put them there again.

Snapshots hold only their bytes.

A "placement" lists the paths of the tensors on each device. Its key is an offset from the rank's
own device, because a rank may get another one after a restart. A "node" is the saved form of a
tensor subclass. A ``SavedArray`` is an array that is still in the snapshot. A ``ReadBatch`` fills
its targets only when its ``with`` block ends.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from keepstep.frameworks.pytorch.device import CPU
from keepstep.frameworks.pytorch.state.sharded import fit_layout, tensor_to_node
from keepstep.frameworks.pytorch.state.tensor_subclasses import PLAIN_TENSOR_TYPES
from keepstep.state.in_place import TreePath, format_path, iter_leaves, leaf_at, write_in_place
from keepstep.state.saved_arrays import ReadBatch, SavedArray, load_tree
from keepstep.state.shards import is_subclass_node
from keepstep.state.tree import MAPPINGS, MAX_DEPTH, SCALARS

# The paths of the tensors on each accelerator. The key is its index minus that of the rank's own.
DevicePlacement = dict[int, list[str]]


def record_placement(tree: Any, device: torch.device) -> tuple[Any, DevicePlacement]:
    """Return the tree with a node for each tensor subclass, and the devices of its tensors.

    ``device`` is the rank's. Raises StateError.
    """
    placement: DevicePlacement = {}
    tensors = [(path, leaf) for path, leaf in iter_leaves(tree) if isinstance(leaf, torch.Tensor)]
    if device != CPU:
        for path, tensor in tensors:
            if tensor.device.type == device.type:
                offset = tensor.device.index - device.index
                placement.setdefault(offset, []).append(format_path(path))
    if not PLAIN_TENSOR_TYPES.issuperset(type(tensor) for _, tensor in tensors):
        # Make no node of a DTensor, because a restore would lack its mesh.
        tree = _map_tree(
            tree, lambda _, leaf: leaf if isinstance(leaf, DTensor) else tensor_to_node(leaf)
        )
    return tree, placement


def restore_placement(
    tree: Any,
    places: DevicePlacement,
    device: torch.device,
    given: Any = None,
    replaced: Collection[str] = (),
) -> Any:
    """Undo ``record_placement``: return the saved tree with each tensor on its former device.

    Without an accelerator, all tensors stay on the CPU. To save memory, we fill and use the tensors
    of the script's tree ``given``, except for those at the ``replaced`` paths. Raises StateError.
    """
    device_by_path: dict[str, torch.device] = {}
    if device != CPU:
        for offset, paths in places.items():
            # The rank may have another device now, so wrap around to stay within the node's
            # devices.
            index = (device.index + offset) % torch.accelerator.device_count()
            device_by_path |= dict.fromkeys(paths, torch.device(device.type, index))

    def restore_leaf(path: TreePath, leaf: Any) -> Any:
        name = format_path(path)
        target_device = device_by_path.get(name, CPU)
        # ``live`` is the script's own array at this path. None means that there is none to fill.
        live = leaf_at(given, path)
        value = fit_layout(name, leaf, live, target_device) if is_subclass_node(leaf) else leaf
        if not isinstance(value, torch.Tensor | SavedArray):
            return value
        is_on_other_device = isinstance(live, torch.Tensor) and live.device != target_device
        if is_on_other_device or name in replaced:
            live = None
        return _place_array(reads, value, live, target_device)

    with ReadBatch() as reads:
        return _map_tree(tree, restore_leaf)


def _place_array(
    reads: ReadBatch, value: torch.Tensor | SavedArray, live: Any, device: torch.device
) -> Any:
    """Return ``value`` in the script's array ``live`` if it fits, or else on ``device``.

    ``live`` is None if there is no array that we may fill.
    """
    # Prefer to read straight into the final array: ``live``, or a new one on the device.
    if isinstance(value, SavedArray):
        if live is not None and value.can_fill(live) and live.shape == value.shape:
            reads.add(value, live)
            return live
        if value.spec.kind == "torch" and not isinstance(live, torch.Tensor):
            return reads.read_into_new(value, device)
        # A tensor that we cannot read into, such as an expanded one, may still accept a copy. So
        # load the value now, and try that below.
        loaded = load_tree(value)
        if not isinstance(loaded, torch.Tensor):  # such as a NumPy array
            return loaded
        value = loaded
    if isinstance(live, torch.Tensor) and write_in_place(live, value):
        return live
    return value if device == CPU or value.device == device else value.to(device)


def _map_tree(tree: Any, convert: Callable[[TreePath, Any], Any], path: TreePath = ()) -> Any:
    """Return a copy of the tree with ``convert(path, leaf)`` in place of each leaf.

    The node of a tensor subclass counts as one leaf.
    """
    kind = type(tree)
    # The depth limit ends the recursion in a tree that contains itself.
    if len(path) > MAX_DEPTH or is_subclass_node(tree):
        return convert(path, tree)
    if kind in MAPPINGS.values():
        return kind({key: _map_tree(item, convert, (*path, key)) for key, item in tree.items()})
    # A list of scalars holds no tensor, and may be long, such as a sampler's order.
    if kind in (list, tuple) and SCALARS.issuperset(map(type, tree)):
        return kind(tree)
    if kind in (list, tuple):
        return kind(_map_tree(item, convert, (*path, i)) for i, item in enumerate(tree))
    return convert(path, tree)
