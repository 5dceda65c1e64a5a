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

# These count the steps of this process. In the step before and the step after them, ranks wait for
# each other's profiler.
FIRST_PROFILED_STEP = 3
LAST_PROFILED_STEP = 7
FEWEST_PROFILED = 3  # if the profile has to end early
SHORTEST_TRIAL = 15  # steps


class TrialTracer(StepTracer):
    """Collects a trial's facts, and measures communication that only a profile shows.

    A trial is a short run of a job in a study. ``parts`` returns the current stage's objects by
    name. ``job_steps`` were finished before this process.
    """

    def __init__(
        self,
        framework: FrameworkAdapter,
        status_page: StatusPage,
        config: RankConfig,
        parts: Callable[[], dict[str, Any]],
        job_steps: int,
    ) -> None:
        trial = config.trial
        position = config.position
        assert trial is not None
        assert config.shm is not None
        super().__init__(framework, status_page, NodeFiles(config.shm).trace(position.rank))
        self._facts = (
            TrialFactsLogger(framework, position.world_size, parts) if position.rank == 0 else None
        )
        # Only a trial that measures speed needs the profile. We take none if the trial logs
        # fingerprints of its state, if it pauses at given steps, or if its ranks have roles, as
        # with parameter servers.
        measures_speed = not (trial.fingerprints or trial.pauses or config.role)
        # Profiled steps are left out of the step times, so enough other steps must remain.
        is_long_enough = trial.last_step - job_steps >= SHORTEST_TRIAL
        self._wants_profile = measures_speed and is_long_enough
        self._finished_steps = 0
        self._trial_profiler = contextlib.ExitStack()
        self._step_marker = contextlib.ExitStack()
        # While the profiler runs.
        self._trace_folder: tempfile.TemporaryDirectory[str] | None = None
        self._communication_share: float | None = None

    def step_times(self) -> list[float]:
        """Stand in for ``StepStopwatch.finish_step``. It comes before the step's snapshot."""
        self._finished_steps += 1
        self._step_marker.close()
        if self._communication_share is not None:
            STOPWATCH.add_share(COMMUNICATION, self._communication_share)
        return STOPWATCH.finish_step()

    def step_finished(self) -> None:
        """Update the facts. Advance our own profile in the first steps, and the agent's later."""
        if self._facts:
            self._facts.step_finished()
        if self._wants_profile and self._finished_steps <= LAST_PROFILED_STEP:
            self._run_without_raising(self._advance_profile)  # this may cancel the profile
        if self._wants_profile and self._finished_steps <= LAST_PROFILED_STEP:
            # The profiler slows down the next step, so its time must not count.
            STOPWATCH.leave_out_step()
        else:  # only one profiler can run, so `keepstep profile` waits for ours
            super().step_finished()

    def state_changed(self, shared: Any, own: Any) -> None:
        if self._facts:
            self._facts.state_changed(shared, own)

    def _end_trace(self) -> None:
        super()._end_trace()
        if self._trace_folder:
            self._run_without_raising(self._stop_and_read_profile)

    def _advance_profile(self) -> None:
        """Start the profiler after step 1, mark each step to profile, and stop after the last."""
        # Without collectives that only a profile shows, there is nothing to measure.
        if self._finished_steps == 1 and not self._framework.communicates():
            self._wants_profile = False
        elif self._finished_steps == 1 and self._framework.may_profile:
            self._trace_folder = tempfile.TemporaryDirectory(
                prefix="keepstep-", ignore_cleanup_errors=True
            )
            self._profiler_thread = get_ident()
            # The profiler may start so slowly that it would look like a hung step, so show the
            # phase "eval" meanwhile.
            with self._eval_phase():
                self._trial_profiler.enter_context(
                    self._framework.trace_operations(Path(self._trace_folder.name), self._end_trace)
                )
        # ``_trace_folder`` is set only while this rank's profiler runs.
        elif self._trace_folder and self._finished_steps == LAST_PROFILED_STEP:
            self._stop_and_read_profile()
        elif self._trace_folder and self._finished_steps + 1 >= FIRST_PROFILED_STEP:
            # Mark the next step in the trace. ``step_times`` closes the mark when that step ends.
            self._step_marker.enter_context(self._framework.step_mark())

    def _stop_and_read_profile(self) -> None:
        """Stop the profiler, and read from its trace which share of a step is communication."""
        trace = self._trace_folder
        self._trace_folder = None
        assert trace is not None
        # Stopping may take so long that it would look like a hung step, so show the phase "eval".
        with self._eval_phase(), trace as folder:
            self._trial_profiler.close()
            # Close the marker after the profiler, so that an unfinished step does not count.
            self._step_marker.close()
            profiled_steps = self._finished_steps - FIRST_PROFILED_STEP + 1
            # A profile that had to end early may cover too few steps.
            if profiled_steps >= FEWEST_PROFILED:
                (file,) = Path(folder).rglob("*.xplane.pb")
                self._communication_share = exposed_share(self._framework.events(file))

    def _run_without_raising(self, action: Callable[[], None]) -> None:
        """Run an action of the profiler. If it fails, drop the profile and print a warning."""
        try:
            action()
        except Exception as error:
            self._trace_folder = None
            with contextlib.suppress(Exception):
                self._trial_profiler.close()
            print(
                "keepstep: Training continues, but this trial could not measure communication: "
                f"{error!r}",
                file=sys.stderr,
                flush=True,
            )

    def _eval_phase(self) -> contextlib.ExitStack:
        """Show the phase "eval" until the result is closed.

        Starting and stopping the profiler may take longer than timeouts.hang_s allows a step.
        """
        ending = contextlib.ExitStack()
        self._status_page.phase(RankPhase.EVAL)
        ending.callback(self._status_page.phase, RankPhase.STEP)
        return ending
