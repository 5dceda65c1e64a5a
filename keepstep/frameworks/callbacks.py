"""Saves the state of Keras callbacks: the attributes that changed since training began.

All other attributes keep the values from the script, so you can change ``patience``, for example, before a restart. Containers are updated
in place, because the script may hold references to them. Nothing is pickled. ``Callbacks.unsaved`` lists attributes that cannot be saved.
"""

from __future__ import annotations

import io
import logging
import sys
import types
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import cycle
from pathlib import PosixPath
from typing import Any

import numpy as np

from keepstep.frameworks.plain import is_generator, load_into, state_of
from keepstep.snapshot.elastic import copied, same
from keepstep.snapshot.tree import MAPPINGS, SCALARS, is_array

_NOT_STATE = frozenset({"params", "model", "_model", "progbar"})  # Keras sets these itself
# Values without state, or that the script or on_train_begin creates again.
_FUNCTIONS = (types.FunctionType, types.BuiltinFunctionType, type)
_HARMLESS = (*_FUNCTIONS, types.MethodType, types.ModuleType, io.IOBase, logging.Logger, np.ufunc, partial)
# Type -> (how to save it, how to rebuild it).
_CONTAINERS: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    set: (list, set),
    frozenset: (list, frozenset),
    defaultdict: (dict, dict),
    deque: (lambda value: [list(value), value.maxlen], lambda saved: deque(*saved)),
    PosixPath: (str, PosixPath),
}
_BY_NAME = {kind.__name__: make for kind, (_, make) in _CONTAINERS.items()}


class _Unsaved(Exception):
    """The value cannot be saved."""


class Callbacks:
    """The callbacks of one fit. Create it after every ``on_train_begin`` has run. ``parts`` are objects saved elsewhere."""

    def __init__(self, callbacks: Iterable[Any], parts: Iterable[Any]) -> None:
        self._parts = list(parts)
        self._named: dict[str, Any] = {}
        for callback in callbacks:
            name = type(callback).__qualname__
            same_kind = sum(known.partition("#")[0] == name for known in self._named)
            self._named[f"{name}#{same_kind + 1}" if same_kind else name] = callback
        self._initial = {
            name: copied(self._read(callback)) for name, callback in self._named.items() if not hasattr(callback, "state_dict")
        }
        self._changed: dict[str, set[str]] = {name: set() for name in self._initial}
        self.unsaved: dict[str, str] = {}  # "callback.attribute" -> type

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes that changed since training began, by callback."""
        found: dict[str, Any] = {}
        for name, callback in self._named.items():
            if name not in self._initial:
                found[name] = callback.state_dict()
                continue
            initial, changed = self._initial[name], self._changed[name]
            now = self._read(callback, name)
            changed |= {key for key, value in now.items() if key not in initial or not same(initial[key], value)}
            found[name] = {key: now[key] for key in now if key in changed}
        return found

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the saved attributes. Callbacks that are not in ``state`` start fresh."""
        for name in state.keys() & self._named.keys():
            callback = self._named[name]
            if name not in self._initial:
                callback.load_state_dict(state[name])
                continue
            self._changed[name] |= state[name].keys()
            for key, saved in state[name].items():
                setattr(callback, key, _loaded(saved, getattr(callback, key, None)))

    def _read(self, callback: Any, name: str | None = None) -> dict[str, Any]:
        found = {}
        for key, value in vars(callback).items():
            if key in _NOT_STATE or any(value is part for part in self._parts):
                continue
            try:
                found[key] = _saved(value)
            except _Unsaved:
                from_keras = type(callback).__module__.partition(".")[0] in ("keras", "tf_keras")  # recreates such attributes itself
                if name is not None and not from_keras and not isinstance(value, _HARMLESS):
                    self.unsaved.setdefault(f"{name}.{key}", type(value).__qualname__)
        return found


def _saved(value: Any) -> dict[str, Any]:
    """Return {kind: tree}, where the tree shares nothing mutable with ``value``."""
    kind = type(value)
    if kind in _CONTAINERS:
        return {kind.__name__: _copy(_CONTAINERS[kind][0](value))}
    if isinstance(value, _FUNCTIONS):
        if _function([value.__module__, value.__qualname__]) is not value:
            raise _Unsaved
        return {"function": [value.__module__, value.__qualname__]}
    if (variables := _variables(value)) is not None:
        return {"variables": values_of(variables)}
    if (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")) or is_generator(value):
        return {"object": _copy(state_of(value))}
    return {"value": _copy(value)}


def _loaded(saved: dict[str, Any], now: Any) -> Any:
    """Return the restored value of an attribute. If the current value ``now`` can be changed in place, update and return it."""
    ((kind, state),) = saved.items()
    if kind == "function":
        return _function(state)
    if kind == "variables":
        assign(_variables(now) or [], state)
        return now
    if kind == "object":
        return load_into(now, state)
    value = copied(state) if kind == "value" else _BY_NAME[kind](copied(state))
    if isinstance(value, list) and isinstance(now, list):
        now[:] = value
    elif (isinstance(value, dict) and isinstance(now, dict)) or (isinstance(value, set) and isinstance(now, set)):
        now.clear()
        now.update(value)
    else:
        return value
    return now


def values_of(variables: Iterable[Any]) -> list[list[Any]]:
    """Return the values of each variable: one, or one per replica if replicas differ until they are read."""
    return [[np.asarray(replica.numpy()) for replica in _replicas(variable)] for variable in variables]


def assign(variables: Iterable[Any], values: list[list[Any]]) -> None:
    """Restore values from ``values_of``. Raises ValueError if the number of variables has changed."""
    for variable, saved in zip(variables, values, strict=True):
        for replica, value in spread(variable, _replicas(variable), saved):
            replica.assign(value)


def spread(variable: Any, replicas: Sequence[Any], saved: Sequence[Any]) -> Iterable[tuple[Any, Any]]:
    """Pair each replica with a saved value. With another number of devices, partial sums keep their total, and other values repeat."""
    inner = unwrapped(variable)
    if len(saved) != len(replicas) and (inner.synchronization.name, inner.aggregation.name) == ("ON_READ", "SUM"):
        saved = [sum(saved), *(np.zeros_like(saved[0]) for _ in replicas)]
    return zip(replicas, cycle(saved))


def _variables(value: Any) -> list[Any] | None:
    if hasattr(value, "assign") and hasattr(value, "numpy"):
        return [value]
    variables = getattr(value, "variables", None)
    return list(variables) if isinstance(variables, list | tuple) else None


def unwrapped(variable: Any) -> Any:
    """Return the TensorFlow variable inside a Keras 3 variable, or inside a mixed precision variable of tf_keras."""
    fields = getattr(variable, "__dict__", {})
    return fields.get("_value", fields.get("_variable", variable))


def replicas_of(variable: Any) -> Any:
    """Return this process's copies of a variable."""
    return getattr(unwrapped(variable), "_values", None) or [variable]


def _replicas(variable: Any) -> Any:
    on_read = getattr(getattr(unwrapped(variable), "synchronization", None), "name", None) == "ON_READ"
    return replicas_of(variable) if on_read else [variable]


def _function(name: list[str]) -> Any:
    found = sys.modules.get(name[0])
    for part in name[1].split("."):
        found = getattr(found, part, None)
    return found


def _copy(value: Any) -> Any:
    """Copy a tree of arrays, scalars, dicts, lists and tuples. Raises _Unsaved for anything else."""
    kind = type(value)
    if kind in SCALARS or is_array(value, kind):
        return value
    if kind is list and SCALARS.issuperset(map(type, value)):
        return value.copy()
    if kind in (list, tuple):
        return kind(map(_copy, value))
    if kind in MAPPINGS.values() and {str, int}.issuperset(map(type, value)):
        copied = kind()
        for key, item in value.items():
            copied[key] = _copy(item)
        return copied
    raise _Unsaved
