"""The ``StepTracer`` of a trial.

It collects the facts, and measures communication in frameworks that show it only in a profile. The
profile covers a few early steps. All ranks leave these out of their times, because the profiler
slows them down. Later steps count the measured share as communication. If the profile fails or
shows no collective, communication stays unknown.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from threading import get_ident
from typing import Any

from keepstep.common.stopwatch import COMMUNICATION, STOPWATCH
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.frameworks.exposed_communication import exposed_share
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage
from keepstep.rank.reporting.tracing import StepTracer
from keepstep.rank.reporting.trial_facts import TrialFactsLogger

# Steps of this process. In the one before FIRST and the one after LAST, ranks wait for each other's
# profiler.
FIRST = 3
LAST = 7
FEWEST_PROFILED = 3  # if the profile has to end early
SHORTEST_TRIAL = 15  # steps


class TrialTracer(StepTracer):
    """Collects a trial's facts, and measures communication that only a profile shows.

    ``parts`` returns those of the current stage. ``job_steps``: finished before this process.
    """

    def __init__(
        self,
        framework: FrameworkAdapter,
        status_page: StatusPage,
        environment: RankConfig,
        parts: Callable[[], dict[str, Any]],
        job_steps: int,
    ) -> None:
        trial = environment.trial
        place = environment.place
        assert trial is not None
        assert environment.shm is not None
        super().__init__(framework, status_page, NodeFiles(environment.shm).trace(place.rank))
        self._facts = (
            TrialFactsLogger(framework, place.world_size, parts) if place.rank == 0 else None
        )
        measures_speed = (
            not (trial.fingerprints or trial.pauses or environment.role)
            and trial.last_step - job_steps >= SHORTEST_TRIAL
        )
        self._wants_profile = measures_speed
        self._finished = 0
        self._recording = contextlib.ExitStack()
        self._mark = contextlib.ExitStack()
        self._trace: tempfile.TemporaryDirectory[str] | None = None  # while the profiler runs
        self._share: float | None = None

    def step_times(self) -> list[float]:
        """Stand in for ``StepStopwatch.finish_step``. It comes before the step's snapshot."""
        self._finished += 1
        self._mark.close()
        if self._share is not None:
            STOPWATCH.add_share(COMMUNICATION, self._share)
        return STOPWATCH.finish_step()

    def step_finished(self) -> None:
        if self._facts:
            self._facts.step_finished()
        if self._wants_profile and self._finished <= LAST:
            self._guarded(self._advance)
        if self._wants_profile and self._finished <= LAST:
            STOPWATCH.leave_out_step()
        else:  # only one profiler can run, so `keepstep profile` waits for ours
            super().step_finished()

    def state_changed(self, shared: Any, own: Any) -> None:
        if self._facts:
            self._facts.state_changed(shared, own)

    def _end(self) -> None:
        super()._end()
        if self._trace:
            self._guarded(self._evaluate)

    def _advance(self) -> None:
        if self._finished == 1 and not self._framework.communicates():
            self._wants_profile = False
        elif self._finished == 1 and self._framework.may_profile:
            self._trace, self._thread = (
                tempfile.TemporaryDirectory(prefix="keepstep-", ignore_cleanup_errors=True),
                get_ident(),
            )
            with self._announced():
                self._recording.enter_context(
                    self._framework.trace_operations(Path(self._trace.name), self._end)
                )
        elif self._trace and self._finished == LAST:
            self._evaluate()
        elif self._trace and self._finished + 1 >= FIRST:
            self._mark.enter_context(self._framework.step_mark())

    def _evaluate(self) -> None:
        trace = self._trace
        self._trace = None
        assert trace is not None
        with self._announced(), trace as folder:
            self._recording.close()
            self._mark.close()  # after the profiler, so that an unfinished step does not count
            if self._finished - FIRST + 1 >= FEWEST_PROFILED:
                (file,) = Path(folder).rglob("*.xplane.pb")
                self._share = exposed_share(self._framework.events(file))

    def _guarded(self, action: Callable[[], None]) -> None:
        try:
            action()
        except Exception as error:
            self._trace = None
            with contextlib.suppress(Exception):
                self._recording.close()
            print(
                "keepstep: Training continues, but this trial could not measure communication: "
                f"{error!r}",
                file=sys.stderr,
                flush=True,
            )

    def _announced(self) -> contextlib.ExitStack:
        """Starting and stopping may take longer than timeouts.hang_s."""
        ending = contextlib.ExitStack()
        self._status_page.phase(RankPhase.EVAL)
        ending.callback(self._status_page.phase, RankPhase.STEP)
        return ending
