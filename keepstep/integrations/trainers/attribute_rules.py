"""Decides which attributes are the script's state, and which ones a restore may set."""

from __future__ import annotations

import csv
import inspect
import io
import os
import sys
from functools import cache, cached_property, partial
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any

from keepstep.patches.lightning import LIGHTNING_ATTRIBUTES
from keepstep.patches.transformers import TRANSFORMERS_ATTRIBUTES
from keepstep.state.arrays import is_array, isinstance_by_name
from keepstep.state.plain_values import CONTAINERS
from keepstep.state.tree import SCALARS

LIGHTNING = frozenset({"lightning", "pytorch_lightning"})
TRAINERS = LIGHTNING | {"lightning_fabric", "transformers", "accelerate"}
KERAS = frozenset({"keras", "tf_keras"})
_SET_BY_KERAS = frozenset({"params", "model", "_model", "progbar"})
# Objects from these modules are connections, displays or settings, which the script creates again.
_TOOL_MODULES = tuple(
    f"{name}."
    for name in (
        *TRAINERS,
        *("keepstep", "deepspeed", "datasets", "tokenizers", "omegaconf", "fsspec", "psutil"),
        *("threading", "_thread", "concurrent", "multiprocessing", "queue", "socket", "weakref"),
        *("logging", "loguru", "csv", "tempfile", "re", "tqdm", "rich", "matplotlib"),
        *("wandb", "mlflow", "comet_ml", "neptune", "clearml", "aim", "dvclive", "trackio"),
        *("swanlab", "tensorboard", "tensorboardX", "tensorflow.python.ops.summary_ops_v2"),
        *("torch.utils", "torch.profiler", "torch.distributed", "kernels"),
    )
)
_CSV_WRITER = type(csv.writer(io.StringIO()))
_DEVICE_TOOLS = ("Stream", "Event", "Graph")
# These callbacks write and delete files at the paths in their attributes.
_FILE_WRITERS = (
    *(f"{name}.callbacks.Checkpoint" for name in ("lightning.pytorch", "pytorch_lightning")),
    *(
        f"{package}.callbacks.{name}"
        for package in KERAS
        for name in ("ModelCheckpoint", "CSVLogger", "TensorBoard", "BackupAndRestore")
    ),
)


def package_of(value: Any) -> str:
    """Return the package that defines a class or a function."""
    return str(value.__module__).partition(".")[0]


def is_module(value: Any) -> bool:
    return isinstance_by_name(value, "torch.nn.Module")


def is_callback(kind: type) -> bool:
    return any(base.__name__.endswith("Callback") for base in kind.__mro__)


def is_file_writer(value: Any) -> bool:
    return isinstance_by_name(value, *_FILE_WRITERS)


def has_state_dict(value: Any) -> bool:
    """Whether it saves itself. A torch module does not count, as it omits plain attributes."""
    return hasattr(type(value), "load_state_dict") and not is_module(value)


def is_tool(value: Any) -> bool:
    """Whether it is code, a logger, a dataset or the like, which holds no training state."""
    if inspect.isroutine(value) or inspect.ismodule(value) or isinstance(value, type | partial):
        return True
    kind: type = type(value)
    return not is_module(value) and not isinstance(value, CONTAINERS) and _is_tool_class(kind)


@cache
def _is_tool_class(kind: type) -> bool:
    if kind is _CSV_WRITER or (
        package_of(kind) == "torch" and kind.__name__.endswith(_DEVICE_TOOLS)
    ):
        return True
    # The user's own callback may hold state, although its base class is a library's.
    classes = [kind] if is_callback(kind) else kind.__mro__
    return any(f"{each.__module__}.".startswith(_TOOL_MODULES) for each in classes)


def holds_only_data(value: Any) -> bool:
    """Whether an object is like a meter. Others of a library may be clients or caches."""
    return all(
        type(item) in SCALARS
        or isinstance(item, (*CONTAINERS, PurePath))
        or is_array(item)
        or is_module(item)
        for item in read_fields(value).values()
    )


def read_fields(value: Any) -> dict[Any, Any]:
    """Return the attributes of an object, or the items of a dict, list or tuple."""
    if isinstance(value, dict | list | tuple):
        return dict(value.items() if isinstance(value, dict) else enumerate(value))
    if is_module(value):
        return {**vars(value), **value._parameters, **value._buffers, **value._modules}
    slots = getattr(type(value), "__slots__", ())
    in_slots = {name: getattr(value, name) for name in slots if hasattr(value, name)}
    return getattr(value, "__dict__", {}) | in_slots


@cache
def list_module_internals() -> frozenset[str]:
    """Return the attributes that torch gives every module for its own use."""
    return frozenset(vars(sys.modules["torch"].nn.Module())) - {"training"} | {
        "_compiled_call_impl"
    }


def list_managed(owner: Any) -> set[str]:
    """Return the attributes of an owner that its library resets, or that other parts save."""
    managed: set[str] = set()
    for base in type(owner).__mro__:
        if package_of(base) in KERAS and not is_module(owner):
            managed |= _SET_BY_KERAS
        elif package_of(base) in TRAINERS:
            is_lightning = package_of(base) in LIGHTNING
            patch = LIGHTNING_ATTRIBUTES if is_lightning else TRANSFORMERS_ATTRIBUTES
            for file, names in patch.needs.items():
                if base.__module__.endswith(f".{PurePath(file).stem.lower()}"):
                    managed.update(names.split())
    if is_module(owner):
        saved_buffers = owner._buffers.keys() - owner._non_persistent_buffers_set
        managed.update(["training"], owner._parameters, owner._modules, saved_buffers)
    return managed


def may_set(holder: Any, name: Any) -> bool:
    """Whether a restore may set this attribute. A checkpoint may come from anyone."""
    if isinstance(holder, dict | list | tuple):
        return True
    if is_file_writer(holder) and isinstance(getattr(holder, name, None), str | os.PathLike):
        return False
    member = getattr(type(holder), name, None)
    is_code = hasattr(type(member), "__get__") and not isinstance(
        member, MemberDescriptorType | cached_property
    )
    return not is_code and not name.startswith("__")
