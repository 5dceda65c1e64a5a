"""A control plane over the real store and a simulated cluster without faults."""

import threading
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cryptography.fernet import Fernet

from orchestrator.costs.rules.prices import Price
from orchestrator.costs.service import CostPass, CostService
from orchestrator.database.leases import take_lease
from orchestrator.database.vault import FernetVault
from orchestrator.jobs.loop.reconciler import Reconciler
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.service.deletion import DeletionService
from orchestrator.jobs.service.inventory import InventoryUpdater
from orchestrator.jobs.service.live_jobs import DrillService
from orchestrator.jobs.service.observer import ClusterObserver
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.secrets import JobSecrets
from orchestrator.jobs.service.service import JobService
from orchestrator.jobs.service.storage_use import StorageUseService
from orchestrator.jobs.service.submission import SubmissionService
from orchestrator.jobs.service.validation import InputChecks, SpecValidator
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.service.nodes import NodeService
from orchestrator.notifications.rules import NotificationTarget
from orchestrator.scheduling.model import SchedulerConfig
from orchestrator.scheduling.service import JobPlanner
from orchestrator.storage.bundles import BundleStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from tests.orchestrator.make import ROOTS, spec
from tests.simulation.clock import Dice, SimClock, at_once
from tests.simulation.cluster import SimCluster

KEY = Fernet.generate_key().decode()
TRAIN = {"command": ["train", "20"]}


class SimulatedPlane:
    """A control plane without its thread. The test runs the reconciler's passes."""

    def __init__(self, store: SqlStore, folder: Path, prices: Sequence[Price] = ()) -> None:
        self.store, self.clock, self.wake = store, SimClock(), threading.Event()
        store.outbox.save_setting_target(NotificationTarget("webhook_url", "*", (), "https", "sealed", 0.0))
        self.cluster = SimCluster(self.clock, Dice(1, faults=False), nodes=1)
        self.secrets = JobSecrets(store, FernetVault(lambda make: (KEY,)))
        self.inventory = InventoryUpdater(store, self.cluster.storage, lambda job: job.id)
        self.costs, self.folder = CostService(store, self.clock, prices), folder
        stored = StoredCheckpoints()
        self.bundles = BundleStore(str(folder / "bundles"))
        references = DataReferences(store, ROOTS)

        def folder_of(job: Job) -> str:
            return str(folder / job.id)

        self.service = JobService(store, self.clock, self.wake, self.secrets, self.costs)
        self.validator = SpecValidator(
            store,
            self.clock,
            costs=self.costs,
            stored=stored,
            inventory=self.inventory,
            inputs=InputChecks(ROOTS, one_machine=True),
            references=references,
            bundles=self.bundles,
            layout=ROOTS,
            closed=["/storage"],
        )
        self.submission = SubmissionService(self.service, self.validator, store, self.clock, self.wake, secrets=self.secrets)
        observer = ClusterObserver(store, self.cluster, self.cluster, self.secrets, SchedulerConfig(), self.clock, folder_of)
        self.planner = JobPlanner(self.validator, observer, store, self.clock)
        storage_use = StorageUseService(store, self.clock, stored, folder_of)
        self.deletion = DeletionService(self.service, references, store, self.clock, stored, folder_of, self.inventory, storage_use)
        self.node_service = NodeService(store.nodes, self.cluster, self.clock, self.wake)
        self.drills = DrillService(self.service, references, self.node_service, self.clock, self.cluster, self.wake)
        self.lease = take_lease(store._engine, "cluster")
        self.restart()

    def restart(self) -> None:
        """Forget what the loops keep in memory."""
        self.loop = self.reconciler()

    def reconciler(self, **changes: Any) -> Reconciler:
        """Another one beside ``loop``, for the same lease."""
        parts = {"store": self.store, "secrets": self.secrets, "submit": at_once, "settle": self.inventory.refresh_after_attempt} | changes
        parts["cost_pass"] = CostPass(self.store, self.costs)
        return Reconciler(
            groups=self.cluster, nodes=self.cluster, clock=self.clock, layout=ROOTS, wake=self.wake, lease=self.lease, **parts
        )

    def submit(self, **changes: Any) -> Job:
        self.clock.at += 1
        return self.submission.submit(spec(**{**TRAIN, **changes}), None, "")[0]

    def store_bundle(self, sha256: str) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        archive = self.folder / "code.zip"
        zipfile.ZipFile(archive, "w").close()
        self.bundles.store(sha256, archive)

    def run_passes(self, times: int = 1, seconds: float = 1) -> None:
        for _ in range(times):
            self.clock.at += seconds
            self.cluster.advance()
            self.loop.once()
