"""Converts tensor subclasses, such as float8 weights and quantized optimizer state, to nodes of
plain tensors, and back.

It uses ``__tensor_flatten__``, which torch.compile needs too. Nothing is pickled, and a restore
imports nothing.

That method returns the names of a subclass's "inner" tensors, and its "settings": whatever else it
needs to rebuild itself. A checkpoint may come from anyone, so an allowlist limits the classes and
functions that saved settings may name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import is_dataclass
from functools import cache
from typing import Any

import torch
from torch.distributed._functional_collectives import AsyncCollectiveTensor

from keepstep.frameworks.attributes.allowlist import RestoreAllowlist, find_object
from keepstep.frameworks.attributes.kinds import package_of
from keepstep.frameworks.attributes.values import (
    LOAD_ERRORS,
    DisallowedValueError,
    KnownObjects,
    UnsavableValueError,
    ValueLoader,
    ValueNode,
    ValueSaver,
)
from keepstep.frameworks.attributes.watches import WatchFactory
from keepstep.state.arrays import inner_tensors, isinstance_by_name
from keepstep.state.model_files import FolderRelocation, current_folders
from keepstep.state.saved_arrays import load_tree
from keepstep.state.shards import SUBCLASS
from keepstep.state.tree import StateError

PLAIN_TENSOR_TYPES = frozenset({torch.Tensor, torch.nn.Parameter})


def flatten_subclass(
    tensor: Any, whole: torch.Tensor, convert: Callable[[torch.Tensor], Any]
) -> Any:
    """Return a node for a tensor subclass, with ``convert`` applied to each plain tensor inside.

    For a plain tensor, return ``convert(tensor)``. ``whole`` is the DTensor of which the tensor is
    a shard, or else the tensor itself. Raises StateError.
    """
    if isinstance(tensor, AsyncCollectiveTensor):
        tensor = tensor.wait()
    inner = inner_tensors(tensor)
    if not inner:
        return convert(tensor)
    kind = type(tensor)
    (names, settings) = tensor.__tensor_flatten__()
    try:
        non_tensor_names = [name for name in names if name not in inner]
        if non_tensor_names:
            raise UnsavableValueError(getattr(tensor, non_tensor_names[0]))
        saved_settings = _save_settings(tensor, settings)
    except UnsavableValueError as error:
        bad_type = error.value if isinstance(error.value, type) else type(error.value)
        raise StateError(
            f"a {kind.__module__}.{kind.__qualname__} cannot be saved, "
            f"because its __tensor_flatten__ returns a {bad_type.__qualname__}. "
            "Return only numbers, strings, data types, enums, "
            "and containers or dataclasses of those"
        ) from None
    # An inner tensor may be a subclass too. It stands for a shard of ``whole`` only if it has the
    # shape of this tensor. Others, such as scales, count as whole themselves.
    inner_nodes = {
        name: flatten_subclass(
            inner_tensor, whole if inner_tensor.shape == tensor.shape else inner_tensor, convert
        )
        for name, inner_tensor in inner.items()
    }
    return {
        SUBCLASS: [kind.__module__, kind.__qualname__],
        "shape": list(whole.shape),
        "stride": list(whole.stride()),
        "dtype": str(tensor.dtype).removeprefix("torch."),
        "settings": saved_settings,
        "inner": inner_nodes,
    }


def _save_settings(tensor: torch.Tensor, settings: Any) -> ValueNode:
    """Return a node for the settings that the tensor's ``__tensor_flatten__`` has returned."""
    kind: type = type(tensor)
    try:
        return ValueSaver(KnownObjects({}), _allowlist_of(kind)).save(settings, "")
    except DisallowedValueError:
        # The settings name something that is not on the allowlist yet. The script has built this
        # tensor, so we can allow it. That is slow, so we do it only after a failure.
        allow_settings(tensor)
        return ValueSaver(KnownObjects({}), _allowlist_of(kind)).save(settings, "")


def allow_settings(tensor: Any) -> None:
    """Let saved state name the classes and functions in the settings of a tensor that the script
    has built.
    """
    kind: type = type(tensor)
    inner = inner_tensors(tensor)
    if inner and not isinstance_by_name(tensor, "torch.distributed.tensor.DTensor"):
        _, settings = tensor.__tensor_flatten__()
        # We need only the side effect: watching a value adds its types to the allowlist.
        WatchFactory(KnownObjects({}), _allowlist_of(kind)).watch(settings)
    for each in inner.values():
        allow_settings(each)


def unflatten_subclass(
    node: dict[str, Any], inner: dict[str, Any], shape: Sequence[int]
) -> torch.Tensor:
    """Return the subclass of ``node`` around the tensors ``inner``.

    ``shape`` differs from the node's for a shard. Raises StateError.
    """
    name = ".".join(node[SUBCLASS])
    try:
        kind = find_object(node[SUBCLASS])
        if not (
            isinstance(kind, type)
            and issubclass(kind, torch.Tensor)
            and hasattr(kind, "__tensor_unflatten__")
        ):
            raise StateError(
                f"it was saved as a {name}, which is not a tensor class with __tensor_unflatten__"
            )
        # Settings refer to no other saved object, and we change no file paths in them.
        settings = ValueLoader(
            KnownObjects({}), _allowlist_of(kind), FolderRelocation(current_folders())
        ).load(load_tree(node["settings"]), "")
    except LOAD_ERRORS as error:
        module_name = node[SUBCLASS][0]
        missing = module_name if module_name not in sys.modules else error
        raise StateError(
            f"it was saved as a {name}, which needs {missing}. Import that before run.restore"
        ) from error
    # The saved strides are those of the whole tensor. A shard gets contiguous ones.
    stride = (
        node["stride"]
        if list(shape) == node["shape"]
        else torch.empty(tuple(shape), device="meta").stride()
    )
    tensor: torch.Tensor = kind.__tensor_unflatten__(
        inner, settings, torch.Size(shape), tuple(stride)
    )
    if tensor.shape != tuple(shape):
        raise StateError(f"a {name} works only with the number of ranks that saved it")
    return tensor


class _SettingsAllowlist(RestoreAllowlist):
    """An allowlist that also has the dataclasses and named tuples of a tensor's package.

    Its code may take them as arguments and never name them.
    """

    def may_build(self, kind: Any) -> bool:
        """Return whether saved settings may create an object of the class ``kind``."""
        is_setting = (
            isinstance(kind, type)
            and (is_dataclass(kind) or issubclass(kind, tuple))
            # A finalizer would run with fields that the checkpoint has chosen.
            and not hasattr(kind, "__del__")
        )
        return (is_setting and package_of(kind) in self.packages) or super().may_build(kind)


@cache
def _allowlist_of(kind: type) -> RestoreAllowlist:
    """Return what the saved settings of this tensor class may name."""
    # Trust the class's own package, unless that is torch: it has classes that compile and run code.
    allowlist = _SettingsAllowlist({package_of(kind)} - {"torch"})
    allowlist.add_type(kind)
    return allowlist
