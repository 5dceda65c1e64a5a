"""Pauses the garbage collector while a state's tree is walked.

A large tree has thousands of short-lived containers. They would soon trigger a full collection,
which takes far longer.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

from keepstep.system.compat import call_after_fork

_is_paused = False


@contextmanager
def without_gc() -> Iterator[None]:
    global _is_paused
    if not gc.isenabled():
        yield
        return
    _is_paused = True
    gc.disable()
    try:
        yield
    finally:
        _end_pause()


def _end_pause() -> None:
    global _is_paused
    if _is_paused:
        _is_paused = False
        gc.enable()


call_after_fork(_end_pause)  # a loader's workers may start during a restore
