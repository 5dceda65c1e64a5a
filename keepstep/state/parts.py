"""Reads and restores one part: an object with ``state_dict``, a random generator, or a tree.

A state tree cannot hold deques and named tuples. So each becomes a "node": a dict with a tag such
as DEQUE.
"""

from __future__ import annotations

import math
import random
import struct
import sys
from collections import Counter, deque, namedtuple
from collections.abc import Callable, Collection, Iterator
from functools import lru_cache
from numbers import Real
from typing import Any

from keepstep.state.arrays import isinstance_by_name
from keepstep.state.saved_arrays import load_tree
from keepstep.state.tree import MAPPINGS, MAX_DEPTH, SCALARS, StateError, is_torch_tensor

DEQUE = "keepstep:deque"  # ``{DEQUE: its entries, "maxlen": a number or None}``
NAMED = "keepstep:namedtuple"  # ``{NAMED: [module, class, *fields], "values": a list}``
_PACKED_LISTS = {f"keepstep:{tag}" for tag in ("stacked", "numbers", "columns", "groups")}  # of 0.3

# Fabric's container for its state. It is saved as a plain dict.
ATTRIBUTE_DICTS = (
    "lightning.fabric.utilities.AttributeDict",
    "lightning_fabric.utilities.AttributeDict",
)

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
    return rebuild_container(
        tree, [pack_sequences(item, convert, depth + 1) for item in list_values(tree)]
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
    if not _is_container(tree) or SCALARS.issuperset(map(type, list_values(tree))):
        return tree
    tree = rebuild_container(tree, [_unpack(item, convert) for item in list_values(tree)])
    return _unpack_node(tree, convert) if type(tree) is dict else tree


def _unpack_node(node: dict[Any, Any], convert: NodeConverter) -> Any:
    """Return the value that a dict stands for. Its children are unpacked already."""
    if DEQUE in node:
        return deque(require_list(node[DEQUE]), node["maxlen"])
    if NAMED in node:
        # The checkpoint names the class, and ``tuple.__new__`` runs none of that class's own code.
        return tuple.__new__(
            _find_named_tuple(*require_list(node[NAMED])), require_list(node["values"])
        )
    if _PACKED_LISTS.isdisjoint(node):
        return convert(node)
    from keepstep.older_data.packed_lists import unpack_list

    return unpack_list(node)


def require_list(value: Any) -> list[Any]:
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


def list_values(container: Any) -> Any:
    return list(container.values()) if isinstance(container, dict) else container


def rebuild_container(like: Any, values: Any) -> Any:
    """Return a container of the same type and keys, with other values."""
    if isinstance(like, dict):
        return type(like)(dict(zip(like, values, strict=True)))
    return tuple.__new__(type(like), values) if isinstance(like, tuple) else list(values)


_TWISTER_WORDS = 624  # in the buffer of a Mersenne Twister
_WORDS = struct.Struct("625I")  # the state of Python's generator: those words, and a position


def capture_part(part: Any, convert: NodeConverter = identity) -> Any:
    """Return the state of a part as a snapshot takes it. Our own parts have that form already."""
    state = get_part_state(part)
    is_ours = type(part).__module__.startswith("keepstep.")
    return state if is_ours else pack_sequences(state, convert)


def get_part_state(part: Any) -> Any:
    """Return a part's ``state_dict``, the state of a random generator, or else the part itself."""
    if hasattr(part, "state_dict"):
        return part.state_dict()
    if hasattr(part, "bit_generator"):  # numpy.random.Generator
        return part.bit_generator.state
    # torch.Generator, numpy.random.RandomState.
    if hasattr(part, "get_state") and hasattr(part, "set_state"):
        return part.get_state()
    if isinstance(part, random.Random):
        return _pack_python_state(part.getstate())
    return part


def restore_part(part: Any, state: Any, convert: NodeConverter = identity) -> Any:
    """Restore ``part`` in place and return it. For a plain tree, return the saved one instead.

    ``convert`` lets a framework turn the dicts that stand for its arrays back into arrays.
    A NumPy generator's state is checked first, because NumPy would trust a forged position in it.
    """
    state = unpack_sequences(load_tree(state), convert)
    if hasattr(part, "load_state_dict"):
        part.load_state_dict(state)
    elif hasattr(part, "bit_generator"):  # numpy.random.Generator
        _check_numpy_position(state)
        part.bit_generator.state = state
    elif hasattr(part, "get_state") and hasattr(part, "set_state"):  # torch.Generator, RandomState
        if isinstance_by_name(part, "numpy.random.RandomState"):
            _check_numpy_position(state)
        part.set_state(state)
    elif isinstance(part, random.Random):
        part.setstate(_unpack_python_state(state))
    else:
        return state
    return part


def refill_container(part: Any, state: Any) -> bool:
    """Give a list, dict or deque the contents of ``state``, in place.

    Return True if ``part`` now holds that state, and False if the caller must replace it with
    ``state``.
    """
    if type(part) is deque and type(state) is deque:
        if state is not part:
            part.clear()
            part.extend(state)
        return True
    if (
        # A subclass with ``state_dict`` is restored through its own methods instead.
        isinstance(part, list | dict)
        and (type(state) is type(part) or isinstance_by_name(part, *ATTRIBUTE_DICTS))
        and not hasattr(part, "state_dict")
    ):
        if state is not part:
            _refill_items(part, state)
        return True
    # Anything else can stay only if it is a tensor or a writable array that is ``state`` itself.
    if state is not part:
        return False
    return is_torch_tensor(part) or (type(part).__name__ == "ndarray" and part.flags.writeable)


def _refill_items(part: Any, state: Any) -> None:
    """Give a list or a dict the items of ``state``.

    Keep the old items that can be refilled too, because the script may hold them under other names.
    """
    old_items = _items_by_key(part)
    # One object in several places, as in [[]] * 3, cannot take several states.
    places_by_id = Counter(map(id, old_items.values()))
    items = _items_by_key(state)
    for key, new_item in list(items.items()):
        if key not in old_items:
            continue
        old_item = old_items[key]
        if places_by_id[id(old_item)] == 1 and refill_container(old_item, new_item):
            items[key] = old_item
    part.clear()
    if isinstance(part, list):
        part.extend(items.values())
    else:
        part.update(items)


def _items_by_key(container: Any) -> dict[Any, Any]:
    """Return a new dict with the items of a dict, or with those of a list by index."""
    return dict(container.items() if isinstance(container, dict) else enumerate(container))


def is_new_state(value: Any, part: Any) -> bool:
    """Return whether a value that ``run.step`` gets under a part's name is that part's new state.

    Otherwise it is a metric that happens to have the same name. That is so if the value is a single
    number, while the part is an object, such as a model, that a number cannot replace.
    """
    is_number = isinstance(value, Real) or (_is_value_array(value) and math.prod(value.shape) == 1)
    if not is_number:
        return True
    is_plain_part = isinstance(part, Real | str | bytes | list | tuple | dict | None)
    return _is_value_array(part) or is_plain_part


def _is_value_array(value: Any) -> bool:
    """Whether it is an array of any framework, but no variable, which changes in place."""
    return hasattr(type(value), "shape") and not hasattr(type(value), "assign")


def is_generator(part: Any) -> bool:
    """Whether the part is a random generator of Python, NumPy or PyTorch."""
    return (
        isinstance(part, random.Random)
        or hasattr(part, "bit_generator")
        or (hasattr(part, "get_state") and hasattr(part, "set_state"))
    )


def derive_seed(drawn: int, rank: int) -> int:
    """Return a seed of 63 bits for ``rank``, from a number ``drawn`` from its copied generator."""
    import numpy as np

    return int(np.random.SeedSequence([drawn, rank]).generate_state(1, np.uint64)[0]) >> 1


def reseed_global_generators(names: Collection[str], rank: int) -> None:
    """Reseed Python's and NumPy's global generators for a new rank, if ``names`` has them."""
    if "python" in names:
        random.seed(derive_seed(random.getrandbits(62), rank))
    if "numpy" in names:
        import numpy as np

        np.random.seed(derive_seed(int(np.random.randint(2**31)), rank) & 0xFFFFFFFF)


def reseed_generators(names: Collection[str], parts: dict[str, Any], rank: int) -> None:
    """Reseed the named parts for a new rank, each from a number that it draws itself."""
    for name in parts.keys() & names:
        part = parts[name]
        if isinstance(part, random.Random):
            part.seed(derive_seed(part.getrandbits(62), rank))
        elif hasattr(part, "bit_generator"):  # numpy.random.Generator
            seed = derive_seed(int(part.integers(2**62)), rank)
            part.bit_generator.state = type(part.bit_generator)(seed).state
        elif hasattr(part, "manual_seed"):  # torch.Generator
            drawn = sys.modules["torch"].randint(2**62, (1,), generator=part, device=part.device)
            part.manual_seed(derive_seed(int(drawn), rank))
        else:  # numpy.random.RandomState, which takes 32 bits
            part.seed(derive_seed(int(part.randint(2**31)), rank) & 0xFFFFFFFF)


def get_random_state() -> dict[str, Any]:
    """Return the state of Python's global generator, and of NumPy's if that is imported."""
    state = {"python": _pack_python_state(random.getstate())}
    numpy = sys.modules.get("numpy")
    return state if numpy is None else state | {"numpy": numpy.random.get_state(legacy=False)}


def set_random_state(state: dict[str, Any]) -> None:
    try:
        random.setstate(_unpack_python_state(state["python"]))
        if "numpy" in state:
            import numpy as np

            _check_numpy_position(state["numpy"])
            np.random.set_state(state["numpy"])
    except (KeyError, TypeError, ValueError) as error:
        raise StateError(f"cannot restore the state of the random generators: {error}") from error


def _check_numpy_position(state: Any) -> None:
    """Raise ValueError if a generator's position is outside its buffer.

    NumPy would read the memory there.
    """
    if isinstance(state, dict):
        positions = [state["state"].get("pos", 0), state.get("buffer_pos", 0)]
    else:
        positions = [state[2]]  # the legacy form is (name, words, position, ...)
    if not all(0 <= position <= _TWISTER_WORDS for position in positions):
        raise ValueError("the position of a random generator is invalid")


def _pack_python_state(state: Any) -> list[Any]:
    """Convert a result of ``Random.getstate`` for a snapshot, with its words as one array."""
    version, words, gauss = state
    numpy = sys.modules.get("numpy")
    return [
        version,
        list(words) if numpy is None else numpy.frombuffer(_WORDS.pack(*words), numpy.uint32),
        gauss,
    ]


def _unpack_python_state(state: Any) -> Any:
    """Undo ``_pack_python_state``, for ``Random.setstate``."""
    version, words, gauss = state
    return version, tuple(int(word) for word in words), gauss
