"""Converts the value of an attribute to a state tree, and back. Each node is ``{kind: body}``.

Nothing is pickled. Classes and functions are saved by name, if the ``allowlist`` has them, and must
be imported when they are restored. A "known" object is saved elsewhere, such as the model or one of
its weights, so it becomes a reference. These are the main kinds of nodes:

- "value" and "tensor": the data itself.
- "known": the name of a known object. "view": the name of a weight whose memory a tensor shares.
- "again": the path at which this snapshot has saved the same object before.
- "named": a class, a function, an enum member or a dtype, as [module, qualified name].
- "container" and "object": their contents, as further nodes.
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
from typing import TYPE_CHECKING, Any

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

if TYPE_CHECKING:
    import torch

ValueNode = dict[str, Any]
MAX_DEPTH = 16  # of values inside each other; each takes up to three of a snapshot's levels
MAX_UNSTACKED_ITEMS = 16  # a longer list of single values is saved as one array
# ``ValueLoader`` raises one of these for a node that does not fit the script.
LOAD_ERRORS = (LookupError, AttributeError, TypeError, ValueError, ArithmeticError, RuntimeError)
# Type -> (how to save it, how to rebuild it).
_SIMPLE_CODECS: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    PosixPath: (str, PosixPath),
    complex: (repr, complex),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    timedelta: (
        lambda value: [value.days, value.seconds, value.microseconds],
        lambda saved: timedelta(*saved),
    ),
    range: (lambda value: [value.start, value.stop, value.step], lambda saved: range(*saved)),
}
# Rebuilds a simple value, by the kind of its node.
_REBUILD = {kind.__name__: rebuild for kind, (_, rebuild) in _SIMPLE_CODECS.items()}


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
                self._add_modules_and_weights(name, part)
        self._name_by_id = {
            id(value): name for name, value in self.objects.items() if type(value) not in SCALARS
        }
        self._name_by_memory = {
            memory: name
            for name, value in self.objects.items()
            if (memory := _describe_memory(value))
        }
        self.modules = {name: value for name, value in self.objects.items() if is_module(value)}
        # The objects that dicts may use as keys, by name, and their names by id. See ``add_key``.
        self.keys: dict[str, Any] = {}
        self.key_names: dict[int, str] = {}

    def _add_modules_and_weights(self, name: str, root: torch.nn.Module) -> None:
        """Add each submodule of ``root``, its parameters and its persistent buffers."""
        for path, module in root.named_modules(prefix=name):
            persistent_buffers = {
                key: buffer
                for key, buffer in module._buffers.items()
                if key not in module._non_persistent_buffers_set
            }
            self.objects[path] = module
            for key, weight in (module._parameters | persistent_buffers).items():
                if weight is not None:
                    self.objects[f"{path}.{key}"] = weight

    def add_key(self, name: str, value: Any) -> None:
        """Note an object that the script has built, in case a saved dict uses it as a key.

        If it is hashed by identity, a restored copy could not replace it as that key. So such a key
        is saved by ``name``.
        """
        kind: Any = type(value)
        if (
            kind.__hash__ is object.__hash__
            and kind not in SCALARS
            and not isinstance(value, FUNCTIONS)
            and id(value) not in self._name_by_id
        ):
            self.keys[name] = value
            self.key_names.setdefault(id(value), name)

    def reference(self, value: Any) -> ValueNode | None:
        """Return a node that refers to a known object, or None if the value must be saved itself.

        A tensor that shares the memory of a weight, like an entry of a ``state_dict``, counts too.
        """
        if id(value) in self._name_by_id:
            return {"known": self._name_by_id[id(value)]}
        memory = _describe_memory(value)
        name = self._name_by_memory.get(memory)
        # Check again, because the weight may have moved since we indexed it.
        if name and _describe_memory(self.objects[name]) == memory:
            return {"view": name}
        return None

    def original_of(self, module: torch.nn.Module) -> str | None:
        """Return the name of a module of which this one may be a deep copy."""
        alike = (
            name
            for name, other in self.modules.items()
            if type(other) is type(module)
            and _describe_structure(other) == _describe_structure(module)
        )
        return next(alike, None)


def _describe_memory(value: Any) -> tuple[Any, ...]:
    """Return a key that is equal for dense tensors that view the same memory in the same way.

    Return an empty tuple for any other value.
    """
    torch = sys.modules.get("torch")
    if (
        torch is None
        or type(value) not in (torch.Tensor, torch.nn.Parameter)
        or value.layout is not torch.strided
        or not value.numel()
    ):
        return ()
    return value.data_ptr(), value.shape, value.stride(), value.dtype


def _describe_structure(module: torch.nn.Module) -> list[Any]:
    """Return the name, the class and the parameter shapes of each submodule."""
    return [
        (name, type(child), [getattr(p, "shape", None) for p in child._parameters.values()])
        for name, child in module.named_modules()
    ]


class ValueSaver:
    """Saves the values of one snapshot.

    ``seen`` has (path, object) by id, so that two attributes keep sharing an object.
    """

    def __init__(self, known: KnownObjects, allowlist: RestoreAllowlist) -> None:
        self._known_objects = known
        self._allowlist = allowlist
        self.seen: dict[int, tuple[str, Any]] = {}
        self.files: set[str] = set()  # the values that may name a model file

    def save(self, value: Any, path: str, depth: int = 0, in_copy: bool = False) -> ValueNode:
        """Convert a value to a node that shares only arrays with it. Raises UnsavableValueError.

        ``path`` names the value's place, ``depth`` counts the values around it, and ``in_copy``
        says that it lies inside a deep copy of a known module.
        """
        kind = type(value)
        # Note paths that end like a model file, such as ".pt", because a restart may need the file.
        if kind in (str, PosixPath) and str(value).endswith(SUFFIXES):
            self.files.add(str(value))
        if kind in SCALARS:
            return {"value": value}
        reference = self._known_objects.reference(value)
        if reference:
            return reference
        if id(value) in self.seen:
            first_path, _ = self.seen[id(value)]
            return {"again": first_path}
        if is_array(value, kind):
            return _save_array(value)
        if depth > MAX_DEPTH:
            raise UnsavableValueError(value)
        if kind in _SIMPLE_CODECS:
            encode, _ = _SIMPLE_CODECS[kind]
            return {kind.__name__: encode(value)}
        if isinstance(value, Enum):
            if not self._allowlist.may_refer_to(value):
                raise DisallowedValueError(value)
            module_name, class_name = _get_importable_name(kind)
            return {"named": [module_name, f"{class_name}.{value.name}"]}
        if kind.__module__ == "torch" and kind.__name__ == "dtype":
            return {"named": str(value).split(".")}
        if kind.__module__ == "torch" and kind.__name__ == "device":
            return {"device": value.type}
        if isinstance(value, FUNCTIONS):
            return self._save_function(value)
        if isinstance(value, CONTAINERS):
            return self._save_container(value, path, depth + 1)
        if is_listed(kind, GENERATORS):
            return _save_generator(value)
        # A helper is an object whose fields are its state, unlike a client or a logger.
        if not is_helper(value, self._allowlist.packages):
            raise UnsavableValueError(value)
        return self._save_object(value, path, depth + 1, in_copy)

    def items(self, value: Any, path: str, depth: int = 0) -> ValueNode:
        """Save the contents of a container. Raises UnsavableValueError.

        A dict becomes "pairs": a node for its keys and one for its values. Other containers become
        "values" if all items are scalars, "stack" if they fit into one array, and else "nodes".
        """
        if isinstance(value, dict):
            # The "#" keeps the paths of the keys apart from those of the values.
            keys_node = self._save_keys(value, f"{path}#", depth)
            values_node = self.items(list(value.values()), path, depth)
            return {"pairs": [keys_node, values_node]}
        items = list(value)
        item_types = set(map(type, value))
        if item_types <= SCALARS:
            # As in ``save``, note the texts that may name a model file.
            if str in item_types:
                self.files.update(
                    item for item in items if type(item) is str and item.endswith(SUFFIXES)
                )
            return {"values": items}
        # Save a long list of NumPy numbers or of scalar tensors as one array.
        is_long_and_uniform = len(items) > MAX_UNSTACKED_ITEMS and len(item_types) == 1
        if is_long_and_uniform and is_array(items[0], type(items[0])):
            first = items[0]
            if isinstance(first, np.number):
                return {"stack": _save_array(np.array(items))}
            if is_torch_tensor(first):
                layouts = {(item.shape, item.dtype, item.device) for item in items}
                if layouts == {((), first.dtype, first.device)}:
                    return {"stack": _save_array(sys.modules["torch"].stack(items).detach())}
        return {"nodes": [self.save(item, f"{path}.{i}", depth) for i, item in enumerate(items)]}

    def _save_keys(self, value: dict[Any, Any], path: str, depth: int) -> ValueNode:
        """Save a dict's keys.

        A key may be an object of the script that is hashed by identity, so that a restored copy
        would be another key. ``KnownObjects.add_key`` has named those, and we save only the name.
        """
        names = self._known_objects.key_names
        if names.keys().isdisjoint(map(id, value)):
            return self.items(list(value), path, depth)
        return {
            "keys": [
                names.get(id(key)) or self.save(key, f"{path}.{i}", depth)
                for i, key in enumerate(value)
            ]
        }

    def _save_container(self, value: Any, path: str, depth: int) -> ValueNode:
        """Save a container's contents, its class, and the argument that its constructor needs."""
        option: Any = None
        if isinstance(value, deque):
            option = value.maxlen
        elif isinstance(value, defaultdict):
            option = value.default_factory
        body = self.items(value, path, depth)
        body["class"] = self._class_name(value)
        body["option"] = self.save(option, path, depth)
        return {"container": body}

    def _save_object(self, value: Any, path: str, depth: int, in_copy: bool) -> ValueNode:
        """Save an object by its fields.

        A torch module may be a deep copy of a known one, as an average of the model's weights is. A
        restore then copies that "original" again. So the copy and all modules inside it
        (``in_copy``) need no class, and only their scalars, tensors and submodules.
        """
        # Note the object before saving its fields, because they may refer back to it.
        self.seen[id(value)] = path, value
        original = (
            self._known_objects.original_of(value) if is_module(value) and not in_copy else None
        )
        fields = fields_of(value)
        in_copy = in_copy or original is not None
        if in_copy:
            fields = {
                key: item
                for key, item in fields.items()
                if type(item) in SCALARS or is_torch_tensor(item) or is_module(item)
            }
        # Refuse now what a restore would refuse, such as a field that hides a method.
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
            # Record for each buffer whether it is persistent.
            body["buffers"] = {
                key: key not in value._non_persistent_buffers_set for key in value._buffers
            }
        return {"object": body}

    def _class_name(self, value: Any) -> list[str]:
        """Return the name of the value's class. Raises if a restore could not build it."""
        name = _get_importable_name(type(value))
        if not self._allowlist.may_build(type(value)):
            raise DisallowedValueError(value)
        return name

    def _save_function(self, value: Any) -> ValueNode:
        """Save a function or a class by its name."""
        factory_name, is_local, _ = value.__qualname__.partition(".<locals>")
        if is_local and value.__module__ == AVERAGING:
            # The rule of an AveragedModel is a closure. Save its factory and that one's arguments.
            arguments = dict(inspect.getclosurevars(inspect.unwrap(value)).nonlocals)
            return {"made": [[value.__module__, factory_name], arguments]}
        name = _get_importable_name(value)
        if not self._allowlist.may_refer_to(value):
            raise DisallowedValueError(value)
        return {"named": name}


def _save_array(value: Any) -> ValueNode:
    """Save an array, or a tensor with its device type and its flags. Raises UnsavableValueError."""
    try:
        describe_leaf("", value)  # raises if a snapshot cannot hold it
    except StateError:
        raise UnsavableValueError(value) from None
    if not is_torch_tensor(value):
        return {"value": value}
    if value.is_meta:  # it has no data
        raise UnsavableValueError(value)
    is_parameter = isinstance(value, sys.modules["torch"].nn.Parameter)
    return {
        "tensor": [
            value.detach(),
            value.device.type,
            is_parameter,
            # The autograd graph is not saved, so only a leaf gets ``requires_grad`` back.
            value.requires_grad and value.is_leaf,
        ]
    }


def _save_generator(generator: Any) -> ValueNode:
    """Save a random generator of Python, NumPy or torch.

    The body has its class, its NumPy bit generator or None, its state, and torch's device type.
    """
    bit_generator_name = None
    if hasattr(generator, "bit_generator"):
        bit_generator_name = _get_importable_name(type(generator.bit_generator))
    body = [_get_importable_name(type(generator)), bit_generator_name, get_part_state(generator)]
    if hasattr(generator, "device"):
        body.append(generator.device.type)
    return {"generator": body}


def _get_importable_name(value: Any) -> list[str]:
    """Return the [module, qualified name] under which ``find_object`` finds a class or function.

    Raises UnsavableValueError if it has no such name, like a lambda.
    """
    name = [value.__module__, value.__qualname__]
    try:
        if "<locals>" in value.__qualname__:
            # ``find_object`` finds a local class by searching all classes, but no local function.
            can_be_found = isinstance(value, type)
        else:
            can_be_found = find_object(name) is value
    except LookupError:
        can_be_found = False
    if not can_be_found:
        raise UnsavableValueError(value)
    return name


def _find_allowed(name: list[str], is_allowed: Callable[[Any], bool]) -> Any:
    """Return the object that saved state names. Raises LookupError."""
    found = find_object(name)
    if not is_allowed(found):
        raise LookupError(f"KeepStep does not restore {'.'.join(name)}")
    return found


def _find_listed(name: list[str], listed: dict[str, str]) -> Any:
    return _find_allowed(name, lambda found: is_listed(found, listed))


def _choose_device(kind: str) -> Any:
    """Return the rank's device for a type of accelerator, and the CPU if the rank has none."""
    torch = sys.modules["torch"]
    accelerator = None if kind in ("cpu", "meta") else accelerator_type()
    if accelerator is None or not torch.accelerator.is_available():
        return torch.device("meta" if kind == "meta" else "cpu")
    return torch.device(accelerator, torch.accelerator.current_device_index())


def _load_tensor(body: list[Any]) -> Any:
    """Return a copy of a tensor that ``_save_array`` has saved, on its former type of device."""
    tensor, device_type, is_parameter, requires_grad = body
    # Snapshots hold only bytes, so the tensor may have come back on another type of device.
    device = tensor.device if tensor.device.type == device_type else _choose_device(device_type)
    tensor = tensor.to(device, copy=True)
    if is_parameter:
        return sys.modules["torch"].nn.Parameter(tensor, requires_grad)
    return tensor.requires_grad_(requires_grad)


def _load_generator(body: list[Any]) -> Any:
    """Rebuild a random generator that ``_save_generator`` has saved."""
    # Only torch's generators have a device type, and only NumPy's have a bit generator.
    class_name, bit_generator_name, state, *device_types = body
    if bit_generator_name:
        bit_generator = _find_listed(bit_generator_name, BIT_GENERATORS)()
        generator = _find_listed(class_name, GENERATORS)(bit_generator)
    else:
        generator = _find_listed(class_name, GENERATORS)(*map(_choose_device, device_types))
    return restore_part(generator, state)


class ValueLoader:
    """Rebuilds the values of one snapshot, in the order in which they were saved.

    ``seen`` has the objects by path. ``move`` changes file paths inside the folders of the process
    that saved the state to the same places in this process's folders.
    """

    def __init__(
        self, known: KnownObjects, allowlist: RestoreAllowlist, move: FolderRelocation
    ) -> None:
        self._known_objects = known
        self._allowlist = allowlist
        self._relocation = move
        self.seen: dict[str, Any] = {}

    def load(self, node: ValueNode, path: str, inside_copy: Any = None) -> Any:
        """Build a new value from a node that ``ValueSaver.save`` has returned.

        Inside the copy of a known module, ``inside_copy`` is what that copy has in this place.
        Raises one of LOAD_ERRORS if the node is invalid, or names what the script lacks or does not
        allow.
        """
        ((kind, body),) = node.items()
        match kind:
            case "value":
                return (
                    self._relocation.relocate_path(body) if type(body) is str else copy_tree(body)
                )
            case "PosixPath":
                return PosixPath(self._relocation.relocate_path(body))
            case "known":
                return self._known_objects.objects[body]
            case "view":
                return self._known_objects.objects[body].detach()
            case "again":
                return self.seen[body]
            case "named":
                # Imported state, from a path or from another project, may name fewer functions.
                return _find_allowed(
                    body, lambda found: self._allowlist.may_refer_to(found, SOURCES.is_imported)
                )
            case "made":  # the averaging rule of an AveragedModel: its factory and the arguments
                return _find_listed(body[0], AVERAGING_RULES)(**body[1])
            case "device":
                return _choose_device(body)
            case "tensor":
                return _load_tensor(body)
            case "generator":
                return _load_generator(body)
            case "container":
                return self._load_container(body, path)
            case "object":
                return self._load_object(body, path, inside_copy)
        # What remains are simple values, such as a datetime or a range.
        return _REBUILD[kind](body)

    def items(self, node: ValueNode, path: str) -> list[Any]:
        """Return the contents of a container that ``ValueSaver.items`` has saved.

        For a dict, return its (key, value) pairs. A "stack" is a long list of numbers in one array.
        "values" are scalars, and "nodes" are any other items.
        """
        if "pairs" in node:
            keys = self._load_keys(node["pairs"][0], f"{path}#")
            values = self.items(node["pairs"][1], path)
            return list(zip(keys, values, strict=True))
        if "stack" in node:
            stack = self.load(node["stack"], path)
            # A checkpoint may come from anyone. An empty array with a second axis could claim any
            # number of rows, and each would become an item.
            if stack.ndim != 1:
                raise ValueError("a list of numbers has another shape")
            return list(map(copy_tree, stack))
        if "values" in node:
            return [
                self._relocation.relocate_path(item) if type(item) is str else item
                for item in node["values"]
            ]
        return [self.load(item, f"{path}.{i}") for i, item in enumerate(node["nodes"])]

    def _load_keys(self, node: ValueNode, path: str) -> list[Any]:
        """Rebuild a dict's keys. A text in place of a node names an object of the script."""
        if "keys" not in node:
            return self.items(node, path)
        return [
            self._known_objects.keys[key] if type(key) is str else self.load(key, f"{path}.{i}")
            for i, key in enumerate(node["keys"])
        ]

    def _load_container(self, body: ValueNode, path: str) -> Any:
        """Rebuild a container with its saved class and contents."""
        kind = _find_allowed(body["class"], self._allowlist.may_build)
        base: Any = next((base for base in CONTAINERS if issubclass(kind, base)), None)
        if base is None:
            raise LookupError(f"{kind} is not a container")
        items = self.items(body, path)
        # This is a deque's ``maxlen`` or a defaultdict's factory, and None for other classes.
        option = self.load(body["option"], path)
        if base is tuple and hasattr(kind, "_fields"):  # a named tuple
            if len(items) != len(kind._fields):
                raise ValueError(f"{kind.__name__} had other fields")
            return tuple.__new__(kind, items)
        if base in (tuple, frozenset):
            return kind(items)
        if kind is deque:
            return fill_container(deque(maxlen=option), items)
        if kind is defaultdict:
            return fill_container(defaultdict(option), items)
        # Skip the constructor, because that of a subclass may need arguments.
        return fill_container(base.__new__(kind), items)

    def _load_object(self, body: ValueNode, path: str, target: Any) -> Any:
        """Rebuild an object from its saved fields, without calling its constructor.

        The object that gets the fields comes from one of three places:

        - If it was a copy of a known module, we make a deep copy of that "original".
        - If it has a saved class, we create an empty object of that class.
        - Otherwise it is a submodule of such a copy, and the caller passes it as ``target``.
        """
        if body["original"] is not None:
            target = copy.deepcopy(self._known_objects.modules[body["original"]])
        elif "class" in body:
            kind = _find_allowed(body["class"], self._allowlist.may_build)
            target = SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)
        elif not is_module(target):
            raise LookupError("it has another type")
        # An empty module needs torch's internals first. Register its buffers, so that they do not
        # become plain attributes below.
        if "class" in body and is_module(target):
            sys.modules["torch"].nn.Module.__init__(target)
            for key, persistent in body["buffers"].items():
                target.register_buffer(key, None, persistent)
        current_fields = fields_of(target)
        # Note the object before loading its fields, because they may refer back to it.
        self.seen[path] = target
        for key, node in body["fields"].items():
            if not may_set(target, key):
                raise LookupError(f"KeepStep does not set {key}")
            set_field(target, key, self.load(node, f"{path}.{key}", current_fields.get(key)))
        return target


def fill_container(container: Any, items: list[Any]) -> Any:
    """Replace the contents of a container in place, and return it.

    For a dict, ``items`` are (key, value) pairs.
    """
    if not isinstance(container, list | dict | set | deque):
        raise TypeError("it has another type")
    container.clear()
    if isinstance(container, dict):
        for key, item in items:
            container[key] = item
    elif isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)
    return container
