"""Puts restored values into the arrays that the script has built, because a CUDA graph or another
variable may refer to them.

Only an array that training changes in place gets its values that way. Each snapshot lists those
that training has replaced, and a restore leaves them alone, because something else may use them.

A *part* is an object that the script has passed to ``run.restore``. The *originals* are the arrays
that it had then.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any

from keepstep.state.arrays import inner_tensors, isinstance_by_name
from keepstep.state.parts import is_named_tuple
from keepstep.state.saved_arrays import ReadBatch, SavedArray, replace_arrays
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import MAX_DEPTH, SCALARS, is_torch_tensor
from keepstep.system.accelerators.vendors import accelerator_type

TreePath = tuple[Any, ...]
MAX_VALUES_PER_ATTRIBUTE = 10_000  # an attribute may hold a dataset


def iter_leaves(
    tree: Any, path: TreePath = (), above: tuple[int, ...] = ()
) -> Iterator[tuple[TreePath, Any]]:
    """Yield what the dicts, lists, deques and tuples of a tree hold, with its path.

    It skips containers that hold only scalars. ``above`` has the ids of the containers around
    ``tree``, to notice one that contains itself.
    """
    is_container = (
        isinstance(tree, dict | list | deque) or type(tree) is tuple or is_named_tuple(tree)
    )
    if not is_container or len(path) > MAX_DEPTH or id(tree) in above:
        yield path, tree
        return
    values = tree.values() if isinstance(tree, dict) else tree
    if SCALARS.issuperset(map(type, values)):
        return
    # Take a copy, because a loader's thread may change the container.
    items = list(tree.items()) if isinstance(tree, dict) else enumerate(list(tree))
    for key, item in items:
        yield from iter_leaves(item, (*path, key), (*above, id(tree)))


def format_path(path: TreePath) -> str:
    return "/".join(map(str, path))


def write_in_place(target: Any, value: Any) -> bool:
    """Copy every bit of ``value`` into the array ``target``.

    Return False if they differ in type or shape.
    """
    if target is value:
        return True
    if not _fits(target, value):
        return False
    if not is_torch_tensor(target):
        target[...] = value
    elif inner := inner_tensors(target):
        for name, tensor in inner.items():
            write_in_place(tensor, getattr(value, name))
    else:
        # A tensor that was created in inference mode can be changed only in that mode.
        with sys.modules["torch"].inference_mode(target.is_inference()):
            # An expanded tensor refuses a copy, so take one element of each axis with stride 0.
            index = tuple(slice(None) if stride else slice(1) for stride in target.stride())
            target.detach()[index].copy_(value.detach()[index])
    return True


def fill_in_place(state: Any, given: Any, replaced: Collection[str]) -> Any:
    """Read the saved arrays of ``state`` straight into the live arrays of the tree ``given``.

    Leave out those that do not fit, and those whose paths are in ``replaced``. Return the state
    with the filled arrays in their places.
    """
    skipped_paths = set(replaced)
    filled: dict[SavedArray, Any] = {}
    with ReadBatch() as reads:
        for path, array in iter_leaves(state):
            live = leaf_at(given, path)
            if (
                isinstance(array, SavedArray)
                and array.can_fill(live)
                and live.shape == array.shape
                and format_path(path) not in skipped_paths
            ):
                # The batch reads the bytes when the ``with`` block ends. A saved array that occurs
                # at several paths goes into the first live array, which all these paths then share.
                reads.add(array, filled.setdefault(array, live))
    return replace_arrays(state, filled)


def _fits(target: Any, value: Any) -> bool:
    """Whether ``target`` can take every bit of ``value``: both are arrays of the same kind."""
    if not (is_torch_tensor(target) and is_torch_tensor(value)):
        return (
            isinstance_by_name(target, "numpy.ndarray")
            and isinstance_by_name(value, "numpy.ndarray")
            and target.flags.writeable
            and (target.shape, target.dtype) == (value.shape, value.dtype)
        )
    if (target.shape, target.dtype, target.layout) != (value.shape, value.dtype, value.layout):
        return False
    target_inner = inner_tensors(target)
    value_inner = inner_tensors(value)
    if not target_inner and not value_inner:
        return True
    # Comparing the settings of a subclass raises if they include tensors.
    with contextlib.suppress(RuntimeError):
        is_same_subclass = (
            type(target) is type(value)
            and target_inner.keys() == value_inner.keys()
            and _subclass_settings(target) == _subclass_settings(value)
        )
        return is_same_subclass and all(
            _fits(tensor, value_inner[name]) for name, tensor in target_inner.items()
        )
    return False


def _subclass_settings(tensor: Any) -> Any:
    """Return what a tensor subclass has besides its inner tensors."""
    if isinstance_by_name(tensor, "torch.distributed.tensor.DTensor"):
        return tensor.placements
    _, settings = tensor.__tensor_flatten__()
    return settings


class OriginalArrays:
    """The arrays in the parts as the script has built them.

    After ``put_back``, it keeps none of them alive.
    """

    def __init__(self, parts: Mapping[str, Any]) -> None:
        # The (path, array) pairs of each part that has any. ``put_back`` drops them.
        self._arrays_by_part = {
            name: arrays
            for name, part in parts.items()
            if (arrays := list(_iter_restorable_arrays(part)))
        }
        self._references_by_part = {
            name: [(path, weakref.ref(array)) for path, array in arrays]
            for name, arrays in self._arrays_by_part.items()
        }

    def list_replaced(self, parts: Mapping[str, Any]) -> dict[str, list[str]]:
        """Return by part the paths at which training has put other values than the originals."""
        paths_by_part = {}
        for name, references in self._references_by_part.items():
            contents = _view_as_tree(parts[name])
            paths_by_part[name] = [
                format_path(path)
                for path, reference in references
                if reference() is None or leaf_at(contents, path) is not reference()
            ]
        return paths_by_part

    def put_back(self, parts: dict[str, Any], rank_local: RankLocalState | None) -> dict[str, Any]:
        """Copy the arrays of the restored parts into the originals, and put these in their place.

        ``rank_local`` is the restored state, or None if there is none. Return the parts.
        """
        # Drop our strong references in any case, so that training can free these arrays.
        arrays_by_part = self._arrays_by_part
        self._arrays_by_part = {}
        parts = dict(parts)
        if rank_local is None:
            return parts
        for name, arrays in arrays_by_part.items():
            # This view has the part's own containers, so setting a leaf changes the part.
            contents = _view_as_tree(parts[name])
            # The snapshot lists the originals that we must not overwrite.
            replaced = set(rank_local.replaced.get(name, ()))
            for path, original in arrays:
                restored = leaf_at(contents, path)
                if restored is None:
                    continue
                chosen = _choose_array(
                    original,
                    restored,
                    is_replaced=format_path(path) in replaced,
                    knows_devices=name in rank_local.on_device,
                )
                contents = _set_leaf(contents, path, chosen)
            if is_tree(parts[name]):  # a tuple or a single array may be a new object now
                parts[name] = contents
        return parts


def _choose_array(original: Any, value: Any, is_replaced: bool, knows_devices: bool) -> Any:
    """Return the script's ``original`` filled with the restored ``value``, or else that value.

    ``is_replaced``: the original must stay as it is. ``knows_devices``: the snapshot has recorded
    the devices, so the value is on the right one.
    """
    if not (is_torch_tensor(original) and is_torch_tensor(value)):
        return original if not is_replaced and write_in_place(original, value) else value
    # Without recorded devices, assume the original's. A meta tensor has no real device.
    if value.device != original.device and not knows_devices and not original.is_meta:
        value = value.to(original.device)
    if not is_replaced and value.device == original.device and write_in_place(original, value):
        return original
    # The value takes the original's place, so it must be trainable if the original was.
    needs_gradient = (
        original.requires_grad
        and original.is_leaf
        and (type(original), original.dtype) == (type(value), value.dtype)
    )
    return value.requires_grad_() if needs_gradient else value


def is_tree(part: Any) -> bool:
    """Whether the part is a plain container or an array, and so its own state."""
    is_container = isinstance(part, dict | list | tuple | deque)
    return (is_container or _is_tensor_or_ndarray(part)) and not hasattr(part, "state_dict")


def _is_tensor_or_ndarray(value: Any) -> bool:
    return is_torch_tensor(value) or isinstance_by_name(value, "numpy.ndarray")


def _view_as_tree(part: Any) -> Any:
    """Return a tree of the part's own containers, so that setting a leaf changes the part."""
    if is_tree(part):
        return part
    if isinstance_by_name(part, "torch.optim.Optimizer"):
        is_zero = isinstance_by_name(part, "torch.distributed.optim.ZeroRedundancyOptimizer")
        # ZeRO keeps this rank's state in an inner optimizer, which has groups of its own.
        local = part.optim if is_zero else part
        params = (param for group in local.param_groups for param in group["params"])
        state = {i: getattr(local, "state", {}).get(param) for i, param in enumerate(params)}
        groups = list(part.param_groups)
        if local is not part:
            groups += local.param_groups
        return {"state": state, "param_groups": groups}
    if isinstance_by_name(part, "torch.nn.Module"):
        return {name: vars(module) for name, module in part.named_modules()}
    return getattr(part, "__dict__", {})


def _iter_restorable_arrays(part: Any) -> Iterator[tuple[TreePath, Any]]:
    """Yield (path, array) for the arrays that a restore of the part might replace.

    These are all arrays of a tree, and the state of an optimizer. Of other objects, they are the
    tensors on an accelerator, except for weights.
    """
    if is_tree(part):
        for path, leaf in iter_leaves(part):
            if _is_tensor_or_ndarray(leaf):
                yield path, leaf
    elif isinstance_by_name(part, "torch.optim.Optimizer"):
        for path, leaf in iter_leaves(_view_as_tree(part)):
            is_weight = path[2:3] == ("params",)  # as in ("param_groups", 0, "params", 0)
            if is_torch_tensor(leaf) and not is_weight:
                yield path, leaf
    elif accelerator_type() is not None:
        attributes: Iterator[tuple[TreePath, Any]]
        if isinstance_by_name(part, "torch.nn.Module"):
            # Torchmetrics keeps its state in plain attributes.
            attributes = (
                ((module_name, key), value)
                for module_name, fields in _view_as_tree(part).items()
                for key, value in fields.items()
            )
        else:
            attributes = _attribute_leaves(_view_as_tree(part))
        for path, leaf in attributes:
            if is_torch_tensor(leaf) and not leaf.is_cpu and not leaf.requires_grad:
                yield path, leaf


def _attribute_leaves(fields: Mapping[str, Any]) -> Iterator[tuple[TreePath, Any]]:
    """Yield the leaves of an object's attributes with their paths, up to a limit for each."""
    for key, value in list(fields.items()):
        is_container = isinstance(value, dict | list | tuple | deque)
        if is_container and len(value) > MAX_VALUES_PER_ATTRIBUTE:
            continue
        yield from islice(iter_leaves(value, (key,)), MAX_VALUES_PER_ATTRIBUTE)


def leaf_at(tree: Any, path: TreePath) -> Any:
    """Return the value at ``path``, or None if the tree has no such path."""
    for key in path:
        if isinstance(tree, dict):
            tree = tree.get(key)
        elif isinstance(tree, list | tuple | deque) and type(key) is int and key < len(tree):
            tree = tree[key]
        else:
            return None
    return tree


def _set_leaf(tree: Any, path: TreePath, value: Any) -> Any:
    """Put ``value`` at ``path``, and return the tree. Only tuples are rebuilt."""
    if not path:
        return value
    key = path[0]
    item = _set_leaf(tree[key], path[1:], value)
    if item is not tree[key]:
        if isinstance(tree, tuple):
            return tuple.__new__(type(tree), (*tree[:key], item, *tree[key + 1 :]))
        tree[key] = item
    return tree
