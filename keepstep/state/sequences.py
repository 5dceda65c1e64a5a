"""Converts deques, named tuples and long lists to nodes of a state tree, and back. PURE.

A replay buffer has far too many small arrays to save each on its own. So entries of the same form
become columns, one array each.

An entry's *form* is what it must share with others in a column: its type, and its shape, keys or
length. A list with several forms becomes one *group* for each. A *node* is a dict with a tag such
as COLUMNS or STACKED, and stands for the list.
"""

from __future__ import annotations

import sys
from collections import defaultdict, deque, namedtuple
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from functools import lru_cache
from operator import attrgetter, itemgetter
from typing import Any

from keepstep.state.tree import MAPPINGS, MAX_DEPTH, SCALARS, StateError, is_array, is_torch_tensor

DEQUE = "keepstep:deque"  # ``{DEQUE: its entries, "maxlen": a number or None}``
NAMED = "keepstep:namedtuple"  # ``{NAMED: [module, class, *fields], "values": a list}``
# Each of these stands for a list.
STACKED = "keepstep:stacked"  # ``{STACKED: an array with one row for each entry}``
NUMBERS = "keepstep:numbers"  # the same for numbers of Python
# ``{COLUMNS: a container like each entry, with a list in each field, "padding": a list of that
# length}``.
COLUMNS = "keepstep:columns"
GROUPS = "keepstep:groups"  # ``{GROUPS: one list for each form, "order": the group of each entry}``

LONG_LIST = 1024  # entries
SMALL_ARRAY = 4096  # bytes; stacking larger ones would cost much memory, and save little time
MOST_FIELDS = 32
MOST_GROUPS = 16
_NUMBER_TYPES = {bool: "bool", int: "int64", float: "float64"}
_TOO_DEEP = (
    f"state: a part is nested deeper than {MAX_DEPTH} levels, or contains itself. "
    "Save a flatter structure"
)
NodeConverter = Callable[[Any], Any]


def identity(value: Any) -> Any:
    return value


def pack_sequences(tree: Any, convert: NodeConverter = identity, depth: int = 0) -> Any:
    """Return the tree with its deques, named tuples and long lists as nodes that can be saved.

    ``convert`` may turn other values into nodes. Raises StateError if the tree is too deep.
    """
    kind = type(tree)
    # Scalars, and flat lists and tuples of scalars, can be saved as they are.
    if kind in SCALARS or (kind in (list, tuple) and SCALARS.issuperset(map(type, tree))):
        return tree
    if depth > MAX_DEPTH:
        raise StateError(_TOO_DEEP)
    if kind is deque:
        return {
            DEQUE: pack_sequences(_to_columns(list(tree)), convert, depth + 1),
            "maxlen": tree.maxlen,
        }
    if is_named_tuple(tree):
        return {
            NAMED: [kind.__module__, kind.__name__, *kind._fields],
            "values": pack_sequences(list(tree), convert, depth + 1),
        }
    if kind is list and len(tree) > LONG_LIST:
        first = tree[0]
        # Columns help only with many small values, so a list of large arrays stays as it is.
        if not is_array(first, type(first)) or _is_stackable(first):
            tree = _to_columns(tree)
    if not _is_container(tree):
        return convert(tree)
    tree = tree.copy() if isinstance(tree, dict) else tree  # a loader's thread may change it
    return _rebuild(tree, [pack_sequences(item, convert, depth + 1) for item in _values_of(tree)])


def _to_columns(entries: list[Any], depth: int = 0) -> Any:
    """Return a node for the list, or the list itself if its entries have too little in common.

    Numbers and small arrays become one array. Containers become one column for each field, so a
    list of (state, reward) pairs becomes a pair of columns.
    """
    import numpy as np

    if depth > MAX_DEPTH:
        raise StateError(_TOO_DEEP)
    if not entries:
        return entries
    first = entries[0]
    forms = _forms_of(entries)
    if forms.count(forms[0]) < len(forms):  # they are not all alike
        return _to_groups(entries, forms, depth)
    if type(first) in _NUMBER_TYPES:
        with suppress(OverflowError):  # an int may need more than 64 bits
            return {NUMBERS: np.array(entries, _NUMBER_TYPES[type(first)])}
    if _is_stackable(first) and is_torch_tensor(first):
        with sys.modules["torch"].no_grad():
            return {STACKED: sys.modules["torch"].stack(entries)}
    if _is_stackable(first):
        return {STACKED: np.array(entries, first.dtype)}
    if _is_container(first) and 0 < len(first) <= MOST_FIELDS:
        keys = first if isinstance(first, dict) else range(len(first))
        columns = [_to_columns(list(map(itemgetter(key), entries)), depth + 1) for key in keys]
        return {
            COLUMNS: _rebuild(first, columns),
            # One byte for each entry. It keeps a small forged file from unpacking into a huge list.
            "padding": {NUMBERS: np.zeros(len(entries), bool)},
        }
    return entries


def _forms_of(entries: list[Any]) -> list[Hashable]:
    """Return the form of each entry: what entries must have in common to share a column."""
    first = entries[0]
    kinds: list[Hashable] = list(map(type, entries))
    if len(set(kinds)) > 1:
        return kinds
    if is_torch_tensor(first):
        return list(map(attrgetter("dtype", "shape", "device"), entries))
    if is_array(first, type(first)):
        return list(map(attrgetter("dtype", "shape"), entries))
    if isinstance(first, dict):
        return list(map(tuple, entries))  # their keys
    return list(map(len, entries)) if _is_container(first) else kinds


def _to_groups(entries: list[Any], forms: list[Hashable], depth: int) -> Any:
    """Return a node with one list for each form, or the entries if they have too many forms."""
    groups = defaultdict(list)
    for form, entry in zip(forms, entries, strict=True):
        groups[form].append(entry)
    if len(groups) > MOST_GROUPS:
        return entries
    group_by_form = {form: number for number, form in enumerate(groups)}
    return {
        GROUPS: [_to_columns(group, depth + 1) for group in groups.values()],
        "order": _to_columns([group_by_form[form] for form in forms]),
    }


def _is_stackable(value: Any) -> bool:
    """Whether it is a small array that a stack gives back with the same type."""
    if is_torch_tensor(value):
        torch = sys.modules["torch"]
        return (
            type(value) is torch.Tensor
            and value.layout is torch.strided
            and 0 < value.nbytes <= SMALL_ARRAY
        )
    if not is_array(value, type(value)):
        return False
    # An array without dimensions would come back as a NumPy scalar.
    return bool(
        0 < value.nbytes <= SMALL_ARRAY and (value.ndim > 0 or sys.modules["numpy"].isscalar(value))
    )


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
    # One list for each form. "order" says from which of them each entry comes.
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
