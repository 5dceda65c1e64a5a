"""Runs the framework's profiler for a few steps when the agent asks for it.

No error of the profiler reaches the script. The agent provides an empty folder and sets a flag on
the status page. The rank writes the trace and its result there, and clears the flag.
"""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from threading import get_ident, main_thread
from typing import Any

from keepstep.common.stopwatch import BETWEEN_STEPS, STOPWATCH
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage

STEPS = 5
RESULT = "result"  # JSON: [traced steps, problem or null]
NO_PROFILER = (
    "the script uses no framework with a profiler. KeepStep can profile PyTorch, TensorFlow and JAX"
)


class StepTracer:
    """Profiles a few steps when the agent asks for it."""

    def __init__(self, framework: FrameworkAdapter, status_page: StatusPage, folder: Path) -> None:
        self._framework = framework
        self._status_page = status_page
        self._folder = folder
        self._profiler = contextlib.ExitStack()
        self._steps: int | None = None  # traced so far; None: the profiler is off
        self._thread: int | None = None  # the one that started the profiler

    def step_finished(self) -> None:
        if self._steps is not None:
            self._steps += 1
            if self._steps >= STEPS:
                self.stop()
        elif self._status_page.trace_request:
            STOPWATCH.timed(BETWEEN_STEPS, self._toggle)()

    def state_changed(self, shared: Any, own: Any) -> None:
        """Take the trees of a snapshot with a new layout. Only a trial needs them."""

    def stop(self) -> None:
        """End the trace, if there is one.

        Calls from background threads do nothing, because they would crash PyTorch.
        """
        if get_ident() in (self._thread, main_thread().ident):
            self._end()

    def _end(self) -> None:
        if self._steps is not None:
            STOPWATCH.timed(BETWEEN_STEPS, self._toggle)()

    def _toggle(self) -> None:
        self._status_page.phase(RankPhase.EVAL)  # either may take longer than timeouts.hang_s
        try:
            if self._steps is not None:
                self._profiler.close()
                self._answer(None)
            else:
                self._start_profiler()
        except Exception as error:
            self._answer(f"the profiler failed with {type(error).__name__}: {error}")
        finally:
            self._status_page.phase(RankPhase.STEP)

    def _start_profiler(self) -> None:
        profiler = self._framework.trace(self._folder, self._end)
        if profiler is None:
            self._answer(NO_PROFILER)
            return
        self._profiler.enter_context(profiler)
        self._steps = 0
        self._thread = get_ident()

    def _answer(self, problem: str | None) -> None:
        with contextlib.suppress(OSError):
            (self._folder / RESULT).write_text(json.dumps([self._steps or 0, problem]))
        self._steps = None
        self._status_page.trace_request = False
