"""Reads what the status is based on, as far as the principal may view it."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from orchestrator.accounts.model import Permission
from orchestrator.accounts.principal import ScopedService
from orchestrator.accounts.service.project_users import ProjectUsers
from orchestrator.clock import WallClock
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.service.nodes import NodeService
from orchestrator.status.rules import StatusInput, StatusItem, group_by, sum_up


@dataclass(frozen=True)
class GpuHolder:
    """The GPUs that one user holds in one project. ``jobs``: their names, the largest first."""

    project: str
    user: str
    gpus: int
    jobs: list[str]


@dataclass(frozen=True)
class ClusterStatus:
    """``jobs``: how many are in each active state, or have recently reached each final one."""

    since: float
    needs_action: list[StatusItem]
    handled: list[StatusItem]
    jobs: dict[JobState, int]
    gpus: int
    free_gpus: int
    unavailable_gpus: int
    holders: list[GpuHolder]


class StatusService(ScopedService):
    """Needs only the database, so it also answers while Ray does not."""

    def __init__(
        self, store: SqlStore, nodes: NodeService, unix_users: ProjectUsers, clock: WallClock
    ) -> None:
        self._unix_users = unix_users
        self._store = store
        self._nodes = nodes
        self._clock = clock

    def read(self, hours: float = 24.0) -> ClusterStatus:
        """Return the status, with what has happened in the last ``hours``. Raises Unavailable."""
        now = self._clock.now()
        since = now - hours * 3600
        queries = self._store.queries(self.principal)
        open_jobs, attempts = self._store.open_jobs()
        active = [job for job in open_jobs if not job.state.final and self._may_view(job.project)]
        held = {
            job.id: attempt
            for job in active
            if (attempt := attempts.get(job.id)) and attempt.state is not AttemptState.ENDED
        }
        ended, ended_counts = queries.list_ended(since)
        jobs = [*{job.id: job for job in (*active, *ended)}.values()]
        views = self._nodes.stored()
        # Others learn of it from their waiting jobs, and need not learn how to get the token.
        fault = self._unix_users.find_fault() if self.principal.is_admin else None
        world = StatusInput(
            since,
            nodes=[(view.record, view.advice) for view in views],
            node_faults=self._store.nodes.list_faults(since),
            alarms=self._nodes.raised_alarms(),
            projects=[
                one for one in self._store.projects.all().values() if self._may_view(one.name)
            ],
            isolation_fault=fault,
            blocked_projects=self._unix_users.find_blocked() if fault else (),
            jobs=jobs,
            incidents=queries.recent_incidents(since),
            warnings=queries.warnings([job.id for job in jobs if job.attempt]),
            node_names={job_id: [one.label for one in held[job_id].nodes] for job_id in held},
        )
        needs_action, handled = sum_up(world, now)
        workers = [(view.record, worker) for view in views for worker in view.record.workers]
        used = Counter[str]()
        for attempt in attempts.values():
            if attempt.state is not AttemptState.ENDED:
                used.update({place.node_id: attempt.gpus_per_node for place in attempt.nodes})
        idle = Counter[bool]()
        for record, worker in workers:
            idle[record.takes_jobs] += max(0, worker.gpus - used[worker.id])
        gpus_by_job = {job_id: one.gpus_per_node * len(one.nodes) for job_id, one in held.items()}
        return ClusterStatus(
            since,
            needs_action,
            handled,
            jobs=Counter(job.state for job in active) + Counter(ended_counts),
            gpus=sum(worker.gpus for _, worker in workers),
            free_gpus=idle[True],
            unavailable_gpus=idle[False],
            holders=_list_holders(active, gpus_by_job),
        )

    def _may_view(self, project: str) -> bool:
        return self.principal.may(Permission.VIEW, project)


def _list_holders(jobs: Sequence[Job], gpus: Mapping[str, int]) -> list[GpuHolder]:
    """Return who holds GPUs, the most first. ``gpus``: by job id."""
    holding = sorted((job for job in jobs if gpus.get(job.id)), key=lambda job: -gpus[job.id])
    holders = [
        GpuHolder(
            own[0].project, own[0].user, sum(gpus[job.id] for job in own), [job.name for job in own]
        )
        for own in group_by(holding, lambda job: (job.project, job.user)).values()
    ]
    return sorted(holders, key=lambda holder: -holder.gpus)
