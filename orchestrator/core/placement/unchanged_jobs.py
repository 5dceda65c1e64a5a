"""Remembers the jobs for which the rules would change nothing, so that a plan can skip them.

No clock, no I/O. Invariant: a plan with this memory equals one without it, except that resting jobs
get no empty step. A job rests after the full rules have left it as it was, and only while all that
they read stays the same. The simulation compares both plans.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable
from operator import attrgetter
from typing import NamedTuple

from orchestrator.core.actions import JobUpdate
from orchestrator.core.lifecycle.inactive_jobs import (
    is_waiting_for_nodes,
    run_deadline,
    saved_explanation,
    waiting_since,
)
from orchestrator.core.lifecycle.preemptibility import cannot_save
from orchestrator.core.model.entities import (
    Attempt,
    AwaitedJob,
    ClusterView,
    GroupPresence,
    GroupView,
    Job,
    Node,
    is_training,
)
from orchestrator.core.model.holds import list_hold_causes
from orchestrator.core.model.states import AttemptState
from orchestrator.core.model.workloads import LEVELS_S, PlacementRequest, RunningJob
from orchestrator.core.placement.estimates import remaining_s
from orchestrator.core.placement.requests import (
    build_running_job,
    build_waiting_request,
    standing_changes_at,
)
from workers.contract.messages import GroupPhase

# All that the rules read of a report whose version is saved. A job can change these without a new
# version.
_REPORT_INPUTS = attrgetter(
    "version", "outcome", "phase", "message", "waits_for_storage", "revision", "schema", "nodes"
)


class SteadyJob(NamedTuple):
    """A job that trains, between two reports with news.

    It still gets its grants and bookings. ``holder``: None if time changes it.
    """

    step: JobUpdate
    report_inputs: object
    holder: RunningJob | None


class RestingJobs:
    """Remembers the unchanged jobs that a plan can skip. Mappings are by job id.

    Those in the queue still go through the scheduler, with their ``requests`` and their saved
    ``answers``.
    """

    def __init__(self) -> None:
        self.jobs: dict[str, Job] = {}
        self.requests: dict[str, PlacementRequest] = {}
        self.answers: dict[str, tuple[object, ...]] = {}
        self.steady: dict[str, SteadyJob] = {}
        self._nodes: dict[str, Node] = {}
        self._attempts: dict[str, Attempt] = {}
        self._deadlines: dict[str, float] = {}
        self._first_deadline = math.inf
        self._parents: dict[str, AwaitedJob] = {}
        self._shared_inputs: object = None
        self._looked_at = -math.inf

    def wake(self, world: ClusterView, now: float) -> tuple[Job, ...]:
        """End each rest whose inputs have changed.

        Return the jobs of ``world`` that do not rest.
        """
        shared_inputs = _shared_inputs(world, now)
        if shared_inputs != self._shared_inputs or now < self._looked_at:
            self._forget(self.jobs)
            self.steady = {}
        if world.parents != self._parents:
            changed = {
                job_id
                for job_id, parent in self._parents.items()
                if world.parents.get(job_id) != parent
            }
            self._forget(
                job.id for job in self.jobs.values() if not changed.isdisjoint(job.chain.awaits)
            )
        if now >= self._first_deadline:
            self._forget(job_id for job_id, at in self._deadlines.items() if now >= at)
            self._first_deadline = min(self._deadlines.values(), default=math.inf)
        self._shared_inputs = shared_inputs
        self._parents = world.parents
        self._looked_at = now
        self._forget(world.locked)
        self._forget(job_id for job_id, _ in world.orphaned_groups)
        self._forget(self._attempts.keys() - world.attempts.keys())
        self._forget(
            job_id
            for job_id, attempt in world.attempts.items()
            if self._attempts.get(job_id) is not attempt
        )
        known = self.jobs.get
        awake = tuple([job for job in world.jobs if known(job.id) is not job])
        self._forget(job.id for job in awake)
        if len(self.jobs) + len(awake) > len(world.jobs):
            self._forget(self.jobs.keys() - {job.id for job in world.jobs})
        self._check_steady(awake, world)
        return awake

    def add(self, job: Job, step: JobUpdate, world: ClusterView, now: float) -> None:
        """Let the job rest if it can. ``step``: what the full rules have just decided."""
        attempt = world.attempts.get(job.id)
        if step.changed or step.actions or _has_timer(job):
            return
        if attempt is not None and attempt.state is not AttemptState.ENDED:
            self._add_steady(job, attempt, step, world, now)
            return
        if is_waiting_for_nodes(job):
            if now < waiting_since(job, attempt):  # another server's clock is ahead
                return
            self.requests[job.id] = build_waiting_request(job, attempt, world.rules, now)
            self.answers[job.id] = saved_explanation(job)
            self._deadlines[job.id] = standing_changes_at(job, attempt, world.rules, now)
            self._first_deadline = min(self._first_deadline, self._deadlines[job.id])
        if attempt is not None:
            self._attempts[job.id] = attempt
        self.jobs[job.id] = job

    def _add_steady(
        self, job: Job, attempt: Attempt, step: JobUpdate, world: ClusterView, now: float
    ) -> None:
        if (
            not is_training(job)
            or attempt.state is not AttemptState.ACTIVE
            or job.turn.held_since
            or cannot_save(job, now)
        ):
            return
        view = world.groups[job.id, job.attempt]
        if (
            view.report is None
            or view.report.phase is not GroupPhase.RUNNING
            or (inputs := _report_inputs(view)) is None
        ):
            return
        is_timeless = (
            world.rules.order == "fifo" and job.turn.trains_since and remaining_s(job) is None
        )
        self.steady[job.id] = SteadyJob(
            step,
            inputs,
            build_running_job(job, attempt, world, self._nodes, now) if is_timeless else None,
        )

    def _check_steady(self, jobs: Iterable[Job], world: ClusterView) -> None:
        before = self._nodes
        self._nodes = {node.id: node for node in world.nodes or ()}
        candidates = self.steady
        self.steady = {}
        if before.keys() != self._nodes.keys():
            return
        if any(
            node.wish is not before[key].wish or node.labels != before[key].labels
            for key, node in self._nodes.items()
        ):
            return
        for job in jobs:
            known = candidates.get(job.id)
            if (
                known is None
                or known.step.job is not job
                or known.step.attempt is not world.attempts.get(job.id)
            ):
                continue
            if known.report_inputs == _report_inputs(world.groups.get((job.id, job.attempt))):
                self.steady[job.id] = known

    def _forget(self, job_ids: Iterable[str]) -> None:
        for job_id in [job_id for job_id in job_ids if job_id in self.jobs]:
            for known in (self.jobs, self.requests, self.answers, self._attempts, self._deadlines):
                known.pop(job_id, None)


def _report_inputs(view: GroupView | None) -> object:
    if (
        view is None
        or view.presence is not GroupPresence.PRESENT
        or view.report is None
        or view.invalid is not None
    ):
        return None
    return _REPORT_INPUTS(view.report)


def _has_timer(job: Job) -> bool:
    """Return whether a rule for this job reads the clock or the nodes."""
    timers = (
        job.look_again_at,
        run_deadline(job),
        job.pause.since,
        job.turn.retry_at,
        job.turn.claim,
        job.turn.kept,
    )
    return any(timer is not None for timer in timers)


def _shared_inputs(world: ClusterView, now: float) -> object:
    """Return what the rules for resting jobs read of sets, projects and settings.

    It changes rarely.
    """
    rules = world.rules
    levels = {
        set_id: level
        for set_id, run_s in rules.sets_run_s.items()
        if (level := bisect_right(LEVELS_S, run_s))
    }
    return (
        list_hold_causes(world.sets, rules.projects, now),
        levels,
        rules.order,
        rules.max_wait_s,
        rules.min_run_s,
    )
