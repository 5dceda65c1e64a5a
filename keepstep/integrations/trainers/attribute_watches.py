"""Notices what training changes in a value, saves that, and fills the value after a restart.

The functions at the top decide which attributes are the script's state, and which ones a restore
may set. A *watch* remembers one value as it was when training began. It compares only a sample of a
large one, so a dataset or a frozen teacher is never copied or read in full.
"""

from __future__ import annotations

import csv
import inspect
import io
import math
import os
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache, cached_property, partial
from itertools import islice
from operator import is_
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any

import numpy as np

from keepstep.common.user_code import user_files
from keepstep.frameworks.tensorflow.keras_variables import (
    assign_variables,
    read_variables,
    variables_of,
)
from keepstep.patches.trainers import LIGHTNING_ATTRIBUTES, TRANSFORMERS_ATTRIBUTES
from keepstep.state.arrays import is_array, isinstance_by_name
from keepstep.state.elastic import trees_equal
from keepstep.state.in_place import iter_leaves, write_in_place
from keepstep.state.parts import get_part_state, is_generator, restore_part
from keepstep.state.plain_values import (
    CONTAINERS,
    LOAD_ERRORS,
    MAX_DEPTH,
    Node,
    NotPlainError,
    Relocate,
    decode,
    decode_items,
    encode,
    encode_items,
)
from keepstep.state.tree import SCALARS, is_torch_tensor
from keepstep.system.xxh3 import Xxh3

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


Report = Callable[[str, Exception], None]  # gets the path of an attribute, and why it is lost
SAMPLED_VALUES = 4096  # of a NumPy array or a container
SAMPLED_IN_TENSOR = 256
SAMPLED_ITEMS = 32  # that we look into, in a long container
MAX_WHOLLY_COMPARED_BYTES = 1 << 20  # NumPy does not count writes as torch does
# Up to these lengths, each item of a container gets its own watch.
WATCHED_ITEMS = 256
WATCHED_ARRAYS = 2048
_LAZY_WEIGHT = "torch.nn.parameter.UninitializedTensorMixin"
_HYPERPARAMETER_HOLDERS = (
    "lightning.pytorch.core.mixins.HyperparametersMixin",
    "pytorch_lightning.core.mixins.HyperparametersMixin",
)
_SHARDED = (
    "deepspeed.DeepSpeedEngine",
    "torch.distributed.fsdp.FullyShardedDataParallel",
    "torch.distributed.fsdp.FSDPModule",
)


def make_sample_index(shape: Sequence[int], count: int) -> tuple[Any, ...]:
    """Return an index that picks about ``count`` values from all over an array."""
    values_per_axis = count ** (1 / max(1, sum(size > 1 for size in shape)))
    strides = [max(1, math.ceil(size / values_per_axis)) for size in shape]
    # With the ellipsis, an array without axes stays an array.
    return (*(slice(None, None, stride) for stride in strides), ...)


def _fingerprint(value: Any, depth: int = 0) -> Any:
    """Return a small sample that differs once the contents of a value have changed."""
    if isinstance(value, np.ndarray):
        is_small = value.nbytes <= MAX_WHOLLY_COMPARED_BYTES
        sample = value if is_small else value[make_sample_index(value.shape, SAMPLED_VALUES)]
        return Xxh3(sample.tobytes()).intdigest()
    if is_torch_tensor(value):
        # The counter of writes misses those through ``.data``, so take a sample too.
        return value.is_inference() or value._version, value.shape, _sample_tensor(value)
    if not isinstance(value, CONTAINERS) or depth > MAX_DEPTH:
        return id(value)
    keys = list(islice(value, SAMPLED_VALUES)) if isinstance(value, dict) else []
    items = list(islice(value.values() if isinstance(value, dict) else value, SAMPLED_VALUES))
    if SCALARS.issuperset(map(type, items)):
        return len(value), keys, items
    # An odd stride meets both weights and biases.
    sampled = items[:: len(items) // SAMPLED_ITEMS | 1]
    shallow = [
        item if type(item) in SCALARS or isinstance(item, np.generic) else id(item)
        for item in items
    ]
    return (
        len(value),
        keys,
        shallow,
        [_fingerprint(item, depth + 1) for item in sampled if type(item) not in SCALARS],
    )


def _sample_tensor(tensor: Any) -> bytes | None:
    import torch

    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and not tensor.is_quantized
    if not is_plain or tensor.layout is not torch.strided or tensor.is_meta:
        return None
    sample = tensor.detach()[make_sample_index(tensor.shape, SAMPLED_IN_TENSOR)]
    dense = torch.empty(sample.numel(), dtype=sample.dtype, device="cpu").copy_(sample.flatten())
    return dense.view(torch.uint8).numpy().tobytes()


class Watch:
    """Watches a value that cannot change in place, or whose changes are not ours to save."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def save(self, path: str, report: Report) -> Node | None:
        """Return the changes inside the value, or None if it has none. Raises NotPlainError."""
        return None

    def load(self, node: Node, path: str, report: Report, relocate: Relocate) -> None:
        """Apply a result of ``save`` to the value. Raises one of LOAD_ERRORS."""
        raise TypeError("it has another type")


class UnsavableWatch(Watch):
    """Watches a value whose state we can neither see nor set, such as an iterator."""

    def save(self, path: str, report: Report) -> Node | None:
        raise NotPlainError(self.value)


class _StatefulWatch(Watch):
    """Watches a random generator or an object with a ``state_dict``, and always saves it."""

    def save(self, path: str, report: Report) -> Node | None:
        return {"in_place": encode(get_part_state(self.value))}

    def load(self, node: Node, path: str, report: Report, relocate: Relocate) -> None:
        restore_part(self.value, decode(node["in_place"], relocate))


class WholeWatch(Watch):
    """Watches an array or a container, and saves all of it from its first change on."""

    def __init__(self, value: Any) -> None:
        super().__init__(value)
        self._initial = self._sample()
        self.has_changed = False

    def save(self, path: str, report: Report) -> Node | None:
        self.has_changed = self.has_changed or self._differs()
        return {"in_place": self._read()} if self.has_changed else None

    def load(self, node: Node, path: str, report: Report, relocate: Relocate) -> None:
        self.has_changed = True
        self._write(node["in_place"], relocate)

    def _sample(self) -> Any:
        return _fingerprint(self.value)

    def _differs(self) -> bool:
        return bool(self._sample() != self._initial)

    def _read(self) -> Any:
        if isinstance(self.value, tuple | frozenset):  # a restore could not fill it
            raise NotPlainError(self.value)
        if isinstance(self.value, CONTAINERS):
            return encode_items(self.value)
        return encode(
            self.value.detach() if is_torch_tensor(self.value) else np.asarray(self.value)
        )

    def _write(self, saved: Any, relocate: Relocate) -> None:
        value = self.value
        if isinstance(value, list | deque | dict | set):
            items = decode_items(saved, relocate)
            value.clear()
            (value.extend if isinstance(value, list | deque) else value.update)(items)
        elif is_torch_tensor(value):
            if not write_in_place(value, saved["tensor"][0]):
                value.data = saved["tensor"][0].to(value.device)
        elif not write_in_place(value, saved["value"]):
            raise ValueError("it has another shape or type")


class _VariablesWatch(WholeWatch):
    """Watches the variables of a Keras object."""

    def _sample(self) -> Any:
        # A variable can only be read whole, so take the small ones and one more.
        by_size = sorted(variables_of(self.value) or [], key=lambda each: math.prod(each.shape))
        small_count = sum(math.prod(each.shape) <= SAMPLED_VALUES for each in by_size)
        values = read_variables(by_size[: small_count + 1])
        return len(by_size), [_fingerprint(replicas[0]) for replicas in values]

    def _read(self) -> Any:
        return read_variables(variables_of(self.value) or [])

    def _write(self, saved: Any, relocate: Relocate) -> None:
        assign_variables(variables_of(self.value) or [], saved)


class FieldsWatch(Watch):
    """Watches each attribute of an object, except for the ``skipped`` ones."""

    def __init__(
        self, value: Any, scope: WatchScope, depth: int, skipped: Collection[str] = ()
    ) -> None:
        super().__init__(value)
        # Lightning creates `_hparams` at its first read, which would look like a change.
        if isinstance_by_name(value, *_HYPERPARAMETER_HOLDERS):
            _ = value.hparams
        self._scope = scope
        self._skipped = {*skipped, *(list_module_internals() if is_module(value) else ())}
        self.watches = {key: scope.watch(item, depth + 1) for key, item in self._read().items()}
        self._assigned: set[Any] = set()  # these are saved even if they change back

    def _read(self) -> dict[Any, Any]:
        fields = read_fields(self.value)
        return {key: item for key, item in fields.items() if key not in self._skipped}

    def save(self, path: str, report: Report) -> Node | None:
        fields = self._read()
        changes = {key: {"deleted": True} for key in self.watches if key not in fields}
        for key, item in fields.items():
            try:
                if node := self._save_field(key, item, f"{path}.{key}", report):
                    changes[key] = node
            except Exception as error:  # the script's objects must not end its training
                if not self._scope.is_no_state(item):
                    report(f"{path}.{key}", error)
        return {"fields": changes} if changes else None

    def _save_field(self, key: Any, item: Any, path: str, report: Report) -> Node | None:
        watch = self.watches.get(key)
        if type(item) in SCALARS:
            if watch and key not in self._assigned and trees_equal(item, watch.value):
                return None
        elif watch and item is watch.value:
            return watch.save(path, report)
        self._assigned.add(key)
        if self._scope.is_saved_elsewhere(item):
            raise NotPlainError(item)
        self._require_settable(key)
        return encode(item)

    def _require_settable(self, key: Any) -> None:
        if key in self._skipped or not may_set(self.value, key):
            raise LookupError(f"KeepStep does not set {key}")

    def load(self, node: Node, path: str, report: Report, relocate: Relocate) -> None:
        for key, change in node["fields"].items():
            try:
                if "fields" in change or "in_place" in change:
                    watch = self.watches.get(key, Watch(None))
                    watch.load(change, f"{path}.{key}", report, relocate)
                elif "lost" not in change:  # release 0.3 noted what it could not save
                    self._assign(key, change, relocate)
            except LOAD_ERRORS as error:
                report(f"{path}.{key}", error)

    def _assign(self, key: Any, node: Node, relocate: Relocate) -> None:
        self._require_settable(key)
        self._assigned.add(key)
        if "deleted" not in node:
            _set_field(self.value, key, decode(node, relocate))
        elif key in self._read():
            delattr(self.value, key)

    def reset_scalars(self) -> None:
        """Undo what hooks that have run again did to numbers and strings."""
        for key, item in self._read().items():
            watch = self.watches.get(key)
            if isinstance(watch, FieldsWatch):
                watch.reset_scalars()
            elif watch and item is not watch.value and {type(item), type(watch.value)} <= SCALARS:
                _set_field(self.value, key, watch.value)

    def rewind(self, earlier: FieldsWatch, keys: Collection[Any]) -> None:
        """Compare the fields ``keys`` with their values in the ``earlier`` watch from now on."""
        self._assigned.update(keys)
        self.watches |= {key: earlier.watches.get(key, Watch(None)) for key in keys}


class OwnerWatch(FieldsWatch):
    """Watches an owner or one of its layers. It is quick to see that a layer is untouched."""

    def __init__(self, value: Any, scope: WatchScope, skipped: Collection[str]) -> None:
        super().__init__(value, scope, 0, skipped)
        is_constant = all(type(watch) is Watch for watch in self.watches.values())
        self._constants = list(vars(value).values()) if is_constant and is_module(value) else []

    def has_new_connection(self) -> bool:
        """Whether training has put a file, a logger or the like into an attribute."""
        initial_ids = {id(watch.value) for watch in self.watches.values()}
        new_items = (item for item in self._read().values() if id(item) not in initial_ids)
        return any(
            isinstance(item, io.IOBase) or (is_tool(item) and not callable(item))
            for item in new_items
        )

    def is_untouched(self) -> bool:
        if not self._constants or self._assigned or self.value._non_persistent_buffers_set:
            return False
        now = vars(self.value).values()
        return len(now) == len(self._constants) and all(map(is_, now, self._constants))


class _ItemsWatch(FieldsWatch):
    """Watches each item of a short container, and all at once after its keys have changed."""

    def __init__(self, value: Any, scope: WatchScope, depth: int) -> None:
        super().__init__(value, scope, depth)
        self._whole = WholeWatch(value)

    def save(self, path: str, report: Report) -> Node | None:
        self._whole.has_changed |= list(self._read()) != list(self.watches)
        return (self._whole.save if self._whole.has_changed else super().save)(path, report)

    def load(self, node: Node, path: str, report: Report, relocate: Relocate) -> None:
        (self._whole.load if "in_place" in node else super().load)(node, path, report, relocate)


def _set_field(holder: Any, key: Any, item: Any) -> None:
    if isinstance(holder, dict | list):
        holder[key] = item
    elif is_module(holder):
        setattr(holder, key, item)
    else:
        object.__setattr__(holder, key, item)  # a dataclass may be frozen


class WatchScope:
    """Creates one watch for each object, except for those that are ``saved_elsewhere``.

    Classes from ``packages`` count as the script's own, even if they are installed.
    """

    def __init__(
        self,
        saved_elsewhere: Mapping[str, Any],
        packages: Collection[str],
        watch_sharded: Callable[[Any, WatchScope, int], Watch],
    ) -> None:
        self._watch_sharded = watch_sharded
        self._packages = packages
        self._elsewhere = {
            id(part): part for part in saved_elsewhere.values() if type(part) not in SCALARS
        }
        for model in filter(is_module, saved_elsewhere.values()):
            self._elsewhere |= {id(each): each for each in _iter_saved_objects(model)}
        self.watched = dict(self._elsewhere)

    def is_saved_elsewhere(self, value: Any) -> bool:
        return id(value) in self._elsewhere

    def is_no_state(self, value: Any) -> bool:
        """Whether it holds only tools, or references to models and other parts."""
        items = [leaf for _, leaf in iter_leaves(value) if leaf is not None]
        return bool(items) and all(
            is_tool(item)
            or isinstance(item, io.IOBase)
            or (self.is_saved_elsewhere(item) and not is_torch_tensor(item))
            for item in items
        )

    def watch(self, value: Any, depth: int) -> Watch:
        """Return the watch for a value that lies ``depth`` levels inside an owner."""
        if type(value) in SCALARS or depth > MAX_DEPTH or id(value) in self.watched:
            return Watch(value)
        if (
            is_tool(value)
            or isinstance(value, io.IOBase)
            or isinstance_by_name(value, _LAZY_WEIGHT)
        ):
            return Watch(value)
        self.watched[id(value)] = value
        if isinstance(value, CONTAINERS) and _can_watch_each_item(value):
            return _ItemsWatch(value, self, depth)
        if isinstance(value, (*CONTAINERS, np.ndarray)) or is_torch_tensor(value):
            return WholeWatch(value)
        # DeepSpeed's ZeRO 3 gives ``ds_id`` to the modules that it shards.
        if isinstance_by_name(value, *_SHARDED) or (is_module(value) and "ds_id" in vars(value)):
            return self._watch_sharded(value, self, depth)
        if variables_of(value) is not None:
            return _VariablesWatch(value)
        if has_state_dict(value) or (not is_module(value) and is_generator(value)):
            return _StatefulWatch(value)
        is_own = package_of(type(value)) in self._packages or user_files(type(value))
        if is_module(value) or is_own or (read_fields(value) and holds_only_data(value)):
            return FieldsWatch(value, self, depth)
        return UnsavableWatch(value) if isinstance(value, Iterator) else Watch(value)


def _iter_saved_objects(model: Any) -> Iterator[Any]:
    for module in model.modules():
        yield module
        # Under ZeRO 3, ``_parameters`` is a dict of DeepSpeed's that cannot be copied or merged.
        for name, weight in (*module._parameters.items(), *module._buffers.items()):
            if weight is not None and name not in module._non_persistent_buffers_set:
                yield weight


def _can_watch_each_item(container: Any) -> bool:
    items = container.values() if isinstance(container, dict) else container
    first = next(iter(items), None)
    holds_arrays = is_torch_tensor(first) or isinstance(first, np.ndarray | np.generic)
    if len(items) > (WATCHED_ARRAYS if holds_arrays else WATCHED_ITEMS):
        return False
    if isinstance(container, dict):
        return bool(container) and {str, int}.issuperset(map(type, container))
    return isinstance(container, list | tuple) and not SCALARS.issuperset(map(type, items))
