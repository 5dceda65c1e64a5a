"""Reads what members of a set have measured.

Storage may fail or hang, and a job may have written anything there.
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

# Of one trial.
LOG_BYTES = 8 * 2**20
FINGERPRINT_BYTES = 256 * 2**20
NEAR = 1000  # steps
MOST_EVENTS = 10_000


class MeasurementReader:
    """Reads what the members of a set have measured."""

    def __init__(
        self, store: SqlStore, costs: CostService, folder_of: Callable[[Job], str]
    ) -> None:
        self._store = store
        self._costs = costs
        self._folder_of = folder_of

    def curve(
        self, job: Job, metric: str, points: int = MAX_ANSWER, first: int = 0, last: int = MAX_STEP
    ) -> TrialCurve:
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

    def score(self, job: Job, metric: str) -> MemberScore:
        """Return the newest value up to the job's rung.

        A loss of NaN spoils it, because trainers report no scores that are NaN.
        """
        found = self._newest(job, metric)
        loss = None if metric == "loss" else self._newest(job, "loss")
        return (
            MemberScore(None, None)
            if found is None
            else MemberScore(found.step, None if loss and loss.value is None else found.value)
        )

    def _newest(self, job: Job, metric: str) -> CurvePoint | None:
        """The first look is short, so that no values are merged into a mean.

        A retry may have no value of its own yet.
        """
        last = job.stop_at or MAX_STEP
        near = max(0, (job.stop_at or job.step or 0) - NEAR)
        found = self.curve(job, metric, first=near, last=last) or self.curve(job, metric, last=last)
        if found:
            return found[-1]
        parent = self._store.job(job.parent) if job.parent else None
        if (
            parent
            and job.origin
            and (job.origin.job_id == parent.id or job.origin == parent.origin)
        ):
            return self._newest(replace(parent, stop_at=job.origin.step), metric)
        return None

    def running(self, job: Job) -> TrialResult:
        return TrialResult(job, self._store.attempt(job.id, job.attempt))

    def ended(self, job: Job, metric: str) -> TrialResult:
        store = self._store
        trial = TrialResult(
            job,
            store.last_timed_attempt(job.id) or store.attempt(job.id, job.attempt),
            self.curve(job, metric),
        )
        events: list[JobEvent] = store.events(job.id, MOST_EVENTS, None)[0]
        logs, truncated = self._logs(trial)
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

    def _logs(self, trial: TrialResult) -> tuple[dict[tuple[int, int], str], bool]:
        """Return the start of each log of rank 0, and whether they reach the limit.

        With fingerprints, read all ranks that train.
        """
        whole = trial.job.spec.trial is not None and trial.job.spec.trial.fingerprints
        store = LogStore(self._folder_of(trial.job))
        left = FINGERPRINT_BYTES if whole else LOG_BYTES
        logs = {}
        wanted = {rank.rank for rank in trial.ranks} if whole else {0}
        if tuple(trial.job.spec.command) == PROBE_COMMAND:  # the first rank of each node reports
            resources = trial.job.spec.resources
            wanted = set(range(0, resources.world_size, resources.processes_per_node))
        for attempt, generation in store.generations():
            for rank, parts in store.ranks(attempt, generation).items():
                if rank in wanted:
                    data = read_log(parts, None, left).data
                    logs[generation, rank], left = data.decode(errors="replace"), left - len(data)
        return logs, left <= 0
