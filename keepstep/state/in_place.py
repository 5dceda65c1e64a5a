"""Puts restored values into the arrays that the script has built, because a CUDA graph or another
variable may refer to them.

That would be wrong for an array that training has replaced while something else still uses its
memory, as after ``best = mean = zeros``. So each snapshot lists those, and a restore leaves them
alone.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

from keepstep.accelerators.torch_build import accelerator_type
from keepstep.state.arrays import inner_tensors, isinstance_by_name, memory_span
from keepstep.state.rank_local import RankLocalState
from keepstep.state.saved_arrays import ReadBatch, SavedArray, replace_arrays
from keepstep.state.sequences import is_named_tuple
from keepstep.state.tree import MAX_DEPTH, SCALARS, is_torch_tensor

TreePath = tuple[Any, ...]
PER_ATTRIBUTE = 10_000  # values that we look at; an attribute may hold a dataset


def iter_leaves(
    tree: Any, path: TreePath = (), above: tuple[int, ...] = ()
) -> Iterator[tuple[TreePath, Any]]:
    """Yield what the dicts, lists, deques and tuples of a tree hold, with its path.

    May leave out scalars.
    """
    if (
        not (isinstance(tree, dict | list | deque) or type(tree) is tuple or is_named_tuple(tree))
        or len(path) > MAX_DEPTH
        or id(tree) in above
    ):
        yield path, tree
    elif not SCALARS.issuperset(map(type, tree.values() if isinstance(tree, dict) else tree)):
        # A loader's thread may change it.
        for key, item in list(tree.items()) if isinstance(tree, dict) else enumerate(list(tree)):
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
        with sys.modules["torch"].inference_mode(target.is_inference()):
            # An expanded tensor refuses a copy.
            once = tuple(slice(None if stride else 1) for stride in target.stride())
            target.detach()[once].copy_(value.detach()[once])
    return True


def fill_in_place(state: Any, given: Any, replaced: Collection[str]) -> Any:
    """Read the saved arrays of ``state`` straight into those of the tree ``given`` that fit, except
    for the ``replaced`` ones.

    Return the state with these in their places.
    """
    skipped = set(replaced)
    taken: dict[SavedArray, Any] = {}
    with ReadBatch() as reads:
        for path, array in iter_leaves(state):
            live = leaf_at(given, path)
            if (
                isinstance(array, SavedArray)
                and array.can_fill(live)
                and live.shape == array.shape
                and format_path(path) not in skipped
            ):
                reads.add(array, taken.setdefault(array, live))
    return replace_arrays(state, taken)


def _fits(target: Any, value: Any) -> bool:
    if not (is_torch_tensor(target) and is_torch_tensor(value)):
        both = isinstance_by_name(target, "numpy.ndarray") and isinstance_by_name(
            value, "numpy.ndarray"
        )
        return (
            both
            and target.flags.writeable
            and (target.shape, target.dtype) == (value.shape, value.dtype)
        )
    if (target.shape, target.dtype, target.layout) != (value.shape, value.dtype, value.layout):
        return False
    mine = inner_tensors(target)
    theirs = inner_tensors(value)
    if not mine and not theirs:
        return True
    # Tensors among the settings of a subclass cannot be compared.
    with contextlib.suppress(RuntimeError):
        alike = (
            type(target) is type(value)
            and mine.keys() == theirs.keys()
            and _settings(target) == _settings(value)
        )
        return alike and all(_fits(tensor, theirs[name]) for name, tensor in mine.items())
    return False


def _settings(tensor: Any) -> Any:
    return (
        tensor.placements
        if isinstance_by_name(tensor, "torch.distributed.tensor.DTensor")
        else tensor.__tensor_flatten__()[1]
    )


class _OriginalArray(NamedTuple):
    path: TreePath
    array: weakref.ref[Any]
    # None: the array cannot stand in for another one, even if nothing else uses it.
    memory: weakref.ref[Any] | None


class OriginalArrays:
    """The arrays in the parts as the script has built them.

    After ``put_back``, it keeps none of them alive.
    """

    def __init__(self, parts: Mapping[str, Any]) -> None:
        self._held = {name: found for name, part in parts.items() if (found := list(_arrays(part)))}
        users = Counter(_address(array) for found in self._held.values() for _, array in found)
        users.update(
            _address(array)
            for part in parts.values()
            if self._held
            for array in _other_arrays(part)
        )
        self._parts = {
            name: [
                _OriginalArray(
                    path,
                    weakref.ref(array),
                    _memory(array) if users[_address(array)] == 1 else None,
                )
                for path, array in found
            ]
            for name, found in self._held.items()
        }

    def replaced(self, parts: Mapping[str, Any]) -> dict[str, list[str]]:
        """Return the paths of the arrays that a restore must leave alone, by part."""
        found = {}
        for name, originals in self._parts.items():
            contents = _contents(parts[name])
            gone = (
                each
                for each in originals
                if (array := each.array()) is None or leaf_at(contents, each.path) is not array
            )
            found[name] = [
                format_path(each.path)
                for each in gone
                if each.memory is None or each.memory() is not None
            ]
        return found

    def guess_replaced(
        self, parts: Mapping[str, Any], in_place: Collection[str]
    ) -> dict[str, list[str]]:
        """Like ``replaced``, for a snapshot that does not list them.

        ``in_place`` names the trees that the script has never replaced.
        """
        found = {}
        for name, held in self._held.items():
            users = Counter(id(array) for _, array in held)
            is_new = is_tree(parts[name]) and name not in in_place
            found[name] = [
                format_path(path)
                for path, array in held
                if is_new or (users[id(array)] > 1 and path[:1] != ("param_groups",))
            ]
        return found

    def put_back(self, parts: dict[str, Any], own: RankLocalState | None) -> dict[str, Any]:
        """Copy the arrays of the restored parts into the originals, and put these in their place.

        Return the parts.
        """
        held, self._held, parts = self._held, {}, dict(parts)
        if own is None:
            return parts
        for name, found in held.items():
            contents = _contents(parts[name])
            replaced = set(own.replaced[name])
            for path, original in found:
                value = leaf_at(contents, path)
                if value is not None:
                    contents = _set_leaf(
                        contents,
                        path,
                        _choose_array(
                            original, value, format_path(path) in replaced, name in own.on_device
                        ),
                    )
            if is_tree(parts[name]):
                parts[name] = contents
        return parts


def _choose_array(original: Any, value: Any, is_replaced: bool, knows_devices: bool) -> Any:
    """Return the original with the restored value, or else that value."""
    if not (is_torch_tensor(original) and is_torch_tensor(value)):
        return original if not is_replaced and write_in_place(original, value) else value
    if value.device != original.device and not knows_devices and not original.is_meta:
        value = value.to(original.device)
    if not is_replaced and value.device == original.device and write_in_place(original, value):
        return original
    trains = (
        original.requires_grad
        and original.is_leaf
        and (type(original), original.dtype) == (type(value), value.dtype)
    )
    return value.requires_grad_() if trains else value


def is_tree(part: Any) -> bool:
    """Whether the part is a plain container or an array, and so its own state."""
    is_container = isinstance(part, dict | list | tuple | deque)
    return (
        is_container or is_torch_tensor(part) or isinstance_by_name(part, "numpy.ndarray")
    ) and not hasattr(part, "state_dict")


def _contents(part: Any) -> Any:
    """Return a tree with the part's own containers."""
    if is_tree(part):
        return part
    if isinstance_by_name(part, "torch.optim.Optimizer"):
        local = (
            part.optim
            if isinstance_by_name(part, "torch.distributed.optim.ZeroRedundancyOptimizer")
            else part
        )
        params = (param for group in local.param_groups for param in group["params"])
        state = {i: getattr(local, "state", {}).get(param) for i, param in enumerate(params)}
        return {
            "state": state,
            "param_groups": [*part.param_groups, *(() if local is part else local.param_groups)],
        }
    if isinstance_by_name(part, "torch.nn.Module"):
        return {name: vars(module) for name, module in part.named_modules()}
    return getattr(part, "__dict__", {})


def _arrays(part: Any) -> Iterator[tuple[TreePath, Any]]:
    """Yield the arrays of a tree or an optimizer.

    Of other objects, yield the tensors on an accelerator, except for weights.
    """
    if is_tree(part):
        return (
            (path, leaf)
            for path, leaf in iter_leaves(part)
            if is_torch_tensor(leaf) or isinstance_by_name(leaf, "numpy.ndarray")
        )
    if isinstance_by_name(part, "torch.optim.Optimizer"):
        return (
            (path, leaf)
            for path, leaf in iter_leaves(_contents(part))
            if is_torch_tensor(leaf) and path[2:3] != ("params",)
        )
    if accelerator_type() is None:
        return iter(())
    # Torchmetrics keeps its state in plain attributes.
    if isinstance_by_name(part, "torch.nn.Module"):
        found: Any = (
            ((name, key), value)
            for name, fields in _contents(part).items()
            for key, value in fields.items()
        )
    else:
        found = _attribute_leaves(_contents(part))
    return (
        (path, leaf)
        for path, leaf in found
        if is_torch_tensor(leaf) and not leaf.is_cpu and not leaf.requires_grad
    )


def _attribute_leaves(fields: Mapping[str, Any]) -> Iterator[tuple[TreePath, Any]]:
    for key, value in list(fields.items()):
        if not (isinstance(value, dict | list | tuple | deque) and len(value) > PER_ATTRIBUTE):
            yield from islice(iter_leaves(value, (key,)), PER_ATTRIBUTE)


def _other_arrays(part: Any) -> list[Any]:
    """Return arrays that ``_arrays`` leaves out, although the part's own ``load_state_dict`` may
    write into them.
    """
    if isinstance_by_name(part, "torch.nn.Module"):
        found = [*part.parameters(), *part.buffers()]
    else:
        loads = hasattr(part, "load_state_dict") and not isinstance_by_name(
            part, "torch.optim.Optimizer"
        )
        values = (
            leaf for _, leaf in _attribute_leaves(getattr(part, "__dict__", {}) if loads else {})
        )
        found = [
            leaf
            for leaf in values
            if isinstance_by_name(leaf, "numpy.ndarray") or (is_torch_tensor(leaf) and leaf.is_cpu)
        ]
    return [
        each
        for each in found
        if not (is_torch_tensor(each) and sys.modules["torch"].nn.parameter.is_lazy(each))
    ]


def _address(array: Any) -> Any:
    return (memory_span(array) or ("", id(array)))[:2]


def _memory(array: Any) -> weakref.ref[Any] | None:
    """Return a reference that lives as long as anything uses the memory of an ordinary array."""
    if not is_torch_tensor(array):
        return weakref.ref(array) if array.flags.owndata else None
    torch = sys.modules["torch"]
    ordinary = (
        type(array) is torch.Tensor
        and array.layout is torch.strided
        and not (array.requires_grad or array.is_inference())
    )
    # The last is NumPy's memory.
    if not ordinary or array._base is not None or not array.untyped_storage().resizable():
        return None
    return weakref.ref(array.untyped_storage()) if array.is_contiguous() else None


def leaf_at(tree: Any, path: TreePath) -> Any:
    """Return the value at ``path``, or None if the tree has no such path."""
    for key in path:
        if isinstance(tree, dict):
            tree = tree.get(key)
        else:
            tree = (
                tree[key]
                if isinstance(tree, list | tuple | deque) and type(key) is int and key < len(tree)
                else None
            )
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
