"""Answers dry runs: where a job would run, or why it would wait."""

from __future__ import annotations

import threading
from dataclasses import replace

from keepstep.reasons import Reason
from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.lifecycle import chains
from orchestrator.core.lifecycle.inactive_jobs import waits
from orchestrator.core.model.holds import hold
from orchestrator.core.nodes.availability import apply_cordons
from orchestrator.core.placement.queue import as_reported, decide_queue
from orchestrator.core.scheduling.explanations import PLANNED_JOB_ID
from orchestrator.core.scheduling.outcomes import Placement, Waiting
from orchestrator.core.spec.job_spec import JobSpec, without_values
from orchestrator.ports import Clock
from orchestrator.principal import OnBehalf
from orchestrator.services.jobs.experiment_admission import equipped
from orchestrator.services.jobs.submission import new_job
from orchestrator.services.jobs.validation import SpecValidator
from orchestrator.services.observer import Observer


class JobPlanner(OnBehalf):
    """Runs the scheduler on the current queue and one more job, and saves nothing."""

    def __init__(
        self,
        validator: SpecValidator,
        observer: Observer,
        store: SqlStore,
        clock: Clock,
    ) -> None:
        self._validator = validator
        self._observer = observer
        self._store = store
        self._clock = clock
        self._planning = threading.Lock()

    def plan(self, spec: JobSpec) -> Placement | Waiting:
        """Return where a job would run if it were submitted now, or why it would wait. Changes nothing.

        Raises InvalidSpec, Refused ``storage_unusable``.
        """
        spec = self._validator.admit(spec)
        world, now = self._observer.world(None), self._clock.now()
        projects = self._store.projects.all()
        world = replace(world, rules=replace(world.rules, projects=projects))  # the observer reads none while no job is active
        world = apply_cordons(as_reported(world), self._store.nodes.records(), now)
        new = equipped(new_job(PLANNED_JOB_ID, without_values(spec)[0], now, project=spec.project), None)
        if spec.after and (new := chains.follow(new, self._store.sets.parents([new]), now).job).chain.awaits:
            return Waiting(Reason(new.reason), new.message)
        if held := hold(new, {}, projects, now):
            return Waiting(held.reason, f"it would be suspended, because {held.why}; {held.remedy}")
        with self._planning:  # this only computes, so several at once would just slow other requests
            return decide_queue(world, [*filter(waits, world.jobs), new], now).answers[new.id]
