"""Assembles a server: picks the adapters and starts its parts.

Stopping the server does not affect jobs.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

from keepstep.client.errors import SettingsError
from orchestrator.accounts.principal import Principal
from orchestrator.accounts.rules import DEFAULT_UIDS, UserLimits
from orchestrator.accounts.service.ownership import OwnershipService
from orchestrator.accounts.service.project_users import JobUsers, ProjectUsers
from orchestrator.accounts.service.projects import ProjectService
from orchestrator.accounts.service.users import UserService
from orchestrator.clock import WallClock
from orchestrator.cluster.backends import GroupBackend, MonitorBackend, NodeBackend
from orchestrator.cluster.connection import ClusterProvider, RayCluster, connect_cluster
from orchestrator.cluster.existing_cluster import ExistingCluster
from orchestrator.cluster.monitor_client import make_monitor_client
from orchestrator.cluster.processes.embedded_cluster import EmbeddedCluster
from orchestrator.costs.service import CostPass, CostService
from orchestrator.database.engine import open_engine
from orchestrator.database.leases import (
    ServerLease,
    lock_database,
    require_same_cluster,
    take_lease,
)
from orchestrator.database.vault import FernetVault
from orchestrator.jobs.loop.reconciler import Reconciler
from orchestrator.jobs.rules.lifecycle.group_spec import build_storage_layout
from orchestrator.jobs.service.checkpoints import CheckpointService
from orchestrator.jobs.service.deletion import DeletionService, RetentionLoop
from orchestrator.jobs.service.inventory import InventoryUpdater
from orchestrator.jobs.service.live_jobs import DrillService, LiveJobService
from orchestrator.jobs.service.observer import ClusterObserver
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.secrets import JobSecrets
from orchestrator.jobs.service.service import JobService
from orchestrator.jobs.service.storage_use import StorageUseService
from orchestrator.jobs.service.submission import SubmissionService
from orchestrator.jobs.service.validation import InputChecks, SpecValidator
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.maintenance import end_cluster_at_other_host, upgrade_database
from orchestrator.nodes.service.node_pass import NodePass
from orchestrator.nodes.service.nodes import NodeService
from orchestrator.notifications.service import NotificationDispatcher, TargetService
from orchestrator.saved_options import load_storage, save_storage
from orchestrator.scheduling.model import SchedulerConfig
from orchestrator.scheduling.service import JobPlanner
from orchestrator.settings import ServerSettings, cluster_name, secrets_keys
from orchestrator.status.service import StatusService
from orchestrator.storage.access import restrict_storage
from orchestrator.storage.bundles import BundleStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from orchestrator.storage.checks import SharedStorageCheck, require_home, require_marker
from orchestrator.use_cases import ServerHealth, UseCases
from workers.storage.confinement import acting_as_job_users
from workers.system.clock import SteadyClock

STOP_S = 5.0  # for the current reconciler pass, which may be waiting for Ray


@dataclass(frozen=True)
class ControlPlane:
    """The parts of a running server.

    ``services`` act with the server's own rights, so routes get only ``use_cases``.
    """

    services: UseCases
    reconciler: Reconciler
    lease: ServerLease
    store: SqlStore
    clock: WallClock

    @property
    def user_limits(self) -> UserLimits:
        return self.services.submission.user_limits

    def use_cases(self, principal: Principal) -> UseCases:
        """Return the services, each acting for ``principal``."""
        return self.services.acting_for(principal)


def assemble_control_plane(
    store: SqlStore,
    groups: GroupBackend,
    nodes: NodeBackend,
    clock: WallClock,
    storage: str,
    wake: threading.Event,
    lease: ServerLease,
    keys: Callable[[bool], Sequence[str]],
    *,
    ranks_may_outlive_ray: bool = False,
    monitors: MonitorBackend | None = None,
    storage_check: SharedStorageCheck | None = None,
    costs: CostService | None = None,
    config: SchedulerConfig | None = None,
    user_limits: UserLimits | None = None,
    closed: Sequence[str] = (),
    webhook_url: str | None = None,
    public_url: str = "",
    uids: range = DEFAULT_UIDS,
    isolate_admins: bool = False,
    trust_submitters: bool = False,
    cluster_problem: Callable[[], str | None] = lambda: None,
) -> ControlPlane:
    """Create a server's parts without starting them.

    - ``wake`` starts the next reconciler pass.
    - ``keys`` returns the keys for secrets.
    - ``ranks_may_outlive_ray``: nodes may be on other machines.
    - ``closed``: folders that only an admin's jobs may name.
    - ``uids``, ``isolate_admins``, ``trust_submitters``: see ``ProjectUsers``.
    - ``cluster_problem``: see ``ServerHealth``.
    - Without ``monitors`` or ``storage_check``, the reconciler skips that part of its work.
    """
    secrets = JobSecrets(store, FernetVault(keys))
    layout = build_storage_layout(storage)
    # ``require_marker`` raises if the storage is not mounted.
    bundles = BundleStore(layout.bundles, lambda: require_marker(store, storage))
    folder_of = layout.folder_of
    stored_checkpoints = StoredCheckpoints(lambda: require_marker(store, storage))
    costs = costs or CostService(store, clock)
    inventory = InventoryUpdater(store, stored_checkpoints, folder_of)
    storage_use = StorageUseService(store, clock, stored_checkpoints, folder_of)
    unix_users = ProjectUsers(store, layout, uids, isolate_admins, trust_submitters)
    references = DataReferences(store, layout)
    service = JobService(store, clock, wake, secrets, costs)
    validator = SpecValidator(
        store,
        clock,
        costs=costs,
        stored=stored_checkpoints,
        inventory=inventory,
        inputs=InputChecks(layout, one_machine=not ranks_may_outlive_ray),
        references=references,
        bundles=bundles,
        layout=layout,
        closed=(storage, *closed),
    )
    submission = SubmissionService(
        service,
        validator,
        store,
        clock,
        wake,
        secrets=secrets,
        user_limits=user_limits,
        choose_user=unix_users.choose_user,
    )
    observer = ClusterObserver(
        store,
        groups,
        nodes,
        secrets,
        config or SchedulerConfig(),
        clock,
        folder_of,
        find_blocked=unix_users.find_blocked,
    )
    node_service = NodeService(store.nodes, nodes, clock, wake)
    drills = DrillService(service, references, node_service, clock, groups, wake)
    projects = ProjectService(store, wake, layout, unix_users, FernetVault(keys))
    reconciler = Reconciler(
        store,
        groups,
        nodes,
        clock,
        layout,
        wake,
        lease,
        secrets,
        inventory.refresh_after_attempt,
        ranks_may_outlive_ray=ranks_may_outlive_ray,
        node_pass=NodePass(store.nodes, monitors, clock, wake, storage=storage_check),
        config=config,
        with_user=unix_users.with_user,
        find_blocked=unix_users.find_blocked,
        cost_pass=CostPass(store, costs),
    )
    services = UseCases(
        jobs=service,
        validator=validator,
        submission=submission,
        planner=JobPlanner(validator, observer, store, clock),
        checkpoints=CheckpointService(
            service, references, store, clock, stored_checkpoints, inventory
        ),
        deletion=DeletionService(
            service, references, store, clock, stored_checkpoints, folder_of, inventory, storage_use
        ),
        storage_use=storage_use,
        drills=drills,
        inspection=LiveJobService(service, groups, clock),
        nodes=node_service,
        bundles=bundles,
        layout=layout,
        clock=clock,
        costs=costs,
        health=ServerHealth(store, reconciler, clock, cluster_problem),
        use_ticket=store.accounts.use_ticket,
        audit=store.audit.page,
        ownership=OwnershipService(store.projects),
        users=UserService(store.accounts, clock, unix_users.refuse_exposure),
        projects=projects,
        targets=TargetService(store.outbox, FernetVault(keys), clock, webhook_url, public_url),
        status=StatusService(store, node_service, unix_users, clock),
    )
    return ControlPlane(services, reconciler, lease, store, clock)


@contextmanager
def run_control_plane(
    settings: ServerSettings,
    nodes: int | None = None,
    gpus_per_node: int | None = None,
    port_guards: Sequence[int] = (),
    *,
    adopts_storage: bool = False,
    say: Callable[[str], None] = lambda _: None,
    provider: ClusterProvider | None = None,
) -> Iterator[ControlPlane]:
    """Run a server's parts until the context ends.

    This upgrades the database, and starts an embedded cluster unless one runs or the settings name
    another. That cluster keeps running afterwards. If another server takes over, this process gets
    SIGTERM, and the context ends with SettingsError.

    ``nodes``, ``gpus_per_node``: the size of the embedded cluster. ``port_guards``: sockets that it
    keeps open, so that no job can take the server's port. ``adopts_storage``: remember the storage
    for later commands. ``say`` gets sentences for the user. ``provider``: a cluster that the
    caller has started on this machine, in place of the embedded one.
    Raises SettingsError, Unavailable.
    """
    problem = StoredCheckpoints().explain_unusable(settings.storage)
    if problem is not None:
        raise SettingsError(f"{problem}", field="storage")
    restrict_storage(settings.storage)  # close it to the machine's other users
    clock = SteadyClock()
    name_of_cluster = cluster_name(settings)
    with ExitStack() as stack:
        stack.enter_context(lock_database(settings.database_url))
        upgrade_database(settings)
        if settings.ray_address is None:
            end_cluster_at_other_host(settings, say)
        engine = open_engine(settings.database_url)
        stack.callback(engine.dispose)
        require_same_cluster(engine, name_of_cluster)

        store = SqlStore(engine)
        require_home(store, settings.storage, say)
        if adopts_storage or settings.cluster_host or load_storage(settings.state_dir):
            is_default = settings.storage == settings.default_storage
            save_storage(settings.state_dir, "" if is_default else settings.storage)
        # From here on, the server opens each job's folder with the rights of that job's Unix user.
        stack.enter_context(acting_as_job_users(JobUsers(store.projects).find))

        wake = threading.Event()
        connection = connect_cluster(
            provider or _choose_cluster_provider(settings, nodes, gpus_per_node, port_guards),
            namespace=f"ks-{store.installation()}",
            log=settings.state_dir / "driver-up.log",
            wake=wake,
        )
        cluster = stack.enter_context(connection)
        # Only now, so that a mistyped address is not recorded as the jobs' cluster.
        lease = take_lease(engine, name_of_cluster, lambda: os.kill(os.getpid(), signal.SIGTERM))
        control = _assemble_for_ray(settings, store, lease, cluster, clock, wake)
        control.services.targets.save_setting()
        stack.enter_context(run_control_loops(control, settings.keep_days))
        dispatcher = NotificationDispatcher(store.outbox, control.services.targets, clock)
        stack.enter_context(dispatcher.sending())
        yield control
    if lease.is_lost:
        raise SettingsError(
            "another server has taken over this database or its jobs, so this one has stopped. "
            "The jobs keep running. Run only one server"
        )


def _choose_cluster_provider(
    settings: ServerSettings,
    nodes: int | None,
    gpus_per_node: int | None,
    port_guards: Sequence[int],
) -> ClusterProvider:
    """Return the Ray cluster that the settings name, else an embedded one of this size."""
    if settings.ray_address:
        return ExistingCluster(settings.ray_address)
    return EmbeddedCluster(
        settings.state_dir,
        nodes,
        gpus_per_node,
        settings.local_labels,
        port_guards,
        settings.cluster_host,
    )


def _assemble_for_ray(
    settings: ServerSettings,
    store: SqlStore,
    lease: ServerLease,
    cluster: RayCluster,
    clock: WallClock,
    wake: threading.Event,
) -> ControlPlane:
    """Create a server's parts from its settings, with a Ray cluster behind all backends."""
    is_embedded = settings.ray_address is None
    return assemble_control_plane(
        store=store,
        groups=cluster.groups,
        nodes=cluster,
        clock=clock,
        storage=settings.storage,
        wake=wake,
        lease=lease,
        keys=partial(secrets_keys, settings),
        ranks_may_outlive_ray=bool(settings.ray_address or settings.cluster_host),
        monitors=make_monitor_client(cluster, settings),
        storage_check=SharedStorageCheck(
            settings.storage, cluster.monitors.prove_storage, is_embedded
        ),
        costs=CostService(store, clock, settings.prices, settings.currency),
        config=settings.scheduler_config,
        uids=settings.uids,
        user_limits=settings.user_limits,
        isolate_admins=settings.isolate_admins,
        trust_submitters=settings.trust_submitters,
        closed=[str(settings.state_dir), "/proc", "/dev"],
        webhook_url=settings.webhook_url.get_secret_value() if settings.webhook_url else None,
        public_url=settings.public_url or "",
        cluster_problem=lambda: cluster.problem,
    )


@contextmanager
def run_control_loops(control: ControlPlane, keep_days: float | None) -> Iterator[None]:
    """Run the threads for the control loops, retention and sizes until the context ends."""
    with ExitStack() as stack:
        retention = RetentionLoop(
            control.services.deletion,
            control.store,
            control.services.bundles,
            control.clock,
            keep_days,
        )
        stack.enter_context(retention.running(STOP_S))
        stack.enter_context(control.services.storage_use.measuring(STOP_S))
        stack.callback(control.reconciler.stop, STOP_S)
        control.reconciler.start()
        yield
