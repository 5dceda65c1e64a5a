"""Prepares the arguments of calls to actors.

``split_arguments`` splits them into small pieces, because Ray moves arguments above 100 KiB to its
object store. They may be lost from there before Ray restarts the actor.
"""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from typing import Any, Generic, TypeVar

PIECE = 64 * 1024

T = TypeVar("T")


def split_arguments(*arguments: object) -> list[bytes]:
    """Pickle the arguments, and cut the bytes into pieces that Ray sends inline."""
    data = pickle.dumps(arguments)
    return [data[start : start + PIECE] for start in range(0, len(data), PIECE)]


def join_arguments(pieces: Sequence[bytes]) -> Any:
    """Return the arguments of ``split_arguments`` as a tuple."""
    return pickle.loads(b"".join(pieces))


class PickledArgument(Generic[T]):
    """An argument that is pickled once for many calls. The actor gets the value itself."""

    def __init__(self, value: T) -> None:
        self.value = value
        self._data = pickle.dumps(value)

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self._data,)
