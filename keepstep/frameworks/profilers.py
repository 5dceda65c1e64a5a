"""Keeps KeepStep's profile out of the way of a script's own.

JAX and TensorFlow allow only one at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from keepstep.patches.patch import LibraryPatch


@contextmanager
def stop_before_profilers(
    patch: LibraryPatch, stop: Callable[[], None], starts: Iterable[tuple[Any, str]]
) -> Iterator[None]:
    """Return a context that calls ``stop`` before the script starts a profiler.

    ``starts`` lists the functions that start one, as (owner, name). ``stop`` ends our profile.
    Raises RuntimeError if the patch is off: the user has disabled it, or wrapping has just failed.
    """

    def stop_first(start: Any, /, *args: Any, **options: Any) -> Any:
        stop()
        return start(*args, **options)

    with ExitStack() as undo:
        for owner, name in starts:
            undo.enter_context(patch.wrap(owner, **{name: stop_first}))
        if not patch.is_on:
            raise RuntimeError(
                f"the patch {patch.name} is off, so a profile could collide with one of the script"
            )
        yield
