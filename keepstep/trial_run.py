"""The ``Run`` of a job with ``trial`` in its spec. Other jobs never load this module."""

from __future__ import annotations

from typing import Any

from keepstep.frameworks.registry import Adapter
from keepstep.frameworks.trials import fp32_problem, prepare_trial, switches
from keepstep.rank.environment import Environment
from keepstep.reasons import EventReason
from keepstep.run import Run


class TrialRun(Run):
    """Ends the script after the trial's last step."""

    def __init__(self, environment: Environment, framework: Adapter, may_seed: bool) -> None:
        super().__init__(environment, framework)
        assert environment.trial is not None
        self._trial = environment.trial
        self._checks_fp32 = self._trial.fp32 and self.rank == 0
        prepare_trial(self._trial, may_seed)

    @property
    def force_fp32(self) -> bool:
        switches.add("script")
        return self._trial.fp32

    def step(self, **values: Any) -> None:
        super().step(**values)
        if self._checks_fp32 and (problem := fp32_problem(self.parts)):
            self.warn(EventReason.FP32_NOT_FORCED, "", problem)
        self._checks_fp32 = False
        if self.job_steps >= self._trial.last_step:
            raise SystemExit(0)  # the rest of the script might publish a model that is barely trained
