"""Decides which classes, functions and fields saved state may name.

A checkpoint may come from anyone, and must not make a restore run code of its choice. So the list
depends only on the script. It has three kinds of entries: harmless types and functions, those that
the attributes hold when training begins ("held"), and those that the code of held ones only names.
Saving applies the list too, so the user learns of a refusal before a restart.
"""

from __future__ import annotations

import gc
import inspect
import operator
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Iterator
from enum import Enum, EnumMeta
from functools import cached_property, lru_cache
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

from keepstep.common.user_code import is_user_file, user_files
from keepstep.frameworks.attributes.kinds import (
    CONTAINERS,
    FUNCTIONS,
    is_module,
    is_tool_type,
    module_internals,
    package_of,
)
from keepstep.state.arrays import isinstance_by_name

AVERAGING = "torch.optim.swa_utils"
AVERAGING_RULES = {
    AVERAGING: "get_ema_avg_fn get_ema_multi_avg_fn get_swa_avg_fn get_swa_multi_avg_fn"
}
GENERATORS = {"random": "Random", "numpy.random": "Generator RandomState", "torch": "Generator"}
BIT_GENERATORS = {"numpy.random": "MT19937 PCG64 PCG64DXSM Philox SFC64"}
_DATA_TYPES = (*CONTAINERS, Counter, OrderedDict, defaultdict, SimpleNamespace, Namespace)
_TORCH_TYPES = {"torch": "Size", AVERAGING: "AveragedModel"}
_CALLABLES = (
    *_DATA_TYPES,
    bool,
    int,
    float,
    str,
    min,
    max,
    sum,
    abs,
    operator.lt,
    operator.le,
    operator.gt,
    operator.ge,
)
_LIBRARY_CALLABLES = {"keras.ops": "less greater", "numpy": "float16 float32 float64 int32 int64"}
# Dataclasses and named tuples get these methods. A restore calls none of them.
_RECORD_METHODS = frozenset(
    {
        "__init__",
        "__post_init__",
        "__new__",
        "__repr__",
        "__eq__",
        "__hash__",
        "__lt__",
        "__le__",
        "__gt__",
        "__ge__",
        "__setattr__",
        "__delattr__",
        "__getstate__",
        "__setstate__",
        "__getnewargs__",
        "__replace__",
        "__annotate_func__",
        "_make",
        "_replace",
        "_asdict",
    }
)


class RestoreAllowlist:
    """What a restore may build or refer to.

    ``packages`` count as the script's code even if they are installed.
    """

    def __init__(self, packages: Collection[str]) -> None:
        self.packages = packages
        self._held_types: set[type] = set()
        self._held_callables: set[Any] = set()

    def add_type(self, kind: type) -> None:
        """Allow a class of which the script has built an object, and what its methods use."""
        self._held_types.add(kind)

    def add_callable(self, value: Any) -> None:
        """Allow a function or a class that the script has put into an attribute."""
        self._held_callables.add(value)

    def may_build(self, kind: Any) -> bool:
        """Return whether a restore may create and fill an object of this class.

        The restore does not call its constructor.
        """
        # A finalizer would run with fields that the checkpoint has chosen.
        if not isinstance(kind, type) or hasattr(kind, "__del__"):
            return False
        is_harmless = (
            kind in _DATA_TYPES
            or is_listed(kind, _TORCH_TYPES)
            or kind.__module__.startswith(("torch.nn.modules.", "torch.return_types"))
        )
        if is_harmless or kind in self._held_types:
            return True
        # Allow a class that the script only names if the user's files define it, or if it is not a
        # tool such as a logger.
        if kind in self._used_by_script and (user_files(kind) or not is_tool_type(kind)):
            return True
        # A dataclass or a named tuple without methods has no code that saved fields could steer.
        return _is_record(kind)

    def may_refer_to(self, value: Any, is_imported: bool = False) -> bool:
        """Return whether a restore may put this function, class or constant in an attribute.

        The script may call it from there. So allow only harmless or held ones, mathematical
        functions that the script names, and the script's own classes and functions.

        ``is_imported``: the state comes from a path or from another project. Then the script's own
        classes and functions are refused too, unless they are held. Such a state could otherwise
        pick a helper that runs a command, and choose its arguments.
        """
        if isinstance(value, Enum) or isinstance_by_name(value, "torch.dtype"):
            # A constant is harmless, unless its enum class makes it callable.
            return not callable(value) or type(value) in self._used_by_script
        if not isinstance(value, FUNCTIONS):
            return False
        if (
            value in _CALLABLES
            or value in self._held_callables
            or is_listed(value, _LIBRARY_CALLABLES)
        ):
            return True
        if value not in self._used_by_script:
            return False
        if value.__module__ in ("math", "torch.nn.functional") or _is_native_functional(value):
            return True
        if is_imported:
            return False
        if isinstance(value, type):
            return self.may_build(value) and (
                user_files(value) != () or package_of(value) in self.packages
            )
        return isinstance(value, FunctionType) and self._is_script_function(value)

    def _is_script_function(self, function: Any) -> bool:
        return is_user_file(function.__code__.co_filename) or package_of(function) in self.packages

    @cached_property
    def _used_by_script(self) -> set[Any]:
        """The classes and functions that the attributes hold, and all that their code refers to.

        The search goes on only through the script's own functions.
        """
        reached: set[Any] = set()
        waiting = [*self._held_types, *self._held_callables]
        while waiting:
            value = waiting.pop()
            if value in reached:
                continue
            reached.add(value)
            for function in _functions_of(value):
                if self._is_script_function(function):
                    waiting += _find_referenced(function, value)
        return reached


def _is_native_functional(value: Any) -> bool:
    """Whether ``torch.nn.functional`` offers this function from native code, as it does
    ``gelu``.
    """
    members = getattr(sys.modules.get("torch.nn.functional"), "__dict__", {})
    return isinstance(value, BuiltinFunctionType) and any(
        member is value for name, member in members.items() if not name.startswith("_")
    )


def is_listed(value: Any, names_by_module: dict[str, str]) -> bool:
    """Return whether the value is one of the listed members of a loaded module.

    ``names_by_module`` maps a module's name to the names of members, separated by spaces.
    """
    loaded = (
        (vars(sys.modules[module]), names)
        for module, names in names_by_module.items()
        if module in sys.modules
    )
    return any(
        name in members and members[name] is value
        for members, names in loaded
        for name in names.split()
    )


def may_set(owner: Any, name: Any) -> bool:
    """Return whether a restore may set the attribute or key ``name`` of ``owner``.

    It may set only data: any item of a container, but no method, no property, and none of the
    internals of Python and torch.
    """
    if isinstance(owner, dict | list | tuple):
        return True
    if type(name) is not str:
        return False
    # Of torch's own attributes in a module, only the mode ``training`` is data.
    if is_module(owner) and name != "training" and name in module_internals():
        return False
    kind: type = type(owner)
    return _is_data_field(kind, name)


@lru_cache(maxsize=16384)
def _is_data_field(kind: type, name: str) -> bool:
    """Return whether ``name`` holds data in objects of this class, unlike a method or property."""
    if name.startswith("__") and name.endswith("__"):
        return False
    member = next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)
    is_slot_or_cache = isinstance(member, MemberDescriptorType | cached_property)
    if is_slot_or_cache or name in getattr(kind, "__dataclass_fields__", ()):
        return True
    # Methods and properties are descriptors. A plain class attribute, or none at all, is fine.
    return not hasattr(type(member), "__get__")


def find_object(name: list[str]) -> Any:
    """Return the object with this [module, qualified name]. Raises LookupError.

    It avoids ``getattr``, with which a lazy module would import what the checkpoint names."""
    module, qualified = name
    if "<locals>" in qualified:
        # No module lists a class that was defined in a function, so search all classes.
        matches = [
            kind
            for kind in _subclasses(object)
            if kind.__qualname__ == qualified and kind.__module__ == module
        ]
        # Without a match, this raises IndexError, which is a LookupError.
        return matches[-1]
    current: Any = sys.modules[module]
    for part in qualified.split("."):
        if not issubclass(type(current), ModuleType | type):
            raise LookupError(qualified)
        current = current[part] if isinstance(current, EnumMeta) else vars(current)[part]
    return current.__func__ if type(current) is staticmethod else current


def _subclasses(kind: type) -> Iterator[type]:
    subclasses: list[type] = type.__subclasses__(kind)
    for subclass in subclasses:
        yield subclass
        yield from _subclasses(subclass)


def _is_record(kind: type) -> bool:
    """Return whether the class is a dataclass or a named tuple without methods of its own.

    The standard methods of such classes, in ``_RECORD_METHODS``, do not count.
    """
    if not hasattr(kind, "__dataclass_fields__") and not (
        issubclass(kind, tuple) and hasattr(kind, "_fields")
    ):
        return False
    members = (
        item for base in kind.__mro__ if base not in (tuple, object) for item in vars(base).items()
    )
    return all(name in _RECORD_METHODS for name, member in members if _unwrap_function(member))


def _unwrap_function(member: Any) -> Any:
    """Return the function behind a method, a property or a decorator; None for other values."""
    if isinstance(member, property):
        member = member.fget
    elif isinstance(member, cached_property):
        member = member.func
    if not isinstance(member, FunctionType | staticmethod | classmethod):
        return None
    function = inspect.unwrap(member)  # type: ignore[arg-type]
    return function if isinstance(function, FunctionType) else None


def _functions_of(value: Any) -> Iterator[Any]:
    """Yield all methods of a class, also inherited ones. For a function, yield the function."""
    members = (
        [member for base in value.__mro__ for member in vars(base).values()]
        if isinstance(value, type)
        else [value]
    )
    return filter(None, map(_unwrap_function, members))


def _find_referenced(function: FunctionType, owner: Any) -> list[Any]:
    """Return the classes and functions that a function's code may use.

    We look up each name in the code in all places where it could be: the function's globals, the
    loaded modules, and the classes nested in ``owner``, which is the class of a method. Then we add
    the closure, and the members of each module that we have found.
    """
    names = _names_in(function.__code__)
    values: list[Any] = [function.__globals__.get(name) for name in names]
    values += [sys.modules.get(name) for name in names]  # imported inside the function
    package = function.__globals__.get("__package__")
    # A relative import inside the function names a module in its package, or in a parent package.
    # The name is empty in ``from . import x``, and then stands for the package itself.
    while package:
        values += [sys.modules.get(f"{package}.{name}".rstrip(".")) for name in names]
        package = package.rpartition(".")[0]
    values += [
        member for name, member in vars(owner).items() if name in names and isinstance(member, type)
    ]
    values += gc.get_referents(*function.__closure__ or ())  # also works for empty cells
    modules: set[ModuleType] = set()
    # The list grows during the loop, to follow chains such as ``torch.nn.functional.relu``.
    for value in values:
        if issubclass(type(value), ModuleType) and value not in modules:
            modules.add(value)
            values.extend(vars(value).get(name) for name in names)
    return [value for value in values if issubclass(type(value), FUNCTIONS)]


def _names_in(code: CodeType) -> set[str]:
    """Return the names of globals and attributes that the code and its inner functions use."""
    inner = (_names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return set(code.co_names).union(*inner)
