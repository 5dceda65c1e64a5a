"""Reads and restores one part: an object with ``state_dict``, a random generator, or a tree."""

from __future__ import annotations

import math
import random
import struct
import sys
from collections import Counter, deque
from collections.abc import Collection
from numbers import Real
from typing import Any

from keepstep.state.arrays import isinstance_by_name
from keepstep.state.saved_arrays import load_tree
from keepstep.state.sequences import NodeConverter, identity, pack_sequences, unpack_sequences
from keepstep.state.tree import StateError, is_torch_tensor


def capture_part(part: Any, convert: NodeConverter = identity) -> Any:
    """Return the state of a part as a snapshot takes it. Our own parts have that form already."""
    state = get_part_state(part)
    return (
        state if type(part).__module__.startswith("keepstep.") else pack_sequences(state, convert)
    )


def get_part_state(part: Any) -> Any:
    if hasattr(part, "state_dict"):
        return part.state_dict()
    if hasattr(part, "bit_generator"):  # numpy.random.Generator
        return part.bit_generator.state
    # torch.Generator, numpy.random.RandomState.
    if hasattr(part, "get_state") and hasattr(part, "set_state"):
        return part.get_state()
    if isinstance(part, random.Random):
        return _python_state(part.getstate())
    return part


def restore_part(part: Any, state: Any, convert: NodeConverter = identity) -> Any:
    """Restore ``part`` in place and return it. For a plain tree, return the saved one instead."""
    state = unpack_sequences(load_tree(state), convert)
    if hasattr(part, "load_state_dict"):
        part.load_state_dict(state)
    elif hasattr(part, "bit_generator"):
        _check_numpy_position(state)
        part.bit_generator.state = state
    elif hasattr(part, "get_state") and hasattr(part, "set_state"):
        if isinstance_by_name(part, "numpy.random.RandomState"):
            _check_numpy_position(state)
        part.set_state(state)
    elif isinstance(part, random.Random):
        part.setstate(_python_tuple(state))
    else:
        return state
    return part


def refill_container(part: Any, state: Any) -> bool:
    """Give a list, dict or deque the contents of ``state``.

    Return whether the part is such a container, or an array that is ``state``.
    """
    if type(part) is type(state) is deque:
        if state is not part:
            part.clear()
            part.extend(state)
        return True
    if (
        isinstance(part, list | dict)
        and type(state) is type(part)
        and not hasattr(part, "state_dict")
    ):
        if state is not part:
            _refill_items(part, state)
        return True
    return state is part and (
        is_torch_tensor(part) or (type(part).__name__ == "ndarray" and part.flags.writeable)
    )


def _refill_items(part: Any, state: Any) -> None:
    """Keep the items that can be refilled too, because the script may hold them under
    other names.
    """
    old, new = (
        dict(each.items() if isinstance(each, dict) else enumerate(each)) for each in (part, state)
    )
    # As in [[]] * 3.
    shared = {key for key, count in Counter(map(id, old.values())).items() if count > 1}
    items = {
        key: old[key]
        if key in old and id(old[key]) not in shared and refill_container(old[key], item)
        else item
        for key, item in new.items()
    }
    part.clear()
    if isinstance(part, list):
        part.extend(items.values())
    else:
        part.update(items)


def is_new_state(value: Any, part: Any) -> bool:
    """Return whether a value that ``run.step`` gets under a part's name is its new state.

    A number for an object is a metric instead.
    """
    is_number = isinstance(value, Real) or (_is_array(value) and math.prod(value.shape) == 1)
    return (
        not is_number
        or _is_array(part)
        or isinstance(part, Real | str | bytes | list | tuple | dict | None)
    )


def _is_array(value: Any) -> bool:
    # TensorFlow's variables change in place.
    return hasattr(type(value), "shape") and not hasattr(type(value), "assign")


def is_generator(part: Any) -> bool:
    return (
        isinstance(part, random.Random)
        or hasattr(part, "bit_generator")
        or (hasattr(part, "get_state") and hasattr(part, "set_state"))
    )


def derive_seed(drawn: int, rank: int) -> int:
    """Return a seed of 63 bits."""
    import numpy as np

    return int(np.random.SeedSequence([drawn, rank]).generate_state(1, np.uint64)[0]) >> 1


def reseed_global_generators(names: Collection[str], rank: int) -> None:
    """Reseed Python's and NumPy's global generators."""
    if "python" in names:
        random.seed(derive_seed(random.getrandbits(62), rank))
    if "numpy" in names:
        import numpy as np

        np.random.seed(derive_seed(int(np.random.randint(2**31)), rank) & 0xFFFFFFFF)


def reseed_generators(names: Collection[str], parts: dict[str, Any], rank: int) -> None:
    for name in parts.keys() & names:
        part = parts[name]
        if isinstance(part, random.Random):
            part.seed(derive_seed(part.getrandbits(62), rank))
        elif hasattr(part, "bit_generator"):
            part.bit_generator.state = type(part.bit_generator)(
                derive_seed(int(part.integers(2**62)), rank)
            ).state
        elif hasattr(part, "manual_seed"):
            drawn = sys.modules["torch"].randint(2**62, (1,), generator=part, device=part.device)
            part.manual_seed(derive_seed(int(drawn), rank))
        else:
            part.seed(derive_seed(int(part.randint(2**31)), rank) & 0xFFFFFFFF)


def get_random_state() -> dict[str, Any]:
    state = {"python": _python_state(random.getstate())}
    numpy = sys.modules.get("numpy")
    return state if numpy is None else state | {"numpy": numpy.random.get_state(legacy=False)}


def set_random_state(state: dict[str, Any]) -> None:
    try:
        random.setstate(_python_tuple(state["python"]))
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
    positions = (
        [state["state"].get("pos", 0), state.get("buffer_pos", 0)]
        if isinstance(state, dict)
        else [state[2]]
    )
    if not all(0 <= position <= _TWISTER_WORDS for position in positions):
        raise ValueError("the position of a random generator is invalid")


_TWISTER_WORDS = 624
_WORDS = struct.Struct("625I")  # state of Python's generator


def _python_state(state: Any) -> list[Any]:
    version, words, gauss = state
    numpy = sys.modules.get("numpy")
    return [
        version,
        list(words) if numpy is None else numpy.frombuffer(_WORDS.pack(*words), numpy.uint32),
        gauss,
    ]


def _python_tuple(state: Any) -> Any:
    version, words, gauss = state
    return version, tuple(int(word) for word in words), gauss
