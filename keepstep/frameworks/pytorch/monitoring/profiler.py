"""Runs PyTorch's profiler, and keeps it apart from the script's own.

The process crashes if two profilers run at once, or if one thread stops the profiler of another.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch

from keepstep.patches.pytorch import PROFILER

WAIT_S = 30.0  # for our trace to end; limited, because training may depend on the thread that waits
_script_profilers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()  # by id


class _OurProfiler(torch.profiler.profile):
    """KeepStep's profiler, with its own type so that we never mistake one for the script's."""


@contextmanager
def record_trace(folder: Path, stop: Callable[[], None]) -> Iterator[None]:
    """Profile the code inside this context, and write the trace to ``folder``.

    ``stop`` is the caller's function that leaves the context early. We call it if the script starts
    a profiler of its own. Raises RuntimeError if tracing could crash the process.
    """
    # Only the thread that starts a profiler may stop it, and any thread but the main one may end
    # before the trace does.
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError(
            "the script trains outside its main thread, where a trace can crash it. "
            "Call run.step in the main thread"
        )
    tracing_thread = threading.get_ident()
    ended = threading.Event()

    def make_way() -> None:
        """Before a profiler of the script starts, end our trace, or wait until it has ended."""
        if threading.get_ident() == tracing_thread:
            stop()
        elif not ended.wait(WAIT_S):
            raise RuntimeError(
                "`keepstep profile` is tracing this rank, and PyTorch allows only one profiler. "
                "Start yours after the trace"
            )

    try:
        # Hook first, so that no thread starts a profiler between the check and ours.
        with _call_before_profilers(make_way):
            if torch.autograd.profiler._is_profiler_enabled or _script_profilers:
                raise RuntimeError(
                    "the script has its own profiler, and PyTorch allows only one. "
                    "Use its trace, or remove it"
                )
            with _OurProfiler() as profiler:
                yield
            profiler.export_chrome_trace(str(folder / "rank.pt.trace.json"))
    finally:
        ended.set()


def _call_before_profilers(make_way: Callable[[], None]) -> ExitStack:
    """Call ``make_way`` before any profiler starts, until the result is closed."""

    def start(original: Any, profiler: Any) -> Any:
        if getattr(profiler, "enabled", True):
            make_way()
        return original(profiler)

    PROFILER.check(torch=torch)
    autograd_profiler = torch.autograd.profiler
    with PROFILER.wrap(torch.profiler.profile, prepare_trace=start) as hooks:
        for profiler_class in (
            autograd_profiler.profile,
            autograd_profiler.emit_nvtx,
            autograd_profiler.emit_itt,
        ):
            hooks.enter_context(PROFILER.wrap(profiler_class, __enter__=start))
        # Keep the hooks. The ``with`` removes them only if one of them could not be installed.
        return hooks.pop_all()


def watch_profilers() -> None:
    """Note each profiler that the script creates, so that ``record_trace`` can refuse to start.

    PyTorch's own flag for an active profiler misses one that is warming up, and a legacy one.
    """

    def create(original: Any, profiler: Any, /, *args: Any, **options: Any) -> None:
        original(profiler, *args, **options)
        if not isinstance(profiler, _OurProfiler):
            _script_profilers[id(profiler)] = profiler

    PROFILER.wrap(torch.profiler.profile, __init__=create)
    legacy = getattr(sys.modules.get("torch.autograd.profiler_legacy"), "profile", None)
    if legacy:
        PROFILER.wrap(legacy, __init__=create)
