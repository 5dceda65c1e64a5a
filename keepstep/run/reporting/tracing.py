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
        self._traced_steps: int | None = None  # None while the profiler is off
        self._profiler_thread: int | None = None  # the one that started the profiler

    def step_finished(self) -> None:
        """Count a traced step and stop after STEPS, or start a trace if the agent asks for one."""
        if self._traced_steps is not None:
            self._traced_steps += 1
            if self._traced_steps >= STEPS:
                self.stop()
        elif self._status_page.trace_request:
            # Book the profiler's start as time between steps, so that it does not count as step
            # time.
            STOPWATCH.timed(BETWEEN_STEPS, self._start_or_stop_profiler)()

    def state_changed(self, shared: Any, own: Any) -> None:
        """Take the trees of a snapshot with a new layout. Only a trial needs them."""

    def stop(self) -> None:
        """End the trace, if there is one.

        Calls from background threads do nothing, because they would crash PyTorch.
        """
        if get_ident() in (self._profiler_thread, main_thread().ident):
            self._end_trace()

    def _end_trace(self) -> None:
        if self._traced_steps is not None:
            STOPWATCH.timed(BETWEEN_STEPS, self._start_or_stop_profiler)()

    def _start_or_stop_profiler(self) -> None:
        # Show the phase "eval", because starting and stopping may take longer than timeouts.hang_s.
        self._status_page.phase(RankPhase.EVAL)
        try:
            if self._traced_steps is not None:
                self._profiler.close()
                self._report_result(problem=None)
            else:
                self._start_profiler()
        except Exception as error:
            self._report_result(f"the profiler failed with {type(error).__name__}: {error}")
        finally:
            self._status_page.phase(RankPhase.STEP)

    def _start_profiler(self) -> None:
        # The framework calls ``_end_trace`` if the script starts a profiler of its own, because two
        # at once crash the process. It returns None if it has no profiler.
        profiler = self._framework.trace(self._folder, self._end_trace)
        if profiler is None:
            self._report_result(NO_PROFILER)
            return
        self._profiler.enter_context(profiler)
        self._traced_steps = 0
        self._profiler_thread = get_ident()

    def _report_result(self, problem: str | None) -> None:
        """Write the result for the agent, and clear its request. ``problem`` is None on success."""
        with contextlib.suppress(OSError):
            (self._folder / RESULT).write_text(json.dumps([self._traced_steps or 0, problem]))
        self._traced_steps = None
        self._status_page.trace_request = False
