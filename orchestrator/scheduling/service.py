"""Answers dry runs: where a job would run, or why it would wait."""

import threading
from dataclasses import replace

from keepstep.protocol.reasons import Reason
from orchestrator.accounts.principal import ScopedService
from orchestrator.clock import WallClock
from orchestrator.jobs.rules.lifecycle import inactive_jobs
from orchestrator.jobs.rules.lifecycle.inactive_jobs import is_waiting_for_nodes
from orchestrator.jobs.rules.lifecycle.stopping import describe_stop, find_cost_stop
from orchestrator.jobs.service.observer import ClusterObserver
from orchestrator.jobs.service.submission import new_job
from orchestrator.jobs.service.validation import SpecValidator
from orchestrator.jobs.spec.job_spec import JobSpec, split_secret_values
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.scheduling.model import JobPlacement, WaitExplanation
from orchestrator.scheduling.rules.explanations import PLANNED_JOB_ID
from orchestrator.scheduling.rules.queue import decide_queue, with_newest_reports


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

        Changes nothing. Raises InvalidSpecError, RefusedError ``storage_unusable``,
        ``checkpoint_in_use``.
        """
        spec = self._validator.admit(spec)
        self._store.references.refuse_shared_pattern(spec, self.principal)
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
            job = inactive_jobs.decide_chained_job(
                job, self._store.find_awaited_jobs([job]), now
            ).job
            if job.awaits:
                return WaitExplanation(Reason(job.reason), job.message)
        stop = find_cost_stop(job, projects, now)
        if stop is not None:
            text = f"it would be suspended, because {describe_stop(job, stop)}"
            return WaitExplanation(stop.rule.reason, text)
        # Scheduling is CPU-bound, so several dry runs at once would only slow other requests.
        with self._planning_lock:
            queue = [*filter(is_waiting_for_nodes, cluster.jobs), job]
            return decide_queue(cluster, queue, now).answers[job.id]
