"""Converts tensor subclasses, such as float8 weights and quantized optimizer state, to nodes of
plain tensors, and back.

It uses ``__tensor_flatten__``, which torch.compile needs too. Nothing is pickled, and a restore
imports nothing.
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

PLAIN = frozenset({torch.Tensor, torch.nn.Parameter})


def flatten_subclass(
    tensor: Any, whole: torch.Tensor, convert: Callable[[torch.Tensor], Any]
) -> Any:
    """Return a node for a subclass, with ``convert`` of each tensor inside.

    Return ``convert(tensor)`` for any other tensor.

    ``whole`` is the DTensor of which it is a shard, or else the tensor itself. Raises StateError.
    """
    if isinstance(tensor, AsyncCollectiveTensor):
        tensor = tensor.wait()
    inner = inner_tensors(tensor)
    if not inner:
        return convert(tensor)
    kind = type(tensor)
    (names, settings) = tensor.__tensor_flatten__()
    try:
        others = [name for name in names if name not in inner]
        if others:
            raise UnsavableValueError(getattr(tensor, others[0]))
        saved = _save_settings(tensor, settings)
    except UnsavableValueError as error:
        found = error.value if isinstance(error.value, type) else type(error.value)
        raise StateError(
            f"a {kind.__module__}.{kind.__qualname__} cannot be saved, "
            f"because its __tensor_flatten__ returns a {found.__qualname__}. "
            "Return only numbers, strings, data types, enums, "
            "and containers or dataclasses of those"
        ) from None
    nodes = {
        name: flatten_subclass(each, whole if each.shape == tensor.shape else each, convert)
        for name, each in inner.items()
    }
    form = {
        "shape": list(whole.shape),
        "stride": list(whole.stride()),
        "dtype": str(tensor.dtype).removeprefix("torch."),
    }
    return {
        SUBCLASS: [kind.__module__, kind.__qualname__],
        **form,
        "settings": saved,
        "inner": nodes,
    }


def _save_settings(tensor: Any, settings: Any) -> ValueNode:
    kind: type = type(tensor)
    try:
        return ValueSaver(KnownObjects({}), _allowlist_of(kind)).save(settings, "")
    except DisallowedValueError:  # only then, because it is slow
        allow_settings(tensor)
        return ValueSaver(KnownObjects({}), _allowlist_of(kind)).save(settings, "")


def allow_settings(tensor: Any) -> None:
    """Let saved state name the classes and functions in the settings of a tensor that the script
    has built.
    """
    kind: type = type(tensor)
    inner = inner_tensors(tensor)
    if inner and not isinstance_by_name(tensor, "torch.distributed.tensor.DTensor"):
        WatchFactory(KnownObjects({}), _allowlist_of(kind)).watch(tensor.__tensor_flatten__()[1])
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
        settings = ValueLoader(
            KnownObjects({}), _allowlist_of(kind), FolderRelocation(current_folders())
        ).load(load_tree(node["settings"]), "")
    except LOAD_ERRORS as error:
        missing = node[SUBCLASS][0] if node[SUBCLASS][0] not in sys.modules else error
        raise StateError(
            f"it was saved as a {name}, which needs {missing}. Import that before run.restore"
        ) from error
    stride = (
        node["stride"]
        if list(shape) == node["shape"]
        else torch.empty(tuple(shape), device="meta").stride()
    )
    made: torch.Tensor = kind.__tensor_unflatten__(
        inner, settings, torch.Size(shape), tuple(stride)
    )
    if made.shape != tuple(shape):
        raise StateError(f"a {name} works only with the number of ranks that saved it")
    return made


class _SettingsAllowlist(RestoreAllowlist):
    """An allowlist that also has the dataclasses and named tuples of a tensor's package.

    Its code may take them as arguments and never name them.
    """

    def may_build(self, kind: Any) -> bool:
        is_setting = (
            isinstance(kind, type)
            and (is_dataclass(kind) or issubclass(kind, tuple))
            and not hasattr(kind, "__del__")
        )
        return (is_setting and package_of(kind) in self.packages) or super().may_build(kind)


@cache
def _allowlist_of(kind: type) -> RestoreAllowlist:
    # torch has classes that compile and run code.
    allowlist = _SettingsAllowlist({package_of(kind)} - {"torch"})
    allowlist.add_type(kind)
    return allowlist
