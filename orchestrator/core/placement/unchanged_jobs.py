"""Remembers the jobs for which the rules would change nothing, so that a plan can skip them.

No clock, no I/O. Invariant: a plan with this memory equals one without it, except that resting jobs
get no empty update. A job rests after the full rules have left it as it was, and only while all
that they read stays the same. The simulation compares both plans.

A resting job holds no nodes, and is skipped until it is
woken, which removes it from this memory. A steady job trains without news, and its last update is
reused.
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
from orchestrator.core.placement.end_time import remaining_s
from orchestrator.core.placement.requests import (
    build_running_job,
    build_waiting_request,
    standing_changes_at,
)
from workers.contract.messages import GroupPhase

# All that the rules read of a report whose version is saved. A job can change these without a new
# version.
_REPORT_INPUTS = attrgetter(
    "version", "outcome", "phase", "message", "waits_for_storage", "revision", "nodes"
)


class SteadyJob(NamedTuple):
    """A job that trains, between two reports with news. It still gets its grants and bookings.

    ``update``: its last decision, which holds while ``report_inputs`` stay equal. ``running_job``:
    what the scheduler knows about it; None if that changes with time, and so cannot be cached.
    """

    update: JobUpdate
    report_inputs: object
    running_job: RunningJob | None


class RestingJobs:
    """Remembers the unchanged jobs that a plan can skip. Mappings are by job id.

    ``jobs`` rest: they hold no nodes. Those in the queue still go through the scheduler, with their
    ``requests`` and their saved ``answers``. ``steady`` jobs train. The private fields are the
    inputs that the last plan saw. The store returns the same object while a job or attempt is
    unchanged.
    """

    def __init__(self) -> None:
        self.jobs: dict[str, Job] = {}
        self.requests: dict[str, PlacementRequest] = {}
        # The scheduler's last explanation of why each queued job waits.
        self.answers: dict[str, tuple[object, ...]] = {}
        self.steady: dict[str, SteadyJob] = {}
        self._nodes: dict[str, Node] = {}
        self._attempts: dict[str, Attempt] = {}
        # When waiting will next change each job's place in the queue, and the earliest such time.
        self._deadlines: dict[str, float] = {}
        self._first_deadline = math.inf
        # The jobs that others wait for with ``after``.
        self._parents: dict[str, AwaitedJob] = {}
        self._shared_inputs: object = None
        self._last_wake_at = -math.inf

    def wake(self, cluster: ClusterView, now: float) -> tuple[Job, ...]:
        """End each rest whose inputs have changed.

        Return the jobs of ``cluster`` that do not rest.
        """
        # A change of settings, cost limits or experiments may concern any job, so it wakes all.
        shared_inputs = _shared_inputs(cluster, now)
        has_clock_gone_back = now < self._last_wake_at
        if shared_inputs != self._shared_inputs or has_clock_gone_back:
            self._forget(self.jobs)
            self.steady = {}
        # Parents are the jobs that others wait for with ``after``.
        if cluster.awaited_jobs != self._parents:
            changed_parents = {
                job_id
                for job_id, parent in self._parents.items()
                if cluster.awaited_jobs.get(job_id) != parent
            }
            self._forget(
                job.id
                for job in self.jobs.values()
                if not changed_parents.isdisjoint(job.chain.awaits)
            )
        if now >= self._first_deadline:  # waiting has changed a job's place in the queue
            self._forget(job_id for job_id, at in self._deadlines.items() if now >= at)
            self._first_deadline = min(self._deadlines.values(), default=math.inf)
        self._shared_inputs = shared_inputs
        self._parents = cluster.awaited_jobs
        self._last_wake_at = now
        # Wake the jobs with locked secrets, a stray group, or a removed or changed attempt.
        self._forget(cluster.secret_problems)
        self._forget(job_id for job_id, _ in cluster.orphaned_groups)
        self._forget(self._attempts.keys() - cluster.attempts.keys())
        self._forget(
            job_id
            for job_id, attempt in cluster.attempts.items()
            if self._attempts.get(job_id) is not attempt
        )
        # The store returns the same object for an unchanged job, so identity shows a change.
        get_resting_job = self.jobs.get
        awake = tuple([job for job in cluster.jobs if get_resting_job(job.id) is not job])
        self._forget(job.id for job in awake)
        if len(self.jobs) + len(awake) > len(cluster.jobs):  # some resting jobs have left the world
            self._forget(self.jobs.keys() - {job.id for job in cluster.jobs})
        self._drop_changed_steady_jobs(awake, cluster)
        return awake

    def add(self, job: Job, update: JobUpdate, cluster: ClusterView, now: float) -> None:
        """Let the job rest if it can. ``update``: what the full rules have just decided.

        A job with a live attempt can only become steady. For a job in the queue, also remember its
        request, its last answer, and the time at which waiting changes its place.
        """
        attempt = cluster.attempts.get(job.id)
        if update.changed or update.actions or _has_timer(job):
            return
        if attempt is not None and attempt.state is not AttemptState.ENDED:
            self._add_steady(job, attempt, update, cluster, now)
            return
        if is_waiting_for_nodes(job):
            if now < waiting_since(job, attempt):  # another server's clock is ahead
                return
            # Apply the rules first, so that an error leaves no half entry.
            request = build_waiting_request(job, attempt, cluster.scheduler_config, now)
            deadline = standing_changes_at(job, attempt, cluster.scheduler_config, now)
            self.requests[job.id] = request
            self.answers[job.id] = saved_explanation(job)
            self._deadlines[job.id] = deadline
            self._first_deadline = min(self._first_deadline, deadline)
        if attempt is not None:
            self._attempts[job.id] = attempt
        self.jobs[job.id] = job

    def _add_steady(
        self, job: Job, attempt: Attempt, update: JobUpdate, cluster: ClusterView, now: float
    ) -> None:
        """Remember the update of a job that simply trains, so that later plans can reuse it."""
        # A job does not simply train if it has a hold (a reason to stop, such as a cost limit), or
        # if it currently cannot save its state.
        if (
            not is_training(job)
            or attempt.state is not AttemptState.ACTIVE
            or job.turn.held_since
            or cannot_save(job, now)
        ):
            return
        view = cluster.groups[job.id, job.attempt]
        if view.report is None or view.report.phase is not GroupPhase.RUNNING:
            return
        inputs = _report_inputs(view)
        if inputs is None:
            return
        # The scheduler's view of the job can be cached only if nothing in it depends on the clock:
        # neither its level in the queue, nor the end of its minimum run, nor its expected end.
        is_timeless = (
            cluster.scheduler_config.order == "fifo"
            and job.turn.trains_since
            and remaining_s(job) is None
        )
        running_job = (
            build_running_job(job, attempt, cluster, self._nodes, now) if is_timeless else None
        )
        self.steady[job.id] = SteadyJob(update, inputs, running_job)

    def _drop_changed_steady_jobs(self, jobs: Iterable[Job], cluster: ClusterView) -> None:
        """Keep only the steady jobs whose job, attempt and report are unchanged.

        Keep none if a node has come or gone, or has changed its desired state or its labels.
        """
        old_nodes = self._nodes
        self._nodes = {node.id: node for node in cluster.nodes or ()}
        previously_steady = self.steady
        self.steady = {}
        if old_nodes.keys() != self._nodes.keys():
            return
        if any(
            node.wish is not old_nodes[node_id].wish or node.labels != old_nodes[node_id].labels
            for node_id, node in self._nodes.items()
        ):
            return
        for job in jobs:
            steady_job = previously_steady.get(job.id)
            if (
                steady_job is None
                or steady_job.update.job is not job
                or steady_job.update.attempt is not cluster.attempts.get(job.id)
            ):
                continue
            if steady_job.report_inputs == _report_inputs(
                cluster.groups.get((job.id, job.attempt))
            ):
                self.steady[job.id] = steady_job

    def _forget(self, job_ids: Iterable[str]) -> None:
        """Wake these jobs. ``job_ids`` may iterate over the mappings that this changes."""
        for job_id in [job_id for job_id in job_ids if job_id in self.jobs]:
            for cache in (self.jobs, self.requests, self.answers, self._attempts, self._deadlines):
                cache.pop(job_id, None)


def _report_inputs(view: GroupView | None) -> object:
    """Return the fields of a report that the rules read; None without a fully valid report."""
    if (
        view is None
        or view.presence is not GroupPresence.PRESENT
        or view.report is None
        or view.invalid is not None
    ):
        return None
    return _REPORT_INPUTS(view.report)


def _has_timer(job: Job) -> bool:
    """Return whether a rule for this job reads the clock or the nodes.

    Such a job cannot be skipped, because its decision may change while the job stays the same.
    """
    timers = (
        job.look_again_at,
        run_deadline(job),
        job.pause.since,
        job.turn.retry_at,
        job.turn.claim,  # not a time, but capacity that the job claims
    )
    return any(timer is not None for timer in timers)


def _shared_inputs(cluster: ClusterView, now: float) -> object:
    """Return what the rules for resting jobs read of sets, projects and settings.

    It changes rarely.
    """
    config = cluster.scheduler_config
    # The jobs of an experiment (a "set") share one run time. The queue reads only its level, which
    # is the number of thresholds in LEVELS_S that the run time has reached.
    levels = {
        set_id: level
        for set_id, run_s in config.sets_run_s.items()
        if (level := bisect_right(LEVELS_S, run_s))
    }
    return (
        list_hold_causes(cluster.experiments, config.projects, now),
        levels,
        config.order,
        config.max_wait_s,
        config.min_run_s,
    )
