"""Finds recent batches among the variables of the script. It compares a few values, so that copies on a GPU are found too."""

from __future__ import annotations

import dis
import inspect
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from itertools import islice
from types import FrameType
from typing import Any

from keepstep.frameworks import arrays
from keepstep.rank.user_code import locals_of, user_frames

Prints = frozenset[tuple[int, bytes]]  # size and some values of each array in a batch
ARRAYS, ITEMS, DEPTH = 4, 32, 3  # that we look at: in a batch, in a container, and levels of containers
_PASS_THROUGH = ("keepstep.", "tqdm", "rich.", "queue", "concurrent.")  # modules that keep no batches for later


def prints_of(batch: Any) -> Prints:
    return frozenset(_prints(islice(_arrays(batch, DEPTH), ARRAYS)))


def callers() -> list[FrameType]:
    """Return the frames of this thread that might keep batches for later."""
    frames, frame = [], sys._getframe(1).f_back
    while frame is not None:
        if not str(frame.f_globals.get("__name__")).startswith(_PASS_THROUGH):
            frames.append(frame)
        frame = frame.f_back
    return frames


class ScriptSigns:
    """The ``Signs`` of one step. ``prints`` has the recent batches by number, and ``fetched_by`` the frames that fetched the newest."""

    def __init__(self, prints: Mapping[int, Prints], fetched_by: list[FrameType]) -> None:
        self._prints, self._fetched_by = prints, fetched_by

    @cached_property
    def _between(self) -> list[FrameType]:
        """The generators and methods between the source and the training loop."""
        running = set(callers())
        return [
            frame for frame in self._fetched_by if frame not in running and (_is_generator(frame) or "self" in frame.f_code.co_varnames)
        ]

    def held(self) -> list[int]:
        return self._among([value for frame in user_frames() for value in locals_of(frame).values()], DEPTH - 1)

    def may_buffer(self) -> bool:
        return bool(self._between)

    def is_drained(self) -> bool:
        last = (dis.opname[frame.f_code.co_code[frame.f_lasti]] if _is_generator(frame) else "" for frame in self._between)
        return bool(self._between) and all(name in ("RETURN_VALUE", "RETURN_CONST") for name in last)

    def waiting(self, most: int) -> int | None:
        scopes = [locals_of(frame) for frame in self._between]
        scopes += [getattr(scope["self"], "__dict__", {}) for scope in scopes if "self" in scope]
        values = [value for scope in scopes for value in scope.values()]
        inside = self._among(values, DEPTH)
        lists = (deque, list) if most == 1 or len(inside) > 1 else (deque,)  # a longer list may be the arrays of a single batch
        lines = {len(value) for value in values if type(value) in lists and 0 < len(value) <= most}
        if lines:
            return most if most in lines else max(lines)
        return len(inside) - 1 if 0 < len(inside) <= most + 1 else None

    def _among(self, values: Iterable[Any], depth: int) -> list[int]:
        """Return the batches that have an array in common with ``values``. Arrays that several batches share, like masks, do not count."""
        owners: dict[tuple[int, bytes], list[int]] = {}
        for number, prints in list(self._prints.items()):
            for one in prints:
                owners.setdefault(one, []).append(number)
        sizes = {size for size, _ in owners}
        found = _prints(array for value in values for array in _arrays(value, depth) if arrays.size(array) in sizes)
        return sorted({owners[one][0] for one in islice(found, 8 * ITEMS) if len(owners.get(one, ())) == 1})


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def _arrays(value: Any, depth: int) -> Iterator[Any]:
    if arrays.is_array(value):
        yield from [] if arrays.is_variable(value) or arrays.is_a(value, "torch.nn.Parameter") else [value]
    elif depth and arrays.is_a(value, "builtins.dict", "collections.UserDict", "builtins.list", "builtins.tuple", "collections.deque"):
        for item in list(islice(value.values() if isinstance(value, Mapping) else value, ITEMS)):
            yield from _arrays(item, depth - 1)


def _prints(found: Iterable[Any]) -> Iterator[tuple[int, bytes]]:
    for array in found:
        if (values := arrays.sample(array)) is not None:
            yield arrays.size(array), values.real.astype("float32").tobytes()  # JAX turns float64 into float32
