"""Answers dry runs: where a job would run, or why it would wait."""

from __future__ import annotations

import threading
from dataclasses import replace

from keepstep.protocol.reasons import Reason
from orchestrator.adapters.db.store import SqlStore
from orchestrator.clock import WallClock
from orchestrator.core.lifecycle import chains
from orchestrator.core.lifecycle.inactive_jobs import is_waiting_for_nodes
from orchestrator.core.lifecycle.stopping import describe_stop, find_cost_stop
from orchestrator.core.nodes.availability import apply_cordons
from orchestrator.core.placement.queue import decide_queue, with_newest_reports
from orchestrator.core.scheduling.explanations import PLANNED_JOB_ID
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation
from orchestrator.core.spec.job_spec import JobSpec, split_secret_values
from orchestrator.principal import ScopedService
from orchestrator.services.jobs.submission import new_job
from orchestrator.services.jobs.validation import SpecValidator
from orchestrator.services.observer import ClusterObserver


class JobPlanner(ScopedService):
    """Runs the scheduler on the current queue and one more job, and saves nothing."""

    def __init__(
        self,
        validator: SpecValidator,
        observer: ClusterObserver,
        store: SqlStore,
        clock: WallClock,
    ) -> None:
        self._validator = validator
        self._observer = observer
        self._store = store
        self._clock = clock
        self._planning_lock = threading.Lock()

    def plan(self, spec: JobSpec) -> JobPlacement | WaitExplanation:
        """Return where a job would run if it were submitted now, or why it would wait.

        Changes nothing. Raises InvalidSpecError, RefusedError ``storage_unusable``.
        """
        spec = self._validator.admit(spec)
        # Pass None instead of the fence, so that observing changes nothing.
        cluster = self._observer.observe(None)
        now = self._clock.now()
        projects = self._store.projects.all()
        # Add the projects ourselves, because the observer reads none while no job is active.
        cluster = replace(
            cluster, scheduler_config=replace(cluster.scheduler_config, projects=projects)
        )
        # See the groups and nodes as the reconciler's next pass would.
        cluster = apply_cordons(with_newest_reports(cluster), self._store.nodes.records(), now)
        without_secrets, _ = split_secret_values(spec)
        job = new_job(PLANNED_JOB_ID, without_secrets, now, project=spec.project)
        # Two things can keep the job out of the queue: jobs that it waits for, and a cost limit.
        if spec.after:
            job = chains.decide_chained_job(job, self._store.find_awaited_jobs([job]), now).job
            if job.chain.awaits:
                return WaitExplanation(Reason(job.reason), job.message)
        stop = find_cost_stop(job, projects, now)
        if stop is not None:
            text = f"it would be suspended, because {describe_stop(job, stop)}"
            return WaitExplanation(stop.rule.reason, text)
        # Scheduling is CPU-bound, so several dry runs at once would only slow other requests.
        with self._planning_lock:
            queue = [*filter(is_waiting_for_nodes, cluster.jobs), job]
            return decide_queue(cluster, queue, now).answers[job.id]
