"""Reads what members of a set have measured.

Storage may fail or hang, and a job may have written anything there.

A "set" is a sweep or a study, and the members of a study are its trials. A rung is a step at which
a sweep pauses its members to compare them. A job's ``stop_at`` is the step of its next one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from keepstep.protocol.status_page import MAX_STEP
from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.experiments.decision import MemberScore
from orchestrator.core.experiments.trials import CurvePoint, TrialCurve
from orchestrator.core.model.entities import Job
from orchestrator.services.jobs.results.costs import CostService
from workers.metrics.history import MAX_ANSWER, JobMetricReader
from workers.metrics.series import MEAN, STEP, TIME

RECENT_STEPS = 1000  # steps


class MeasurementReader:
    """Reads what the members of a set have measured."""

    def __init__(
        self, store: SqlStore, costs: CostService, folder_of: Callable[[Job], str]
    ) -> None:
        self._store = store
        self._costs = costs
        self._folder_of = folder_of

    def read_curve(
        self, job: Job, metric: str, points: int = MAX_ANSWER, first: int = 0, last: int = MAX_STEP
    ) -> TrialCurve:
        """Return up to ``points`` values of a metric, from step ``first`` to step ``last``.

        A value has the 7 digits of a float32, and is None if it is not finite.
        """
        series = (
            JobMetricReader(self._folder_of(job))
            .overview([metric], first, last, points)
            .get(metric)
        )
        rows = [] if series is None else series[:, [STEP, TIME, MEAN]].tolist()
        return [
            CurvePoint(int(step), at, float(f"{value:.7g}") if math.isfinite(value) else None)
            for step, at, value in rows
        ]

    def read_score(self, job: Job, metric: str) -> MemberScore:
        """Return the newest value of ``metric`` up to the job's rung.

        If the newest loss is not finite, the score has no value. Trainers report no scores that are
        NaN, so a diverged job would otherwise keep its last good one.
        """
        point = self._read_newest_point(job, metric)
        loss = None if metric == "loss" else self._read_newest_point(job, "loss")
        if point is None:
            return MemberScore(step=None, value=None)
        has_diverged = loss is not None and loss.value is None
        return MemberScore(point.step, None if has_diverged else point.value)

    def _read_newest_point(self, job: Job, metric: str) -> CurvePoint | None:
        """Return the newest value of a metric up to the job's rung, or None if there is none."""
        last = job.stop_at or MAX_STEP
        # Try a short range first, because a long one merges its values into means.
        recent = max(0, (job.stop_at or job.step or 0) - RECENT_STEPS)
        curve = self.read_curve(job, metric, first=recent, last=last)
        curve = curve or self.read_curve(job, metric, last=last)
        if curve:
            return curve[-1]
        # A retry may have no value of its own yet. If it started from a checkpoint of the job that
        # it retries, or from the same one as that job, take that job's value at that step.
        parent = self._store.job(job.parent) if job.parent else None
        if not parent or not job.origin:
            return None
        if job.origin.job_id == parent.id or job.origin == parent.origin:
            return self._read_newest_point(replace(parent, stop_at=job.origin.step), metric)
        return None
