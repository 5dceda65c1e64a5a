"""What routes and pages can reach, and the health of the server itself.

``ControlPlane.use_cases`` binds the use cases to the principal of each request.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from orchestrator.accounts.model import AuditRecord
from orchestrator.accounts.principal import ScopedService
from orchestrator.accounts.service.ownership import OwnershipService
from orchestrator.accounts.service.projects import ProjectService
from orchestrator.accounts.service.users import UserService
from orchestrator.clock import WallClock
from orchestrator.costs.service import CostService
from orchestrator.database.engine import FAILURES
from orchestrator.jobs.loop.reconciler import Reconciler, ReconcilerStats
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.service.checkpoints import CheckpointService
from orchestrator.jobs.service.deletion import DeletionService
from orchestrator.jobs.service.live_jobs import DrillService, LiveJobService
from orchestrator.jobs.service.service import JobService
from orchestrator.jobs.service.storage_use import StorageUseService
from orchestrator.jobs.service.submission import SubmissionService
from orchestrator.jobs.service.validation import SpecValidator
from orchestrator.jobs.store.queries import JobQueries
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.service.nodes import NodeService
from orchestrator.notifications.service import TargetService
from orchestrator.scheduling.service import JobPlanner
from orchestrator.status.service import StatusService
from orchestrator.storage.bundles import BundleStore
from orchestrator.storage.files import JobFileReader
from orchestrator.storage.logs import LogStore
from orchestrator.storage.metric_history import MetricHistory


@dataclass(frozen=True)
class ServerHealth:
    """It reveals nothing about jobs or nodes, so it needs no principal.

    ``cluster_problem``: why the server is not connected to Ray; None: it is.
    """

    _store: SqlStore
    _reconciler: Reconciler
    _clock: WallClock
    cluster_problem: Callable[[], str | None]

    def work(self) -> ReconcilerStats:
        return self._reconciler.work

    def pass_age_s(self) -> float | None:
        """Return the seconds since the reconciler's last complete pass, or None before one."""
        passed_at = self._reconciler.last_pass_at
        return None if passed_at is None else max(0.0, self._clock.now() - passed_at)

    def database_writable(self) -> bool:
        """Return whether the database accepts writes. Raises Unavailable if it does not respond."""
        self._store.ping()
        return self._store.writable()

    def database_failures(self) -> int:
        """Return how many of this process's transactions found the database unavailable."""
        return FAILURES["unavailable"]


@dataclass(frozen=True)
class UseCases(ScopedService):
    """The server's services, all acting for the same ``principal``.

    ``use_ticket``: see ``SqlAccounts``. ``audit``: see ``SqlAudit.page``.
    """

    jobs: JobService
    validator: SpecValidator
    submission: SubmissionService
    planner: JobPlanner
    checkpoints: CheckpointService
    deletion: DeletionService
    storage_use: StorageUseService
    drills: DrillService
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
    targets: TargetService
    status: StatusService
    is_read_only: bool = False  # it serves a run that is not live, so no job will change

    @property
    def queries(self) -> JobQueries:
        return self.jobs.queries

    def folder_of(self, job: Job) -> str:
        """Return the URL of the job's folder."""
        return self.layout.folder_of(job)

    def metrics_of(self, job: Job) -> MetricHistory:
        return MetricHistory(self.folder_of(job))

    def files_of(self, job: Job) -> JobFileReader:
        return JobFileReader(job.id, self.folder_of(job), job.spec.outputs)

    def logs_of(self, job: Job) -> LogStore:
        return LogStore(self.folder_of(job))
