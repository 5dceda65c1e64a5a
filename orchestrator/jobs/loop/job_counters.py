"""Prometheus counters of what has happened to jobs since this server started.

They live in memory, so deleting a job does not lower them. ``rate()`` expects their reset when the
server restarts.
"""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Histogram, disable_created_metrics

from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import AttemptState
from workers.contract.messages import FailureClass, Incident
from workers.policy.model.causes import PUBLIC_CAUSES, publish_cause

# Upper bounds of the buckets, in seconds.
RECOVERY_S = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)
WAIT_S = (1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3600.0, 14400.0, 86400.0, 604800.0)
disable_created_metrics()  # type: ignore[no-untyped-call]  # they would double the series


class JobCounters:
    """Counts waits, failures and recoveries from the Unix time ``since`` on, without drills."""

    def __init__(self, since: float) -> None:
        self._since = since
        # By job id. A job's reports repeat its newest incidents.
        self._counted: dict[str, set[tuple[tuple[int, int, int], str]]] = {}
        self.registry = CollectorRegistry()
        self._queue_wait = Histogram(
            "keepstep_queue_wait_seconds",
            "Time from submit to the first placement.",
            buckets=WAIT_S,
            registry=self.registry,
        )
        self._start = Histogram(
            "keepstep_start_seconds",
            "Time from submit to the first step.",
            buckets=WAIT_S,
            registry=self.registry,
        )
        self._recovery = Histogram(
            "keepstep_recovery_seconds",
            "Time from a failure to the next new step, or to the restart of a job without steps.",
            ["cause"],
            buckets=RECOVERY_S,
            registry=self.registry,
        )
        self._lost_steps = Counter(
            "keepstep_lost_steps",
            "Steps repeated after failures.",
            ["cause"],
            registry=self.registry,
        )
        self._failures = Counter(
            "keepstep_failures", "Failures of jobs.", ["cause", "class"], registry=self.registry
        )
        # Start each series at zero, or ``increase()`` would miss its first failure.
        for cause in PUBLIC_CAUSES:
            self._recovery.labels(cause)
            self._lost_steps.labels(cause)
            for failure_class in FailureClass:
                self._failures.labels(cause, failure_class)

    def count(self, before: Job, update: JobUpdate) -> None:
        """Count what a saved update has changed about a job."""
        job = update.job
        if update.attempt and not before.attempt:
            self._queue_wait.observe(update.attempt.created_at - job.created_at)
        if job.started_at is not None and before.started_at is None:
            self._start.observe(job.started_at - job.created_at)
        for incident in update.incidents:
            cause = publish_cause(incident.cause)
            if self._is_news(incident, "failure", incident.at):
                self._failures.labels(cause, incident.kind).inc()
            if self._is_news(incident, "recovery", incident.recovered_at):
                self._recovery.labels(cause).observe(incident.recovery_seconds or 0.0)
                self._lost_steps.labels(cause).inc(max(0, incident.lost_steps or 0))
        if update.attempt and update.attempt.state is AttemptState.ENDED and job.state.final:
            self._counted.pop(job.id, None)

    def _is_news(self, incident: Incident, what: str, at: float | None) -> bool:
        counted = self._counted.setdefault(incident.job_id, set())
        if incident.drill or at is None or at < self._since or (incident.key, what) in counted:
            return False
        counted.add((incident.key, what))
        return True
