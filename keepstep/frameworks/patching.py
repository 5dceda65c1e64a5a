"""Wraps functions of a framework that offers no hook for them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any


@contextmanager
def patched(owner: Any, name: str, wrap: Callable[[Any], Any]) -> Iterator[None]:
    """Wrap a function of ``owner``, if it exists. If the script replaces it meanwhile, the script's version stays."""
    if (function := getattr(owner, name, None)) is None:
        yield
        return
    setattr(owner, name, ours := wrap(function))
    try:
        yield
    finally:
        if getattr(owner, name, None) is ours:
            setattr(owner, name, function)


@contextmanager
def replaced(owner: Any, **fields: Any) -> Iterator[None]:
    """Change fields of an object for a while, even if it forbids assignments, as a DataLoader does."""
    before = {name: vars(owner)[name] for name in fields}
    vars(owner).update(fields)
    try:
        yield
    finally:
        vars(owner).update(before)


def preceded(first: Callable[[], None], function: Any) -> Any:
    """Return a version of ``function`` that calls ``first`` before it."""

    @wraps(function)
    def call(*args: Any, **options: Any) -> Any:
        first()
        return function(*args, **options)

    return call
