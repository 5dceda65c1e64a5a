"""Sorts the objects that attributes hold: helpers whose fields are state, and tools such as loggers
that have none to save.
"""

from __future__ import annotations

import csv
import io
import linecache
import re
import sys
import types
import weakref
from collections import deque
from collections.abc import Collection
from functools import cache, partial
from pathlib import PurePath
from typing import Any

import numpy as np

from keepstep.accelerators.torch_build import accelerator_type
from keepstep.state.tree import SCALARS, is_array

CONTAINERS = (list, tuple, dict, set, frozenset, deque)
TRAINERS = frozenset(
    {"lightning", "pytorch_lightning", "lightning_fabric", "transformers", "accelerate"}
)
KERAS = frozenset({"keras", "tf_keras"})
# Objects of these packages are connections, displays or settings. The script or its hooks create
# them again.
_TOOLS = TRAINERS | {
    "keepstep",
    "logging",
    "threading",
    "_thread",
    "concurrent",
    "multiprocessing",
    "queue",
    "socket",
    "csv",
    "tempfile",
    "re",
    "tqdm",
    "rich",
    "loguru",
    "matplotlib",
    "psutil",
    "fsspec",
    "tokenizers",
    "datasets",
    "omegaconf",
    "deepspeed",
    "wandb",
    "mlflow",
    "tensorboard",
    "tensorboardX",
    "comet_ml",
    "neptune",
    "clearml",
    "aim",
    "dvclive",
    "trackio",
    "swanlab",
}
_TOOL_MODULES = (
    "torch.utils.",
    "torch.accelerator",
    "torch.profiler",
    "torch.distributed.",
    "tensorflow.python.ops.summary",
)
_CSV_TYPES = (type(csv.reader([])), type(csv.writer(io.StringIO())), type(csv.reader([]).dialect))
FUNCTIONS = (types.FunctionType, types.BuiltinFunctionType, type)
_TOOL_TYPES = (
    *FUNCTIONS,
    types.MethodType,
    types.ModuleType,
    io.IOBase,
    np.ufunc,
    partial,
    weakref.ref,
)
# A search that begins with a literal is much faster.
_ASSIGNED = re.compile(r"self\.(?<=\bself\.)(\w+)(?:: [^=\n]+)? = ")


def package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def is_module(value: Any) -> bool:
    """Whether it is a torch module."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def has_state_dict(value: Any) -> bool:
    """Return whether it has ``state_dict`` and ``load_state_dict``, and is not a torch module."""
    return (
        hasattr(type(value), "state_dict")
        and hasattr(type(value), "load_state_dict")
        and not is_module(value)
    )


def is_tool(value: Any) -> bool:
    """Whether the value is a tool rather than training state, such as a function, a file, a tracker
    or a dataset.
    """
    kind: type = type(value)
    return isinstance(value, _TOOL_TYPES) or (
        not is_module(value) and not isinstance(value, CONTAINERS) and is_tool_type(kind)
    )


@cache
def is_tool_type(kind: type) -> bool:
    """Return whether objects of this class are tools, such as loggers, without state to save."""
    if kind in _CSV_TYPES:
        return True
    # The user's own callback may hold state, although its base class belongs to a tool.
    is_users_callback = package_of(kind) not in _TOOLS and any(
        package_of(base) in _TOOLS and base.__name__.endswith("Callback") for base in kind.__mro__
    )
    if is_users_callback:
        return False
    return any(
        package_of(base) in _TOOLS
        or str(base.__module__).startswith(_TOOL_MODULES)
        or _is_device_object(base)
        for base in kind.__mro__
    )


def _is_device_object(kind: type) -> bool:
    """Whether it is a stream, an event, a graph or the like of the accelerator.

    The gradient scaler, in ``torch.<accelerator>.amp``, does not count, because it is state.
    """
    torch = sys.modules.get("torch")
    if torch is None:
        return False
    if kind in (torch.Stream, torch.Event):
        return True
    accelerator = accelerator_type()
    module = f"{kind.__module__}."
    return (
        accelerator is not None
        and module.startswith(f"torch.{accelerator}.")
        and ".amp." not in module
    )


def is_helper(value: Any, packages: Collection[str]) -> bool:
    """Whether the fields of an object are its state.

    ``packages`` count as the user's code even if they are installed. An object of another package
    qualifies only if it holds nothing but data, as a meter does. It may be a client or a cache
    otherwise.
    """
    kind: Any = type(value)
    if is_module(value) or kind is types.SimpleNamespace:
        return True
    # A restore creates the object with ``object.__new__``, so it must not need another one.
    if kind.__new__ is not object.__new__ or kind is object or is_tool(value):
        return False
    if package_of(kind) in packages or not _is_installed(kind):
        return True
    return all(map(_is_data, fields_of(value).values()))


def _is_data(value: Any) -> bool:
    return (
        type(value) in SCALARS
        or isinstance(value, (*CONTAINERS, PurePath))
        or is_array(value, type(value))
        or is_module(value)
    )


@cache
def _is_installed(kind: type) -> bool:
    """Return whether the class comes from an installed package or from the standard library."""
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    return "-packages/" in file or (
        package_of(kind) in sys.stdlib_module_names
        and (not file or file.startswith(sys.base_prefix))
    )


def fields_of(value: Any, weights: bool = True) -> dict[Any, Any]:
    """Return the attributes of an object, or the items of a dict, list or tuple.

    For a torch module, torch's own bookkeeping is left out. With ``weights=False``, so are its
    children, its training mode and all that its ``state_dict`` has, because those are saved
    elsewhere. What remains are its plain attributes, and the buffers that are not persistent.
    """
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    kind: type = type(value)
    attributes = getattr(value, "__dict__", {})
    if not is_module(value):
        slots = {name: getattr(value, name) for name in _slots(kind) if hasattr(value, name)}
        return attributes | slots
    internal_names = module_internals()
    plain_attributes = {
        name: item for name, item in attributes.items() if name not in internal_names
    }
    if weights:
        return {
            **plain_attributes,
            "training": value.training,
            **value._parameters,
            **value._buffers,
            **value._modules,
        }
    return plain_attributes | {
        name: value._buffers[name]
        for name in value._non_persistent_buffers_set
        if name in value._buffers
    }


def set_field(owner: Any, name: Any, value: Any) -> None:
    if isinstance(owner, dict | list):
        owner[name] = value
    elif is_module(owner):
        setattr(owner, name, value)
    else:
        object.__setattr__(owner, name, value)  # a dataclass may be frozen


@cache
def _slots(kind: type) -> list[str]:
    members = (
        member
        for base in kind.__mro__
        for member in vars(base).values()
        if isinstance(member, types.MemberDescriptorType)
    )
    return [member.__name__ for member in members if not member.__name__.startswith("__")]


@cache
def module_internals() -> frozenset[str]:
    """Return the names of the attributes that torch itself gives every module."""
    return frozenset(vars(sys.modules["torch"].nn.Module())) | {"_compiled_call_impl"}


def find_library_attributes(packages: frozenset[str], owner: Any) -> frozenset[str]:
    """Return the names of the attributes that ``owner``'s base classes from ``packages`` assign.

    Callers use them to tell a library's attributes from those of the user's subclass. The model
    classes of ``transformers`` do not count as library here.
    """
    bases: list[type] = [base for base in type(owner).__mro__ if package_of(base) in packages]
    return frozenset().union(
        *(
            _find_assigned_names(base)
            for base in bases
            if not base.__module__.startswith("transformers.models.")
        )
    )


@cache
def _find_assigned_names(kind: type) -> frozenset[str]:
    """Return each ``name`` for which the source text of the class has ``self.name = ...``."""
    # Parsing the source or its bytecode would slow down every restart.
    source = "".join(
        linecache.getlines(getattr(sys.modules.get(kind.__module__), "__file__", None) or "")
    )
    _, _, after_header = source.partition(f"\nclass {kind.__name__}(")
    if not after_header:
        _, _, after_header = source.partition(f"\nclass {kind.__name__}:")
    class_body, _, _ = after_header.partition("\nclass ")
    return frozenset(_ASSIGNED.findall(class_body))
