"""What routes and pages can reach. ``Control.use_cases`` creates it for each request, and needs a principal for that."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from orchestrator.adapters.db.repositories.queries import JobQueries
from orchestrator.adapters.storage.bundles import Bundles
from orchestrator.adapters.storage.logs import LogStore
from orchestrator.adapters.storage.uploads import Uploads
from orchestrator.core.access.permissions import AuditEntry
from orchestrator.core.lifecycle.group_spec import Roots, storage_url
from orchestrator.core.model.entities import Job
from orchestrator.loop.reconciler import Work
from orchestrator.ports import Clock
from orchestrator.principal import Principal
from orchestrator.services.accounts.ownership import Ownership
from orchestrator.services.accounts.projects import Projects
from orchestrator.services.accounts.storage_quota import StorageQuota
from orchestrator.services.accounts.users import Users
from orchestrator.services.jobs.checkpoints import CheckpointService
from orchestrator.services.jobs.deletion import DeletionService
from orchestrator.services.jobs.drills import DrillService
from orchestrator.services.jobs.experiments import Reports
from orchestrator.services.jobs.live_inspection import Live
from orchestrator.services.jobs.planning import JobPlanner
from orchestrator.services.jobs.profiles import Profiles
from orchestrator.services.jobs.references import DataReferences
from orchestrator.services.jobs.results.costs import Costs
from orchestrator.services.jobs.results.files import JobFiles
from orchestrator.services.jobs.results.metric_history import MetricHistory
from orchestrator.services.jobs.service import Service
from orchestrator.services.jobs.submission import SubmissionService
from orchestrator.services.jobs.validation import SpecValidator
from orchestrator.services.node_service import NodeService
from orchestrator.services.notifications.receivers import Targets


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
