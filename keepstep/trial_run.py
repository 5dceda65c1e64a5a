"""The ``Run`` of a job with ``trial`` in its spec. Other jobs never load this module."""

from __future__ import annotations

import os
import signal
from typing import Any

from keepstep.frameworks.base import Adapter
from keepstep.frameworks.plain import replaces
from keepstep.frameworks.trials import fp32_problem, prepare_comparison, switches
from keepstep.position.sources import PREFETCHING
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.report import RankPhase
from keepstep.rank.fingerprints import fingerprints, to_lines
from keepstep.reasons import EventReason
from keepstep.run import Run


class TrialRun(Run):
    """Logs fingerprints, pauses where the trial is to be disturbed, and ends the script after the trial's last step."""

    def __init__(self, environment: RankConfig, framework: Adapter, may_seed: bool) -> None:
        super().__init__(environment, framework)
        assert environment.trial is not None
        self._trial = trial = environment.trial
        self._checks_fp32 = trial.fp32 and self.rank == 0
        generation = environment.place.generation
        self._pause_after = trial.pauses[generation] if generation < len(trial.pauses) else None
        self._has_paused = False
        if not trial.fingerprints:  # seeding again after a restart would hide that the script sets no seed
            prepare_comparison(trial, may_seed)

    @property
    def force_fp32(self) -> bool:
        switches.add("script")
        return self._trial.fp32

    def step(self, **values: Any) -> None:
        if self._has_paused:  # the script ignores ``should_stop``, and fast steps could finish the trial within the grace period
            os.kill(os.getpid(), signal.SIGKILL)
        stage = self._session.stage
        parts = stage.parts
        metrics = {name: value for name, value in values.items() if name not in parts or not replaces(value, parts[name])}
        super().step(**values)
        step = self.job_steps
        if self._checks_fp32 and (problem := fp32_problem(stage.parts)):
            self._session.warn(EventReason.FP32_NOT_FORCED, "", problem)
        self._checks_fp32 = False
        if self._trial.fingerprints and step <= self._trial.last_step:
            self._log_fingerprints(step, metrics)
        if step >= self._trial.last_step:
            raise SystemExit(0)  # the rest of the script might publish a model that is barely trained
        if self._pause_after is not None and step >= self._pause_after and not stage.window.steps:
            self._wait_for_signal()

    def _log_fingerprints(self, step: int, metrics: dict[str, Any]) -> None:
        stage = self._session.stage
        trees: list[tuple[str, Any]] = []
        if stage.restored:
            shared, own = self._session.framework.capture(stage.parts)
            attached = {name: state() for name, state in stage.attached.items() if name != PREFETCHING}
            trees = [*shared.items(), *own.parts.items(), ("random", own.random), ("attached", attached)]
        numbers = {name: float(value.item() if hasattr(value, "item") else value) for name, value in metrics.items()}
        folders = [os.environ[name] for name in ("KEEPSTEP_JOB_ID", "TMPDIR") if os.environ.get(name)]
        for line in to_lines(step, fingerprints(trees, numbers, [*folders, os.getcwd()])):
            os.write(2, line.encode())  # scripts replace sys.stderr, for example to silence all ranks but one

    def _wait_for_signal(self) -> None:
        """Wait for SIGKILL or SIGTERM. All ranks wait after the same step, so they need not agree on where to stop."""
        self._session.save_last_step()
        with self.phase(RankPhase.EVAL):  # in the phase PAUSED, the coordinator would move the job
            self._session.stop.wait_for_request()
        self._session.agreement.stop_at, self._has_paused = self.job_steps, True
