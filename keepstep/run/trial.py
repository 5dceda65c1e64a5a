"""The ``Run`` of a study's trial."""

from __future__ import annotations

import os
import signal
from typing import Any

from keepstep.frameworks.base import FrameworkAdapter
from keepstep.frameworks.trials import UNCHANGED, find_fp32_problem, prepare_comparison, switches
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import RankPhase
from keepstep.run.api import Run
from keepstep.run.stop import StopState


class TrialRun(Run):
    """Pauses where the study disturbs it, and ends after its last step."""

    def __init__(self, config: RankConfig, adapter: FrameworkAdapter, may_seed: bool) -> None:
        super().__init__(config, adapter)
        trial = config.trial
        assert trial is not None
        self._trial = trial
        self._checks_fp32 = trial.fp32 and self.rank == 0
        generation = config.position.generation
        self._pause_after = trial.pauses[generation] if generation < len(trial.pauses) else None
        self._has_paused = False
        # A trial that pauses tests how the job resumes, and a real job gets no seed at this point.
        if not trial.pauses:
            prepare_comparison(trial, may_seed)

    @property
    def force_fp32(self) -> bool:
        switches.add("script")  # note that the script has asked, so it may switch by itself
        return self._trial.fp32

    def step(self, **values: Any) -> None:
        """Finish a step like ``Run.step``, then pause or exit as the trial demands."""
        # A step after the pause means that the script ignores ``should_stop``. Kill it, because
        # fast steps could finish the trial within the grace period.
        if self._has_paused:
            os.kill(os.getpid(), signal.SIGKILL)
        training = self.training or self._count_without_restore()
        super().step(**values)
        step = self.job_steps
        # A trial with forced fp32 is the reference for another trial. Check once, after a step has
        # run, that forcing it has worked.
        if self._checks_fp32:
            problem = find_fp32_problem(self.parts)
            if problem:
                self.warn(EventReason.FP32_NOT_FORCED, "", problem)
            elif not switches:
                self.warn(EventReason.NO_MIXED_PRECISION, "", UNCHANGED)
            self._checks_fp32 = False
        if step >= self._trial.last_step:
            # The rest of the script might publish a model that is barely trained.
            raise SystemExit(0)
        # The study disturbs the trial here to test its resume. Never pause inside an accumulation
        # window.
        if (
            self._pause_after is not None
            and step >= self._pause_after
            and not training.window.steps
        ):
            self._wait_for_signal()

    def _wait_for_signal(self) -> None:
        """Wait for SIGKILL or SIGTERM.

        All ranks wait after the same step, so they need not agree on where to stop.
        """
        self._save_last_step(is_regular=True)
        with self.phase(RankPhase.EVAL):  # in the phase PAUSED, the coordinator would move the job
            self._stop.wait_for_request()
        # It was SIGTERM, so ``should_stop`` must be true right after this step.
        self._stop.state = StopState.DUE
        self._has_paused = True
