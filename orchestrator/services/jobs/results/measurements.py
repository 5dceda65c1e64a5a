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
from keepstep.protocol.trial_facts import PROBE_COMMAND
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.storage.logs import LogStore, read_log
from orchestrator.core.experiments.decision import MemberScore
from orchestrator.core.experiments.trials import CurvePoint, TrialCurve, TrialResult
from orchestrator.core.ledger.totals import LedgerQuery
from orchestrator.core.model.entities import Job, JobEvent
from orchestrator.services.jobs.results.costs import CostService
from workers.metrics.history import MAX_ANSWER, JobMetricReader
from workers.metrics.series import MEAN, STEP, TIME

# The most that is read of one trial's logs, without and with fingerprints in them.
LOG_BYTES = 8 * 2**20
FINGERPRINT_BYTES = 256 * 2**20
RECENT_STEPS = 1000  # steps
MOST_EVENTS = 10_000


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

    def read_running_trial(self, job: Job) -> TrialResult:
        """Return what the database knows about a trial that has not ended."""
        return TrialResult(job, self._store.attempt(job.id, job.attempt))

    def read_ended_trial(self, job: Job, metric: str) -> TrialResult:
        """Return all that an ended trial has left: its curve, costs, events, incidents and logs."""
        store = self._store
        trial = TrialResult(
            job,
            store.last_timed_attempt(job.id) or store.attempt(job.id, job.attempt),
            self.read_curve(job, metric),
        )
        events: list[JobEvent] = store.events(job.id, MOST_EVENTS, None)[0]
        logs, truncated = self._read_logs(trial)
        return replace(
            trial,
            totals=self._costs.sum(LedgerQuery(job_ids=[job.id])),
            events=events,
            incidents=store.brief_incidents(job.id),
            checkpoint=next(iter(store.checkpoints(job.id, 1, None)[0]), None),
            logs=logs,
            logs_truncated=truncated,
            gpu_types=self._costs.gpu_types(job.id),
        )

    def _read_logs(self, trial: TrialResult) -> tuple[dict[tuple[int, int], str], bool]:
        """Return the start of a trial's logs by generation and rank, and whether they were cut.

        Usually only rank 0 is read. A trial may have each rank log fingerprints (hashes of its
        state), and then all ranks that train are read.
        """
        has_fingerprints = trial.job.spec.trial is not None and trial.job.spec.trial.fingerprints
        store = LogStore(self._folder_of(trial.job))
        bytes_left = FINGERPRINT_BYTES if has_fingerprints else LOG_BYTES
        logs = {}
        wanted_ranks = {rank.rank for rank in trial.ranks} if has_fingerprints else {0}
        # In KeepStep's own job that measures nodes, the first rank of each node reports.
        if tuple(trial.job.spec.command) == PROBE_COMMAND:
            resources = trial.job.spec.resources
            wanted_ranks = set(range(0, resources.world_size, resources.processes_per_node))
        for attempt, generation in store.generations():
            for rank, log_files in store.ranks(attempt, generation).items():
                if rank in wanted_ranks:
                    data = read_log(log_files, None, bytes_left).data
                    logs[generation, rank] = data.decode(errors="replace")
                    bytes_left -= len(data)
        return logs, bytes_left <= 0
