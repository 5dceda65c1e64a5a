"""Shows whether functions remember anything between calls, by a digest of all that they can reach.

Pickle walks the objects, also those of native code. We add what it only names: closures, globals,
classes and modules.
"""

from __future__ import annotations

import dis
import gc
import logging
import pickle
import sys
from abc import ABC
from functools import cache, cached_property
from importlib.util import resolve_name
from types import (
    CellType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

import torch
import xxhash

from keepstep.state.arrays import isinstance_by_name

MAX_BYTES = 32 << 20
# Their globals and classes remember no samples. Their objects may.
_LIBRARIES = {
    *sys.stdlib_module_names,
    "torch",
    "torchvision",
    "torchaudio",
    "numpy",
    "pandas",
    "pyarrow",
    "PIL",
    "regex",
    "keepstep",
}
_LIBRARIES |= {
    "datasets",
    "transformers",
    "accelerate",
    "trl",
    "lightning",
    "pytorch_lightning",
    "tokenizers",
    "tiktoken",
    "sentencepiece",
}
# These change, but only in their caches or through training. Reading the stream again would not
# bring that back.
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


def digest_reachable_state(value: Any) -> tuple[int, int] | None:
    """Return a digest that is valid in this process, and the bytes that it covers.

    None if a part is too large or cannot be read.
    """
    digest = _DigestSink()
    try:
        _ReachabilityPickler(digest, protocol=5).dump(value)
    except Exception:  # any object may refuse in its own way
        return None
    return digest.hash.intdigest(), digest.size


class _DigestSink:
    def __init__(self) -> None:
        self.hash = xxhash.xxh3_64()
        self.size = 0

    def write(self, data: Any) -> None:
        self.size += memoryview(data).nbytes
        if self.size > MAX_BYTES:
            raise OverflowError
        self.hash.update(data)


class _ReachabilityPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        # Pickle may copy it first.
        if isinstance_by_name(value, "numpy.ndarray") and value.nbytes > MAX_BYTES:
            raise OverflowError
        held = None if value is tuple else _held_by(value)
        # A state may contain cycles, unlike arguments.
        return NotImplemented if held is None else (tuple, (), held)


def _held_by(value: Any) -> list[Any] | None:
    """Return what the value holds; None if pickle finds all of it."""
    if isinstance_by_name(value, *_IGNORED) or isinstance(
        value, logging.Logger | logging.LoggerAdapter | MemberDescriptorType
    ):
        return []
    if isinstance(value, FunctionType):
        used = (
            []
            if _is_library(value.__globals__.get("__name__"))
            else _globals(value.__code__, value.__globals__)
        )
        return [used, value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
    if isinstance(value, ModuleType):
        return [] if _is_library(value.__name__) else _members(value)
    if isinstance(value, type):
        return [] if _is_library(value.__module__) else [value.__bases__, _members(value)]
    if isinstance(
        value,
        (CellType, MethodType, MappingProxyType, property, staticmethod, classmethod, type(_names)),
    ):
        return gc.get_referents(value)
    if isinstance(value, cached_property):
        return [value.func]
    if isinstance(value, torch.Tensor):
        return [value.detach().numpy()]
    hides = isinstance(
        getattr(type(value), "__getstate__", None), FunctionType
    ) and not _is_library(type(value).__module__)
    return [type(value), vars(value), value.__getstate__()] if hides else None


def _is_library(module: Any) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES


def _members(owner: Any) -> list[Any]:
    # Python 3.14 adds these functions.
    members = (item for item in vars(owner).items() if not item[0].startswith("__annotate"))
    return [
        value
        for name, value in members
        if callable(value) or not (name.startswith("__") or name in vars(ABC))
    ]


def _globals(code: CodeType, space: dict[str, Any]) -> list[Any]:
    variables, imports = _names(code)
    modules = [resolve_name(name, space.get("__package__")) for name in imports]
    nested = [_globals(each, space) for each in code.co_consts if isinstance(each, CodeType)]
    return [
        *map(space.get, variables),
        *(sys.modules.get(name) for name in modules if not _is_library(name)),
        *nested,
    ]


@cache
def _names(code: CodeType) -> tuple[list[str], list[str]]:
    """Return the globals that the code reads, and the modules that it imports."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    imports = [
        "." * steps[i - 2].argval + step.argval
        for i, step in enumerate(steps)
        if step.opname == "IMPORT_NAME"
    ]
    return [step.argval for step in steps if step.opname == "LOAD_GLOBAL"], imports
