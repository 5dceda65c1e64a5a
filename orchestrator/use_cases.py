"""What routes and pages can reach. ``Control.use_cases`` creates it for each request, and needs a principal for that."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from orchestrator.adapters.db.queries import JobQueries
from orchestrator.adapters.storage.bundles import Bundles
from orchestrator.adapters.storage.logs import LogStore
from orchestrator.adapters.storage.uploads import Uploads
from orchestrator.core.access import AuditEntry
from orchestrator.core.group_spec import Roots, storage_url
from orchestrator.core.model import Job
from orchestrator.jobs.checkpoints import CheckpointService
from orchestrator.jobs.costs import Costs
from orchestrator.jobs.deletion import DeletionService
from orchestrator.jobs.drills import DrillService
from orchestrator.jobs.files import JobFiles
from orchestrator.jobs.live import Live
from orchestrator.jobs.metric_history import MetricHistory
from orchestrator.jobs.planning import JobPlanner
from orchestrator.jobs.profiles import Profiles
from orchestrator.jobs.references import DataReferences
from orchestrator.jobs.service import Service
from orchestrator.jobs.sets import Reports
from orchestrator.jobs.submission import SubmissionService
from orchestrator.jobs.validation import SpecValidator
from orchestrator.loop.reconciler import Work
from orchestrator.node_service import NodeService
from orchestrator.notices.targets import Targets
from orchestrator.people.ownership import Ownership
from orchestrator.people.projects import Projects
from orchestrator.people.storage_quota import StorageQuota
from orchestrator.people.users import Users
from orchestrator.ports import Clock
from orchestrator.principal import Principal


class Status(Protocol):
    """The health of the server itself. It reveals nothing about jobs or nodes, so it needs no principal."""

    def pass_age_s(self) -> float | None: ...

    def work(self) -> Work | None: ...

    def cluster_problem(self) -> str | None: ...

    def database_writable(self) -> bool: ...

    def database_failures(self) -> int: ...


@dataclass(frozen=True)
class UseCases:
    """Everything that ``principal`` can ask for. ``use_ticket``: see ``SqlStore``. ``audit``: see ``SqlAudit.page``."""

    principal: Principal
    service: Service
    validator: SpecValidator
    submission: SubmissionService
    planner: JobPlanner
    checkpoints: CheckpointService
    deletion: DeletionService
    drills: DrillService
    references: DataReferences
    queries: JobQueries
    nodes: NodeService
    costs: Costs
    profiles: Profiles
    bundles: Bundles
    roots: Roots
    clock: Clock
    status: Status
    use_ticket: Callable[[str, float], bool]
    live: Live
    users: Users
    projects: Projects
    ownership: Ownership
    audit: Callable[[Mapping[str, str], float | None, int, str | None], tuple[list[AuditEntry], str | None]]
    reports: Reports
    targets: Targets
    storage_quota: StorageQuota

    @property
    def uploads(self) -> Uploads:
        return Uploads(self.roots.uploads)

    def folder_of(self, job: Job) -> str:
        """For a sweep, return the folder of its best member."""
        return storage_url(job.results_id, job.spec, self.roots)

    def metrics_of(self, job: Job) -> MetricHistory:
        return MetricHistory(self.folder_of(job))

    def files_of(self, job: Job) -> JobFiles:
        return JobFiles(job.id, self.folder_of(job), job.spec.outputs)

    def logs_of(self, job: Job) -> LogStore:
        return LogStore(self.folder_of(job))
