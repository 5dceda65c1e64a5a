"""Shows whether functions remember anything between calls, by a digest of all that they can reach.

Pickle walks the objects, also those of native code. We add what it only names: closures, globals, classes and modules. We do not
know which globals a function uses, so all of its module count.
"""

from __future__ import annotations

import logging
import pickle
import sys
from abc import ABC
from functools import cache, cached_property
from types import CellType, FunctionType, MappingProxyType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import torch
import xxhash

from keepstep.frameworks.arrays import is_a
from keepstep.rank.user_code import is_user_file

MAX_BYTES = 32 << 20
_CACHED_FUNCTION = type(cache(int))
# These change, but only in their caches or through training. Reading the stream again would not bring that back.
_IGNORED = (
    "transformers.tokenization_utils_base.PreTrainedTokenizerBase",
    "tokenizers.Tokenizer",
    "tiktoken.core.Encoding",
    "datasets.iterable_dataset.IterableDataset",
    "datasets.arrow_dataset.Dataset",
    "lightning.pytorch.trainer.trainer.Trainer",
    "pytorch_lightning.trainer.trainer.Trainer",
    "keepstep.run.Run",
)
# Globals that belong to training.
_TRAINING = ("torch.nn.Module", "torch.optim.Optimizer", "torch.utils.data.DataLoader", "transformers.trainer.Trainer")


def memory_of(value: Any) -> tuple[int, int] | None:
    """Return a digest that is valid in this process, and the bytes that it covers. None if a part is too large or cannot be read."""
    digest = _Digest()
    try:
        _Walker(digest, protocol=5).dump(value)
    except Exception:  # any object may refuse in its own way
        return None
    return digest.hash.intdigest(), digest.size


class _Digest:
    def __init__(self) -> None:
        self.hash, self.size = xxhash.xxh3_64(), 0

    def write(self, data: Any) -> None:
        self.size += memoryview(data).nbytes
        if self.size > MAX_BYTES:
            raise OverflowError
        self.hash.update(data)


class _Walker(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if is_a(value, "numpy.ndarray") and value.nbytes > MAX_BYTES:  # pickle may copy it first
            raise OverflowError
        held = None if value is tuple else _held_by(value)
        return NotImplemented if held is None else (tuple, (), held)  # a state may contain cycles, unlike arguments


def _held_by(value: Any) -> list[Any] | None:
    """Return what the value holds; None if pickle finds all of it."""
    if is_a(value, *_IGNORED) or isinstance(value, logging.Logger | logging.LoggerAdapter | MemberDescriptorType):
        return []
    if isinstance(value, FunctionType):
        module = sys.modules.get(value.__globals__.get("__name__", ""))
        is_loaded = getattr(module, "__dict__", None) is value.__globals__  # then pickle visits its globals only once
        used = module if is_loaded or _is_library(value.__globals__.get("__name__")) else _globals(value.__globals__)
        return [used, value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
    if isinstance(value, ModuleType):
        return [] if _is_library(value.__name__) else _globals(vars(value))
    if isinstance(value, type):
        return [] if _is_library(value.__module__) else [value.__bases__, _members(vars(value))]
    if isinstance(value, CellType):
        return [] if value == CellType() else [value.cell_contents]
    if isinstance(value, MethodType | staticmethod | classmethod):
        return [value.__func__, getattr(value, "__self__", None)]
    if isinstance(value, MappingProxyType):
        return [dict(value)]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, _CACHED_FUNCTION):  # it hides its results, so each call counts as a change
        return [] if _is_library(value.__module__) else [value.cache_info()]
    if isinstance(value, cached_property):
        return [value.func]
    if isinstance(value, torch.Tensor):
        return [value.detach().numpy()]
    hides = isinstance(getattr(type(value), "__getstate__", None), FunctionType) and not _is_library(type(value).__module__)
    return [type(value), vars(value), value.__getstate__()] if hides else None


def _is_library(module: Any) -> bool:
    """The globals and classes of a library remember no samples. Its objects may."""
    file = getattr(sys.modules.get(module), "__file__", None)
    return module != "__main__" and not (file and is_user_file(file))


def _members(space: Any) -> list[Any]:
    members = (item for item in space.items() if not item[0].startswith("__annotate"))  # Python 3.14 adds these functions
    return [value for name, value in members if callable(value) or not (name.startswith("__") or name in vars(ABC))]


def _globals(space: dict[str, Any]) -> list[Any]:
    return [value for value in _members(space) if not is_a(value, *_TRAINING)]
