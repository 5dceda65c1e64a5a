"""Observes everything that a plan needs: jobs, groups and nodes.

A group that does not respond is unknown, never absent.

Deadlines use how long this server has observed a group in its state, instead of saved times. Time
without a server or without Ray must not count, because no request could reach the group.

A group's key is (job id, attempt). Its "view" says whether it is present, and holds its report.
"Absent" means that Ray confirms that it is gone.
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, replace

from orchestrator.clock import WallClock
from orchestrator.cluster.backends import GroupBackend, NodeBackend
from orchestrator.errors import ClusterGone, Unavailable
from orchestrator.jobs.model.entities import (
    AbsenceKind,
    Attempt,
    ClusterView,
    GroupAbsence,
    GroupPresence,
    GroupView,
    Job,
)
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.report_validation import validate_views
from orchestrator.jobs.service.secrets import JobSecrets
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.scheduling.model import SchedulerConfig
from workers.contract.messages import GroupReport
from workers.storage.records import read_last_report
from workers.system.background import BoundedExecutor

_log = logging.getLogger(__name__)

AttemptKey = tuple[str, int]
# The most that counts between two observations; if more time passed, this server was suspended.
MAX_COUNTED_GAP_S = 10.0


@dataclass(frozen=True)
class _GroupTimes:
    """The durations that this server has measured for one group, up to its last observation."""

    at: float  # of that observation, on the monotonic clock
    state: AttemptState
    in_state_s: float = 0.0
    absent_s: float | None = None  # None: not absent


class GroupStopwatch:
    """Measures how long this server has observed each group in its current state."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._times: dict[AttemptKey, _GroupTimes] = {}

    def time(
        self,
        views: Mapping[AttemptKey, GroupView],
        attempts: Mapping[str, Attempt],
    ) -> dict[AttemptKey, GroupView]:
        """Return the newly observed ``views`` with how long each state has lasted."""
        now = self._monotonic()
        previous_times = self._times
        times = {}
        for key, view in views.items():
            job_id, _ = key
            times[key] = _advance_times(previous_times.get(key), view, attempts[job_id].state, now)
        # Replace the whole dict, because several threads may observe at the same time.
        self._times = times
        return {key: _with_times(view, times[key]) for key, view in views.items()}


def _with_times(view: GroupView, times: _GroupTimes) -> GroupView:
    absence = view.absence
    if absence is not None and times.absent_s is not None:
        absence = replace(absence, for_s=times.absent_s)
    return replace(view, in_state_s=times.in_state_s, absence=absence)


def _advance_times(
    last: _GroupTimes | None, view: GroupView, state: AttemptState, now: float
) -> _GroupTimes:
    """Return a group's durations after a new observation. ``last`` is None for the first one.

    - ``in_state_s``: how long its attempt has been in ``state``. For one that ends, only the time
      since its final save last made progress counts.
    - ``absent_s``: how long Ray has confirmed that the group is gone.
    """
    is_absent = view.presence is GroupPresence.ABSENT
    is_unknown = view.presence is GroupPresence.UNKNOWN
    if last is None:
        return _GroupTimes(now, state, absent_s=0.0 if is_absent else None)
    # A long gap means that this server was suspended, so only a part of it counts.
    passed_s = min(now - last.at, MAX_COUNTED_GAP_S)
    if state is not last.state:
        in_state_s = 0.0
    elif is_unknown:  # no request could reach the group, so this time does not count
        in_state_s = last.in_state_s
    else:
        in_state_s = last.in_state_s + passed_s
    if state is AttemptState.ENDING and view.report and view.report.save_idle_s is not None:
        in_state_s = min(in_state_s, view.report.save_idle_s)
    absent_s = None
    if is_absent:
        absent_s = 0.0 if last.absent_s is None else last.absent_s + passed_s
    return _GroupTimes(now, state, in_state_s, absent_s)


class ClusterObserver:
    """Observes the jobs, groups and nodes that a plan needs.

    ``ranks_may_outlive_ray``: ranks may keep running after their Ray cluster ended or their node
    lost the connection to it. ``find_blocked``: see ``ProjectUsers``.
    """

    def __init__(
        self,
        store: SqlStore,
        groups: GroupBackend,
        nodes: NodeBackend,
        secrets: JobSecrets,
        config: SchedulerConfig,
        clock: WallClock,
        folder_of: Callable[[Job], str],
        *,
        ranks_may_outlive_ray: bool = False,
        monotonic: Callable[[], float] = time.monotonic,
        find_blocked: Callable[[], dict[str, str]] = dict,
    ) -> None:
        self._find_blocked = find_blocked
        self._ranks_may_outlive_ray = ranks_may_outlive_ray
        self._stopwatch = GroupStopwatch(monotonic)
        self._store = store
        self._groups = groups
        self._nodes = nodes
        self._secrets = secrets
        self._scheduler_config = config
        self._clock = clock
        self._folder_of = folder_of
        self._last_reports = LastReports()

    def observe(
        self,
        fence: int | None,
        removed: frozenset[AttemptKey] = frozenset(),
        problems: dict[AttemptKey, str] | None = None,
    ) -> ClusterView:
        """Return all that a plan needs to know, from the database and from Ray.

        ``fence``: this server's, or None to only read. ``removed``:
        groups whose removal is complete. ``problems``: why the removal of others failed.

        Raises Unavailable if the database does not respond, LeaseLost if a coordinator follows
        another server.
        """
        jobs, attempts = self._store.open_jobs()
        live_keys = [
            (attempt.job_id, attempt.number)
            for attempt in attempts.values()
            if attempt.state is not AttemptState.ENDED
        ]
        views = self._observe_groups(live_keys, fence)
        # If Ray does not respond, skip the further calls to it. They would only delay the plan,
        # which records that problem on the jobs.
        is_ray_silent = any(view.problem is not None for view in views.values())
        nodes = None if is_ray_silent else self._observe_nodes()
        # Complete the views in four steps: say why a group is absent, add the reports that ended
        # groups have left in storage, validate all reports, and add how long each state has lasted.
        views = {
            (job_id, number): self._classify_absence(view, attempts[job_id], nodes)
            for (job_id, number), view in views.items()
        }
        views |= self._find_last_reports(views, jobs, attempts)
        views = validate_views(views, jobs, attempts, self._folder_of, self._clock.now())
        views = self._stopwatch.time(views, attempts)
        orphaned_groups = frozenset[AttemptKey]()
        if nodes is not None:
            orphaned_groups = self._find_orphaned_groups({job.id: job for job in jobs}, attempts)
        config = self._scheduler_config
        if jobs:  # an idle server need not read the projects
            config = replace(config, projects=self._store.projects.all())
        # A waiting job must not start if this server cannot decrypt its secrets.
        pending = [job for job in jobs if job.state is JobState.PENDING]
        locked = self._secrets.find_locked_jobs(pending, config.projects)
        return ClusterView(
            tuple(jobs),
            attempts,
            views,
            nodes,
            removed_groups=removed,
            removal_problems=problems or {},
            secret_problems=locked,
            # A dry run has no fence, and brings a job of its own.
            blocked_projects=self._find_blocked() if pending or fence is None else {},
            orphaned_groups=orphaned_groups,
            scheduler_config=config,
            # The jobs that these jobs name in ``after``, and so wait for.
            awaited_jobs=self._store.find_awaited_jobs(jobs),
        )

    def _observe_groups(
        self, keys: list[AttemptKey], fence: int | None
    ) -> dict[AttemptKey, GroupView]:
        """Return a view of each group. If Ray does not respond, all are UNKNOWN."""
        try:
            views = self._groups.observe(keys, fence) if keys else {}
        except Unavailable as error:
            _log.warning("groups cannot be seen: %s", error)
            # ClusterGone proves that the Ray cluster has ended. ``seconds`` is that proof's age.
            absence = (
                GroupAbsence(AbsenceKind.RAY, error.seconds)
                if isinstance(error, ClusterGone)
                else None
            )
            return dict.fromkeys(
                keys, GroupView(GroupPresence.UNKNOWN, problem=str(error), absence=absence)
            )
        return {key: views.get(key, GroupView(GroupPresence.UNKNOWN)) for key in keys}

    def _classify_absence(
        self, view: GroupView, attempt: Attempt, nodes: tuple[Node, ...] | None
    ) -> GroupView:
        """Add to the view of an absent group what Ray has lost: the group, a node, or everything.

        That decides whether its ranks may still run. ``nodes`` is None if Ray did not list them. We
        then cannot tell what is lost, so the group counts as unknown.
        """
        if view.presence is not GroupPresence.ABSENT:
            return view
        if nodes is None:
            return GroupView(GroupPresence.UNKNOWN)
        group_node_ids = {place.node_id for place in attempt.nodes}
        # GROUP: only the group's actors are gone.
        # RAY: its whole Ray cluster is gone, but its ranks may still run.
        # LOCAL_RAY: its whole Ray cluster is gone, and its ranks have ended too.
        # NODE: one of its nodes is gone from Ray, but may only be disconnected and still train.
        missing = AbsenceKind.GROUP
        if group_node_ids.isdisjoint(node.id for node in nodes):  # a restarted Ray has new ids
            missing = AbsenceKind.RAY if self._ranks_may_outlive_ray else AbsenceKind.LOCAL_RAY
        elif self._ranks_may_outlive_ray:
            reachable_ids = {node.id for node in nodes if node.state is not NodeState.UNREACHABLE}
            if not group_node_ids <= reachable_ids:
                missing = AbsenceKind.NODE
        return replace(view, absence=GroupAbsence(missing))

    def _find_last_reports(
        self, views: dict[AttemptKey, GroupView], jobs: Sequence[Job], attempts: dict[str, Attempt]
    ) -> dict[AttemptKey, GroupView]:
        """Return views of the groups that ended before their Ray cluster did.

        Such a group has left its last report in storage. The view shows that report as if the
        coordinator still answered.
        """
        ids_without_ray = {
            job_id
            for (job_id, _), view in views.items()
            if view.absence and view.absence.missing is AbsenceKind.RAY
        }
        # An attempt that is REMOVING has its outcome already, so it needs no report.
        jobs_without_result = (
            job
            for job in jobs
            if job.id in ids_without_ray and attempts[job.id].state is not AttemptState.REMOVING
        )
        reports = self._last_reports.find(
            {(job.id, job.attempt): self._folder_of(job) for job in jobs_without_result}
        )
        return {key: GroupView(GroupPresence.PRESENT, report) for key, report in reports.items()}

    def _observe_nodes(self) -> tuple[Node, ...] | None:
        try:
            return self._nodes.nodes()
        except Unavailable as error:
            _log.warning("cannot observe nodes: %s", error)
            return None

    def _find_orphaned_groups(
        self, jobs: dict[str, Job], attempts: dict[str, Attempt]
    ) -> frozenset[AttemptKey]:
        """Return groups that should not exist: their attempt has ended or is not in the database.

        A delayed call to Ray can create a group after its attempt has ended. If Ray does not
        respond, return none; a later pass looks again.
        """
        try:
            existing = self._groups.existing()
        except Unavailable:
            return frozenset()
        return frozenset(key for key in existing if self._is_orphaned(key, jobs, attempts))

    def _is_orphaned(
        self, key: AttemptKey, jobs: dict[str, Job], attempts: dict[str, Attempt]
    ) -> bool:
        """Return whether a group's attempt has ended, or is not in the database at all.

        ``jobs`` and their newest ``attempts`` are the open ones, as read at the start of the pass.
        """
        job_id, number = key
        job = jobs.get(job_id)
        # The group may have been created after ``jobs`` was read. An attempt is always saved before
        # its group exists, so a second read of the job settles that.
        if job is None or number > job.attempt:
            try:
                job = self._store.job(job_id)
            except ValueError as error:
                _log.error(
                    "the job's record cannot be read, so KeepStep leaves its group alone: %s",
                    error,
                    extra={"job": job_id},
                )
                return False
            # ``job`` also finds jobs by name, so compare the id.
            if job is None or job.id != job_id or number > job.attempt:
                _log.warning("removing group %s.%s, which is not in the database", *key)
                return True
            if job_id not in jobs:
                return job.state.final
        if number < job.attempt:  # a newer attempt has replaced it
            return True
        newest = attempts.get(job_id)
        return newest is not None and number == newest.number and newest.state is AttemptState.ENDED


class LastReports:
    """Finds the last reports of groups that ended during a shutdown.

    Reads in threads, because the control loop must not wait for storage.
    """

    def __init__(self) -> None:
        self._calls = BoundedExecutor(8)
        self._reads: dict[AttemptKey, Future[GroupReport | None]] = {}

    def find(self, folders: dict[AttemptKey, str]) -> dict[AttemptKey, GroupReport]:
        """Return the reports that were read so far.

        ``folders``: the URL of each group's job. The reports still need validation.
        """
        # Keep the reads that are still wanted, and start the missing and the failed ones again.
        reads = {
            key: read
            for key, read in self._reads.items()
            if key in folders and not (read.done() and read.exception())
        }
        for key in folders.keys() - reads.keys():
            # TimeoutError means that all threads are busy. The next call tries this read again.
            with suppress(TimeoutError):
                reads[key] = self._calls.begin(read_last_report, folders[key], *key)
        self._reads = reads
        return {
            key: report
            for key, read in reads.items()
            if read.done() and not read.exception() and (report := read.result())
        }
