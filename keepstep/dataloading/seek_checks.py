"""The three checks that make a seek in a stream exact.

A checksum of the samples shows whether a seek has reached the right place.

A digest of all that the map and filter functions can reach shows whether they remember anything of
the skipped samples. Pickle walks the objects, also those of native code. We add what it only names:
closures, globals, classes and modules, except those of the well-known libraries in ``_LIBRARIES``.

A watch notices draws from the global random generators, which a seek would not repeat.
"""

from __future__ import annotations

import dis
import gc
import logging
import marshal
import os
import pickle
import random
import sys
import zlib
from abc import ABC
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, cached_property
from importlib.util import resolve_name
from pathlib import Path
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

from keepstep.protocol.notes import leave_note
from keepstep.protocol.reasons import EventReason
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.tree import StateError
from keepstep.system.accelerators.vendors import accelerator_type
from keepstep.system.xxh3 import Xxh3


def global_generator_states() -> dict[str, Any]:
    """Return the states of the global generators of Python, NumPy and torch, as far as these are
    loaded.
    """
    states: dict[str, Any] = {"python": random.getstate()}
    numpy = sys.modules.get("numpy.random")
    if numpy:
        # The state mixes an array with plain values. Bytes and texts can be compared with ``!=``.
        states["numpy"] = [
            getattr(value, "tobytes", value.__repr__)() for value in numpy.get_state()
        ]
    torch = sys.modules.get("torch")
    if torch:
        states["torch"] = torch.get_rng_state().numpy().tobytes()
    accelerator = accelerator_type()
    if accelerator:
        device_module = sys.modules["torch"].get_device_module(accelerator)
        if hasattr(device_module, "is_initialized") and device_module.is_initialized():
            # Read all devices, because each thread has its own current one.
            states[accelerator] = [
                device_module.get_rng_state(index).numpy().tobytes()
                for index in range(device_module.device_count())
            ]
    return states


def has_drawn(before: dict[str, Any] | None, now: dict[str, Any]) -> bool:
    """Return whether a generator has moved between two results of ``global_generator_states``."""
    return before is not None and any(state != now[name] for name, state in before.items())


def warn_from_spawned_worker(warning: str) -> None:
    """Print a warning in a loader's worker that is not a fork, and leave it for the agent.

    Only forks inherit the ``Run`` through which we usually warn. From Python 3.14 on, workers are
    not forks by default.
    """
    text = warning.format(name="a loader")
    print(f"keepstep: {text}", file=sys.stderr, flush=True)
    shm = os.environ.get("KEEPSTEP_SHM")
    if shm:
        leave_note(
            Path(shm),
            int(os.environ.get("KEEPSTEP_RANK", 0)),
            EventReason.STATE_NOT_SAVED,
            text,  # the key: of the notes with the same key, only the first is kept
            text,
        )


class SeekFailed(StateError):
    """After a seek, a stream gave other samples than before."""

    def __init__(self, *_: Any) -> None:  # a loader's worker passes its traceback
        super().__init__(
            "KeepStep: The stream does not fit the state that the script has loaded into it. "
            "Keep its files and seed unchanged"
        )


def update_checksum(value: Any, checksum: int) -> int:
    """Add the texts, numbers, arrays and images of a sample to ``checksum``.

    First turn mappings, tensors, arrays and images into lists or bytes. Then hash plain values at
    once, and other lists item by item. Objects of any other type are left out.
    """
    if isinstance(value, Mapping):
        value = list(value.values())
    elif isinstance(value, torch.Tensor) and value.layout is torch.strided and not value.is_nested:
        stride = value.numel() // 256 | 1  # an odd stride that samples a few hundred elements
        value = value.flatten()[::stride].tolist()
    elif hasattr(value, "tobytes"):
        with suppress(OSError):  # a damaged image, which the stream may filter out later
            holds_objects = getattr(value, "dtype", None) == "O"  # its bytes are only addresses
            value = value.tolist() if holds_objects else value.tobytes()
    if isinstance(value, list | tuple) and not set(map(type, value)) <= {int, float, str}:
        for item in value:
            checksum = update_checksum(item, checksum)
        return checksum
    is_plain = type(value) in (list, tuple, int, float, str, bytes)
    # Use version 2 of marshal's format, because later ones depend on reference counts.
    return zlib.crc32(marshal.dumps(value, 2), checksum) if is_plain else checksum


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
    "keepstep.run.api.Run",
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
    """A file for pickle that only hashes. Raises OverflowError beyond ``MAX_BYTES``."""

    def __init__(self) -> None:
        self.hash = Xxh3()
        self.size = 0

    def write(self, data: Any) -> None:
        self.size += memoryview(data).nbytes
        if self.size > MAX_BYTES:
            raise OverflowError
        self.hash.update(data)


class _ReachabilityPickler(pickle.Pickler):
    """Also writes what pickle would only name or leave out. Its output is hashed, never loaded."""

    def reducer_override(self, value: Any) -> Any:
        """Have pickle write a value's hidden contents in its place, as the state of a dummy tuple.

        ``NotImplemented`` lets pickle handle the value as usual.
        """
        # Check the size now, because pickle may copy the array before it writes it.
        if isinstance_by_name(value, "numpy.ndarray") and value.nbytes > MAX_BYTES:
            raise OverflowError
        # Pickle also asks about the class of our dummy. Replacing that too would never end.
        if value is tuple:
            return NotImplemented
        contents = _find_hidden_contents(value)
        if contents is None:
            return NotImplemented
        # Pass the contents as the object's state: that may contain cycles, unlike arguments.
        return tuple, (), contents


def _find_hidden_contents(value: Any) -> list[Any] | None:
    """Return the objects to hash in place of ``value``, or None if pickle finds all of them.

    An empty list means that the value is left out of the digest.
    """
    # Leave out tokenizers, trainers and loggers. They hold no samples, but change for other
    # reasons, which would look like a memory of samples. A member descriptor holds no value itself.
    if isinstance_by_name(value, *_IGNORED) or isinstance(
        value, logging.Logger | logging.LoggerAdapter | MemberDescriptorType
    ):
        return []
    # For a function, module or class, pickle writes only the name.
    if isinstance(value, FunctionType):
        used = (
            []
            if _is_library(value.__globals__.get("__name__"))
            else _list_used_globals(value.__code__, value.__globals__)
        )
        return [used, value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
    if isinstance(value, ModuleType):
        return [] if _is_library(value.__name__) else _list_members(value)
    if isinstance(value, type):
        return [] if _is_library(value.__module__) else [value.__bases__, _list_members(value)]
    cached_function = type(_read_globals_and_imports)  # the type that ``functools.cache`` returns
    # Pickle cannot write these wrappers, or writes only a name. The garbage collector knows what
    # they hold.
    if isinstance(
        value,
        (
            CellType,
            MethodType,
            MappingProxyType,
            property,
            staticmethod,
            classmethod,
            cached_function,
        ),
    ):
        return gc.get_referents(value)
    if isinstance(value, cached_property):
        return [value.func]
    if isinstance(value, torch.Tensor):
        return [value.detach().numpy()]
    # A script's own ``__getstate__`` may hide fields from pickle.
    has_own_getstate = isinstance(getattr(type(value), "__getstate__", None), FunctionType)
    if has_own_getstate and not _is_library(type(value).__module__):
        return [type(value), vars(value), value.__getstate__()]
    return None


def _is_library(module: Any) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES


def _list_members(owner: type | ModuleType) -> list[Any]:
    """Return the functions and variables of a class or module, without Python's bookkeeping."""
    members = []
    for name, value in vars(owner).items():
        if name.startswith("__annotate"):  # Python 3.14 adds these functions
            continue
        # Bookkeeping is an entry such as ``__doc__`` or ``_abc_impl``. Methods such as ``__call__``
        # stay, because they can reach state.
        is_bookkeeping = name.startswith("__") or name in vars(ABC)
        if callable(value) or not is_bookkeeping:
            members.append(value)
    return members


def _list_used_globals(code: CodeType, namespace: dict[str, Any]) -> list[Any]:
    """Return the globals that the code and its inner functions read, and the modules they import.

    Imported libraries are left out.
    """
    variables, imports = _read_globals_and_imports(code)
    modules = [resolve_name(name, namespace.get("__package__")) for name in imports]
    nested = [
        _list_used_globals(each, namespace) for each in code.co_consts if isinstance(each, CodeType)
    ]
    return [
        *map(namespace.get, variables),
        *(sys.modules.get(name) for name in modules if not _is_library(name)),
        *nested,
    ]


@cache
def _read_globals_and_imports(code: CodeType) -> tuple[list[str], list[str]]:
    """Return the globals that the code reads, and the modules that it imports."""
    # EXTENDED_ARG is only a prefix for large arguments, and would upset the counting below.
    instructions = [
        instruction
        for instruction in dis.get_instructions(code)
        if instruction.opname != "EXTENDED_ARG"
    ]
    # The instruction two before an import loads its level: the number of leading dots.
    imports = [
        "." * instructions[i - 2].argval + instruction.argval
        for i, instruction in enumerate(instructions)
        if instruction.opname == "IMPORT_NAME"
    ]
    return [
        instruction.argval for instruction in instructions if instruction.opname == "LOAD_GLOBAL"
    ], imports
