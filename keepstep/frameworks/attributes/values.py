"""Converts the value of an attribute to a state tree, and back. Each node is ``{kind: body}``.

Nothing is pickled. Classes and functions are saved by name, if the ``allowlist`` has them, and must
be imported when they are restored. An object that is saved elsewhere, such as the model or one of
its weights, becomes a reference.
"""

from __future__ import annotations

import copy
import inspect
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from enum import Enum
from pathlib import PosixPath
from types import SimpleNamespace
from typing import Any

import numpy as np

from keepstep.accelerators.torch_build import accelerator_type
from keepstep.frameworks.attributes.allowlist import (
    AVERAGING,
    AVERAGING_RULES,
    BIT_GENERATORS,
    GENERATORS,
    RestoreAllowlist,
    find_object,
    is_listed,
    may_set,
)
from keepstep.frameworks.attributes.kinds import (
    CONTAINERS,
    FUNCTIONS,
    fields_of,
    is_helper,
    is_module,
    set_field,
)
from keepstep.state.elastic import copy_tree
from keepstep.state.model_files import SOURCES, SUFFIXES, FolderRelocation
from keepstep.state.parts import get_part_state, restore_part
from keepstep.state.tree import SCALARS, StateError, describe_leaf, is_array, is_torch_tensor

ValueNode = dict[str, Any]
MAX_DEPTH = 16  # of values inside each other; each takes up to three of a snapshot's levels
STACKED = 16  # a longer list of single values is saved as one array
# For a node that does not fit.
LOAD_ERRORS = (LookupError, AttributeError, TypeError, ValueError, ArithmeticError, RuntimeError)
# Type -> (how to save it, how to rebuild it).
_SIMPLE: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    PosixPath: (str, PosixPath),
    complex: (repr, complex),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    timedelta: (
        lambda value: [value.days, value.seconds, value.microseconds],
        lambda saved: timedelta(*saved),
    ),
    range: (lambda value: [value.start, value.stop, value.step], lambda saved: range(*saved)),
}
# In older checkpoints.
_REBUILD = {kind.__name__: rebuild for kind, (_, rebuild) in _SIMPLE.items()} | {
    "bytes": bytes.fromhex
}


class UnsavableValueError(Exception):
    """``value`` cannot be saved."""

    def __init__(self, value: Any) -> None:
        self.value = value


class DisallowedValueError(UnsavableValueError):
    """A restore would refuse ``value``: see ``allowlist``."""


class KnownObjects:
    """The objects that are saved elsewhere, by name. Those inside torch modules are included."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self.objects = dict(objects)
        for name, part in objects.items():
            if is_module(part):
                for key, module in part.named_modules(prefix=name):
                    weights = module._parameters | {
                        k: v
                        for k, v in module._buffers.items()
                        if k not in module._non_persistent_buffers_set
                    }
                    self.objects |= {key: module} | {
                        f"{key}.{k}": weight for k, weight in weights.items() if weight is not None
                    }
        self._names = {
            id(value): name for name, value in self.objects.items() if type(value) not in SCALARS
        }
        self._views = {
            place: name for name, value in self.objects.items() if (place := _place(value))
        }
        self.modules = {name: value for name, value in self.objects.items() if is_module(value)}
        self.keys: dict[str, Any] = {}  # see ``add_key``
        self.key_names: dict[int, str] = {}

    def add_key(self, name: str, value: Any) -> None:
        """Note an object that the script has built.

        If dicts find it by its identity, a copy could not replace it as their key.
        """
        kind: Any = type(value)
        if (
            kind.__hash__ is object.__hash__
            and kind not in SCALARS
            and not isinstance(value, FUNCTIONS)
            and id(value) not in self._names
        ):
            self.keys[name] = value
            self.key_names.setdefault(id(value), name)

    def reference(self, value: Any) -> ValueNode | None:
        """Return a node if the value is one of the objects, or shares the memory of a weight as the
        entries of a ``state_dict`` do.
        """
        if id(value) in self._names:
            return {"known": self._names[id(value)]}
        name = self._views.get(place := _place(value))
        return {"view": name} if name and _place(self.objects[name]) == place else None

    def original_of(self, module: Any) -> str | None:
        """Return the name of a module of which this one may be a deep copy."""
        alike = (
            name
            for name, other in self.modules.items()
            if type(other) is type(module) and _form(other) == _form(module)
        )
        return next(alike, None)


def _place(value: Any) -> tuple[Any, ...]:
    torch = sys.modules.get("torch")
    if (
        torch is None
        or type(value) not in (torch.Tensor, torch.nn.Parameter)
        or value.layout is not torch.strided
        or not value.numel()
    ):
        return ()
    return value.data_ptr(), value.shape, value.stride(), value.dtype


def _form(module: Any) -> list[Any]:
    return [
        (name, type(child), [getattr(p, "shape", None) for p in child._parameters.values()])
        for name, child in module.named_modules()
    ]


class ValueSaver:
    """Saves the values of one snapshot.

    ``seen`` has (path, object) by id, so that two attributes keep sharing an object.
    """

    def __init__(self, known: KnownObjects, allowlist: RestoreAllowlist) -> None:
        self._known = known
        self._allowlist = allowlist
        self.seen: dict[int, tuple[str, Any]] = {}
        self.files: set[str] = set()  # the values that may name a model file

    def save(self, value: Any, path: str, depth: int = 0, in_copy: bool = False) -> ValueNode:
        """Return a node that shares only arrays with ``value``. Raises UnsavableValueError."""
        kind = type(value)
        if kind in (str, PosixPath) and str(value).endswith(SUFFIXES):
            self.files.add(str(value))
        if kind in SCALARS:
            return {"value": value}
        reference = self._known.reference(value)
        if reference:
            return reference
        if id(value) in self.seen:
            return {"again": self.seen[id(value)][0]}
        if is_array(value, kind):
            return _save_array(value)
        if depth > MAX_DEPTH:
            raise UnsavableValueError(value)
        if kind in _SIMPLE:
            return {kind.__name__: _SIMPLE[kind][0](value)}
        if isinstance(value, Enum):
            if not self._allowlist.may_refer_to(value):
                raise DisallowedValueError(value)
            return {"named": [kind.__module__, f"{_name(kind)[1]}.{value.name}"]}
        if kind.__module__ == "torch" and kind.__name__ in ("dtype", "device"):
            return (
                {"named": str(value).split(".")}
                if kind.__name__ == "dtype"
                else {"device": value.type}
            )
        if isinstance(value, FUNCTIONS):
            return self._function(value)
        if isinstance(value, CONTAINERS):
            return self._container(value, path, depth + 1)
        if is_listed(kind, GENERATORS):
            made_of = _name(type(value.bit_generator)) if hasattr(value, "bit_generator") else None
            device = [value.device.type] if hasattr(value, "device") else []
            return {"generator": [_name(kind), made_of, get_part_state(value), *device]}
        if not is_helper(value, self._allowlist.packages):
            raise UnsavableValueError(value)
        return self._object(value, path, depth + 1, in_copy)

    def items(self, value: Any, path: str, depth: int = 0) -> ValueNode:
        """Return the contents of a container; for a dict, its keys and then its values.

        Raises UnsavableValueError.
        """
        if isinstance(value, dict):
            return {
                "pairs": [
                    self._keys(value, f"{path}#", depth),
                    self.items(list(value.values()), path, depth),
                ]
            }
        items = list(value)
        kinds = set(map(type, value))
        if kinds <= SCALARS:
            self.files.update(
                item
                for item in (items if str in kinds else ())
                if type(item) is str and item.endswith(SUFFIXES)
            )
            return {"values": items}
        if len(items) > STACKED and len(kinds) == 1 and is_array(items[0], type(items[0])):
            if isinstance(items[0], np.number):
                return {"stack": _save_array(np.array(items))}
            if is_torch_tensor(items[0]) and {
                (item.shape, item.dtype, item.device) for item in items
            } == {((), items[0].dtype, items[0].device)}:
                return {"stack": _save_array(sys.modules["torch"].stack(items).detach())}
        return {"nodes": [self.save(item, f"{path}.{i}", depth) for i, item in enumerate(items)]}

    def _keys(self, value: dict[Any, Any], path: str, depth: int) -> ValueNode:
        names = self._known.key_names
        if names.keys().isdisjoint(map(id, value)):
            return self.items(list(value), path, depth)
        return {
            "keys": [
                names.get(id(key)) or self.save(key, f"{path}.{i}", depth)
                for i, key in enumerate(value)
            ]
        }

    def _container(self, value: Any, path: str, depth: int) -> ValueNode:
        option = (
            value.maxlen
            if isinstance(value, deque)
            else value.default_factory
            if isinstance(value, defaultdict)
            else None
        )
        return {
            "container": self.items(value, path, depth)
            | {"class": self._class_name(value), "option": self.save(option, path, depth)}
        }

    def _object(self, value: Any, path: str, depth: int, in_copy: bool) -> ValueNode:
        """Save an object by its fields.

        The copy of a known module needs only its weights and numbers: the original has the rest.
        """
        self.seen[id(value)] = path, value
        original = self._known.original_of(value) if is_module(value) and not in_copy else None
        fields = fields_of(value)
        in_copy = in_copy or original is not None
        if in_copy:
            fields = {
                key: item
                for key, item in fields.items()
                if type(item) in SCALARS or is_torch_tensor(item) or is_module(item)
            }
        if not all(may_set(value, key) for key in fields):
            raise DisallowedValueError(value)
        body: ValueNode = {
            "fields": {
                key: self.save(item, f"{path}.{key}", depth, in_copy)
                for key, item in fields.items()
            },
            "original": original,
        }
        if not in_copy:
            body["class"] = self._class_name(value)
        if is_module(value) and not in_copy:
            body["buffers"] = {
                key: key not in value._non_persistent_buffers_set for key in value._buffers
            }
        return {"object": body}

    def _class_name(self, value: Any) -> list[str]:
        name = _name(type(value))
        if not self._allowlist.may_build(type(value)):
            raise DisallowedValueError(value)
        return name

    def _function(self, value: Any) -> ValueNode:
        maker, local, _ = value.__qualname__.partition(".<locals>")
        if local and value.__module__ == AVERAGING:  # the rule of an AveragedModel
            return {
                "made": [
                    [value.__module__, maker],
                    dict(inspect.getclosurevars(inspect.unwrap(value)).nonlocals),
                ]
            }
        name = _name(value)
        if not self._allowlist.may_refer_to(value):
            raise DisallowedValueError(value)
        return {"named": name}


def _save_array(value: Any) -> ValueNode:
    try:
        describe_leaf("", value)
    except StateError:
        raise UnsavableValueError(value) from None
    if not is_torch_tensor(value):
        return {"value": value}
    if value.is_meta:
        raise UnsavableValueError(value)
    is_parameter = isinstance(value, sys.modules["torch"].nn.Parameter)
    return {
        "tensor": [
            value.detach(),
            value.device.type,
            is_parameter,
            value.requires_grad and value.is_leaf,
        ]
    }


def _name(value: Any) -> list[str]:
    name = [value.__module__, value.__qualname__]
    try:
        if isinstance(value, type) if "<locals>" in name[1] else find_object(name) is value:
            return name
    except LookupError:
        pass
    raise UnsavableValueError(value)


def _find_allowed(name: list[str], is_allowed: Callable[[Any], bool]) -> Any:
    """Return the object that saved state names. Raises LookupError."""
    found = find_object(name)
    if not is_allowed(found):
        raise LookupError(f"KeepStep does not restore {'.'.join(name)}")
    return found


def _find_listed(name: list[str], listed: dict[str, str]) -> Any:
    return _find_allowed(name, lambda found: is_listed(found, listed))


def _device(kind: str) -> Any:
    """Return the rank's device for a type of accelerator, and the CPU if the rank has none."""
    torch = sys.modules["torch"]
    accelerator = None if kind in ("cpu", "meta") else accelerator_type()
    if accelerator is None or not torch.accelerator.is_available():
        return torch.device("meta" if kind == "meta" else "cpu")
    return torch.device(accelerator, torch.accelerator.current_device_index())


class ValueLoader:
    """Rebuilds the values of one snapshot, in the order in which they were saved.

    ``seen`` has the objects by path.
    """

    def __init__(
        self, known: KnownObjects, allowlist: RestoreAllowlist, move: FolderRelocation
    ) -> None:
        self._known = known
        self._allowlist = allowlist
        self._move = move
        self.seen: dict[str, Any] = {}

    def load(self, node: ValueNode, path: str, inside_copy: Any = None) -> Any:
        """Return a new value.

        Raises one of LOAD_ERRORS if the node is invalid, or names what the script lacks or does not
        allow.
        """
        ((kind, body),) = node.items()
        match kind:
            case "value":
                return self._move.relocate_path(body) if type(body) is str else copy_tree(body)
            case "PosixPath":
                return PosixPath(self._move.relocate_path(body))
            case "known":
                return self._known.objects[body]
            case "view":
                return self._known.objects[body].detach()
            case "again":
                return self.seen[body]
            case "named":
                return _find_allowed(
                    body, lambda found: self._allowlist.may_refer_to(found, SOURCES.is_imported)
                )
            case "made":
                return _find_listed(body[0], AVERAGING_RULES)(**body[1])
            case "device":
                return _device(body)
            case "tensor":
                tensor, device, is_parameter, trains = body
                tensor = tensor.to(
                    tensor.device if tensor.device.type == device else _device(device), copy=True
                )
                return (
                    sys.modules["torch"].nn.Parameter(tensor, trains)
                    if is_parameter
                    else tensor.requires_grad_(trains)
                )
            case "generator":
                arguments = (
                    [_find_listed(body[1], BIT_GENERATORS)()] if body[1] else map(_device, body[3:])
                )
                return restore_part(_find_listed(body[0], GENERATORS)(*arguments), body[2])
            case "container":
                return self._container(body, path)
            case "object":
                return self._object(body, path, inside_copy)
        return _REBUILD[kind](body)

    def items(self, node: ValueNode, path: str) -> list[Any]:
        """Return the contents of a container; for a dict, its pairs."""
        if "pairs" in node:
            return list(
                zip(
                    self._keys(node["pairs"][0], f"{path}#"),
                    self.items(node["pairs"][1], path),
                    strict=True,
                )
            )
        if "stack" in node:
            stack = self.load(node["stack"], path)
            if stack.ndim != 1:  # an empty array may have any number of rows
                raise ValueError("a list of numbers has another shape")
            return list(map(copy_tree, stack))
        if "values" in node:
            return [
                self._move.relocate_path(item) if type(item) is str else item
                for item in node["values"]
            ]
        return [self.load(item, f"{path}.{i}") for i, item in enumerate(node["nodes"])]

    def _keys(self, node: ValueNode, path: str) -> list[Any]:
        if "keys" not in node:
            return self.items(node, path)
        return [
            self._known.keys[key] if type(key) is str else self.load(key, f"{path}.{i}")
            for i, key in enumerate(node["keys"])
        ]

    def _container(self, body: ValueNode, path: str) -> Any:
        kind = _find_allowed(body["class"], self._allowlist.may_build)
        base: Any = next((base for base in CONTAINERS if issubclass(kind, base)), None)
        if base is None:
            raise LookupError(f"{kind} is not a container")
        items = self.items(body, path)
        option = self.load(body["option"], path)
        if base is tuple and hasattr(kind, "_fields"):
            if len(items) != len(kind._fields):
                raise ValueError(f"{kind.__name__} had other fields")
            return tuple.__new__(kind, items)
        if base in (tuple, frozenset):
            return kind(items)
        return fill_container(
            deque(maxlen=option)
            if kind is deque
            else defaultdict(option)
            if kind is defaultdict
            else base.__new__(kind),
            items,
        )

    def _object(self, body: ValueNode, path: str, made: Any) -> Any:
        """``made``: what the copy of a module has in this place."""
        if body["original"] is not None:
            made = copy.deepcopy(self._known.modules[body["original"]])
        elif "class" in body:
            kind = _find_allowed(body["class"], self._allowlist.may_build)
            made = SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)
        elif not is_module(made):
            raise LookupError("it has another type")
        if "class" in body and is_module(made):
            sys.modules["torch"].nn.Module.__init__(made)
            for key, persistent in body["buffers"].items():
                made.register_buffer(key, None, persistent)
        self.seen[path], present = made, fields_of(made)
        for key, node in body["fields"].items():
            if not may_set(made, key):
                raise LookupError(f"KeepStep does not set {key}")
            set_field(made, key, self.load(node, f"{path}.{key}", present.get(key)))
        return made


def fill_container(container: Any, items: list[Any]) -> Any:
    """Replace the contents of a container with the result of ``ValueLoader.items``, and
    return it.
    """
    if not isinstance(container, list | dict | set | deque):
        raise TypeError("it has another type")
    container.clear()
    if isinstance(container, dict):
        for key, item in items:
            container[key] = item
    else:
        (container.update if isinstance(container, set) else container.extend)(items)
    return container
