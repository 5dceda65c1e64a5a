"""What routes and pages can reach.

``ControlPlane.use_cases`` creates it for each request, and needs a principal for that.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from orchestrator.adapters.db.repositories.queries import JobQueries
from orchestrator.adapters.storage.bundles import BundleStore
from orchestrator.adapters.storage.logs import LogStore
from orchestrator.clock import WallClock
from orchestrator.core.access.permissions import AuditRecord
from orchestrator.core.lifecycle.group_spec import StorageLayout, storage_url
from orchestrator.core.model.entities import Job
from orchestrator.health import ServerHealth
from orchestrator.principal import Principal
from orchestrator.services.accounts.ownership import OwnershipService
from orchestrator.services.accounts.projects import ProjectService
from orchestrator.services.accounts.users import UserService
from orchestrator.services.jobs.checkpoints import CheckpointService
from orchestrator.services.jobs.deletion import DeletionService
from orchestrator.services.jobs.drills import DrillService
from orchestrator.services.jobs.live_inspection import LiveJobService
from orchestrator.services.jobs.planning import JobPlanner
from orchestrator.services.jobs.references import DataReferences
from orchestrator.services.jobs.results.costs import CostService
from orchestrator.services.jobs.results.files import JobFileReader
from orchestrator.services.jobs.results.metric_history import MetricHistory
from orchestrator.services.jobs.service import JobService
from orchestrator.services.jobs.submission import SubmissionService
from orchestrator.services.jobs.validation import SpecValidator
from orchestrator.services.node_service import NodeService
from orchestrator.services.notifications.receivers import ReceiverService


@dataclass(frozen=True)
class UseCases:
    """Everything that ``principal`` can ask for.

    ``use_ticket``: see ``SqlStore``. ``audit``: see ``SqlAudit.page``.
    """

    principal: Principal
    jobs: JobService
    validator: SpecValidator
    submission: SubmissionService
    planner: JobPlanner
    checkpoints: CheckpointService
    deletion: DeletionService
    drills: DrillService
    references: DataReferences
    queries: JobQueries
    nodes: NodeService
    costs: CostService
    bundles: BundleStore
    layout: StorageLayout
    clock: WallClock
    health: ServerHealth
    use_ticket: Callable[[str, float], bool]
    inspection: LiveJobService
    users: UserService
    projects: ProjectService
    ownership: OwnershipService
    audit: Callable[
        [Mapping[str, str], float | None, int, str | None], tuple[list[AuditRecord], str | None]
    ]
    receivers: ReceiverService

    def folder_of(self, job: Job) -> str:
        """Return the URL of the job's folder."""
        return storage_url(job.id, job.spec, self.layout)

    def metrics_of(self, job: Job) -> MetricHistory:
        return MetricHistory(self.folder_of(job))

    def files_of(self, job: Job) -> JobFileReader:
        return JobFileReader(job.id, self.folder_of(job), job.spec.outputs)

    def logs_of(self, job: Job) -> LogStore:
        return LogStore(self.folder_of(job))
