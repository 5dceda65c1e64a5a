"""Limits pickle to plain data while the parts load an imported checkpoint.

KeepStep pickles nothing. But a part's own ``load_state_dict`` may unpickle bytes of its state, as the loader of torchtitan does.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from functools import cache
from typing import Any

from keepstep.snapshot.tree import StateError

# Tensors are left out, because their pickles call torch.load, which can run TorchScript.
_BUILTINS = frozenset({"set", "frozenset", "list", "dict", "int", "float", "complex", "range", "slice"})
_PLAIN_DATA = {"builtins": _BUILTINS, "__builtin__": _BUILTINS, "collections": {"OrderedDict", "defaultdict", "deque"}}
_REFUSED = (
    "restore: a part unpickles {name} from the checkpoint of start_from.path, which could run any code. "
    "Use start_from.job, or read a checkpoint that you trust with keepstep.load"
)
_is_restricted = ContextVar("is_restricted", default=False)


@contextlib.contextmanager
def restrict_pickle(restricted: bool) -> Iterator[None]:
    """Set or lift the limit for this thread. Under it, pickle raises StateError for any other class or function."""
    if restricted:
        _install_hook()
    before = _is_restricted.set(restricted)
    try:
        yield
    finally:
        _is_restricted.reset(before)


@cache
def _install_hook() -> None:
    sys.addaudithook(_check_event)  # Python cannot remove it again


def _check_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "pickle.find_class" and _is_restricted.get() and arguments[1] not in _PLAIN_DATA.get(arguments[0], ()):
        raise StateError(_REFUSED.format(name=".".join(arguments)))
