"""Converts deques and named tuples to nodes of a state tree, and back. PURE.

A *node* is a dict with a tag such as DEQUE, and stands for the value.
"""

from __future__ import annotations

from collections import deque, namedtuple
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

from keepstep.state.tree import MAPPINGS, MAX_DEPTH, SCALARS, StateError, is_array, is_torch_tensor

DEQUE = "keepstep:deque"  # ``{DEQUE: its entries, "maxlen": a number or None}``
NAMED = "keepstep:namedtuple"  # ``{NAMED: [module, class, *fields], "values": a list}``
# Each of these stands for a list. Only checkpoints of release 0.3 have them.
STACKED = "keepstep:stacked"  # ``{STACKED: an array with one row for each entry}``
NUMBERS = "keepstep:numbers"  # the same for numbers of Python
# ``{COLUMNS: a container like each entry, with a list in each field, "padding": a list of that
# length}``.
COLUMNS = "keepstep:columns"
GROUPS = "keepstep:groups"  # ``{GROUPS: lists of similar entries, "order": each entry's list}``

_TOO_DEEP = (
    f"state: a part is nested deeper than {MAX_DEPTH} levels, or contains itself. "
    "Save a flatter structure"
)
NodeConverter = Callable[[Any], Any]


def identity(value: Any) -> Any:
    """The default ``NodeConverter``, for frameworks whose values need no conversion."""
    return value


def pack_sequences(tree: Any, convert: NodeConverter = identity, depth: int = 0) -> Any:
    """Return the tree with its deques and named tuples as nodes that can be saved.

    ``convert`` may turn other values into nodes. Raises StateError if the tree is too deep.
    """
    kind = type(tree)
    # Scalars, and flat lists and tuples of scalars, can be saved as they are.
    if kind in SCALARS or (kind in (list, tuple) and SCALARS.issuperset(map(type, tree))):
        return tree
    if depth > MAX_DEPTH:
        raise StateError(_TOO_DEEP)
    if kind is deque:
        return {DEQUE: pack_sequences(list(tree), convert, depth + 1), "maxlen": tree.maxlen}
    if is_named_tuple(tree):
        return {
            NAMED: [kind.__module__, kind.__name__, *kind._fields],
            "values": pack_sequences(list(tree), convert, depth + 1),
        }
    if not _is_container(tree):
        return convert(tree)
    tree = tree.copy() if isinstance(tree, dict) else tree  # a loader's thread may change it
    return _rebuild(tree, [pack_sequences(item, convert, depth + 1) for item in _values_of(tree)])


def unpack_sequences(tree: Any, convert: NodeConverter = identity) -> Any:
    """Undo ``pack_sequences`` in a tree whose arrays are loaded.

    ``convert`` gets all other dicts. Raises StateError.
    """
    _find_named_tuple.cache_clear()  # the script may have defined a class since
    try:
        return _unpack(tree, convert)
    except (
        LookupError,
        TypeError,
        ValueError,
        AttributeError,
        OverflowError,
        StopIteration,
    ) as error:
        raise StateError(
            f"the description of a saved sequence is invalid: {error!r}. Use another checkpoint"
        ) from error


def _unpack(tree: Any, convert: NodeConverter) -> Any:
    if not _is_container(tree) or SCALARS.issuperset(map(type, _values_of(tree))):
        return tree
    tree = _rebuild(tree, [_unpack(item, convert) for item in _values_of(tree)])
    return _unpack_node(tree, convert) if type(tree) is dict else tree


def _unpack_node(node: dict[Any, Any], convert: NodeConverter) -> Any:
    """Return the value that a dict stands for. Its children are unpacked already."""
    if DEQUE in node:
        return deque(_require_list(node[DEQUE]), node["maxlen"])
    if NAMED in node:
        # The checkpoint names the class, and ``tuple.__new__`` runs none of that class's own code.
        return tuple.__new__(
            _find_named_tuple(*_require_list(node[NAMED])), _require_list(node["values"])
        )
    # One list for each field, which we zip back into entries.
    if COLUMNS in node:
        columns = map(_require_list, _values_of(node[COLUMNS]))
        # The padding has one saved byte for each entry. Without it, a small forged checkpoint could
        # nest columns, and so create any number of containers.
        padding = _require_list(node["padding"])
        rows = zip(padding, *columns, strict=True)
        return [_rebuild(node[COLUMNS], fields) for _, *fields in rows]
    # "order" says from which of the lists each entry comes.
    if GROUPS in node:
        groups = [iter(_require_list(group)) for group in _require_list(node[GROUPS])]
        return [next(groups[number]) for number in _require_list(node["order"])]
    # One array, with a row or a number for each entry.
    array = node.get(STACKED, node.get(NUMBERS))
    if array is None:
        return convert(node)
    if (
        not is_array(array, type(array))
        or not array.nbytes
        or (NUMBERS in node and array.ndim != 1)
    ):
        raise ValueError("a column has the wrong type or shape")
    if NUMBERS in node:
        return array.tolist()
    # A view would keep all rows in memory.
    return [row.clone() if is_torch_tensor(row) else row.copy() for row in array]


def _require_list(value: Any) -> list[Any]:
    """Refuse an array in place of a list. A forged one can have countless rows of no bytes."""
    if type(value) is not list:
        raise TypeError("not a list")
    return value


@lru_cache(maxsize=256)
def _find_named_tuple(module: str, name: str, *fields: str) -> Any:
    """Return the named tuple class with this module, name and fields. Create one if none exists.

    A checkpoint may come from anyone, so we never import the module that it names. We search only
    the classes that are already defined.
    """
    for kind in reversed(list(_subclasses(tuple))):
        # Leave out classes whose objects run code when they are called or freed.
        is_harmless = not any(
            "__call__" in vars(base) or "__del__" in vars(base) for base in kind.__mro__
        )
        if (
            is_harmless
            and (kind.__module__, kind.__name__) == (module, name)
            and getattr(kind, "_fields", None) == fields
        ):
            return kind
    return namedtuple(name, fields, rename=True, module=module)


def _subclasses(kind: type) -> Iterator[type]:
    subclass: type
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def is_named_tuple(value: Any) -> bool:
    return isinstance(value, tuple) and hasattr(value, "_fields")


def _is_container(value: Any) -> bool:
    return type(value) in (list, tuple, *MAPPINGS.values()) or is_named_tuple(value)


def _values_of(container: Any) -> Any:
    return list(container.values()) if isinstance(container, dict) else container


def _rebuild(like: Any, values: Any) -> Any:
    """Return a container of the same type and keys, with other values."""
    if isinstance(like, dict):
        return type(like)(dict(zip(like, values, strict=True)))
    return tuple.__new__(type(like), values) if isinstance(like, tuple) else list(values)
