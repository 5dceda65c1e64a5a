"""One simulated run: users, faults and the real control loop over the real store, then a calm in which everything must end."""

import math
import threading
from collections.abc import Callable
from contextlib import closing
from functools import cache
from typing import Any

from sqlalchemy import Engine

from orchestrator.costs.service import CostService
from orchestrator.database.engine import open_engine
from orchestrator.database.leases import ServerLease, take_lease
from orchestrator.database.schema import upgrade_schema
from orchestrator.database.vault import FernetVault
from orchestrator.errors import RefusedError, Unavailable
from orchestrator.jobs.loop.reconciler import Reconciler
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import AttemptState, JobState, StopCause
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.service.deletion import DeletionService
from orchestrator.jobs.service.inventory import InventoryUpdater
from orchestrator.jobs.service.observer import ClusterObserver
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.secrets import JobSecrets
from orchestrator.jobs.service.service import JobService
from orchestrator.jobs.service.storage_use import StorageUseService
from orchestrator.jobs.service.submission import SubmissionService
from orchestrator.jobs.service.validation import InputChecks, SpecValidator
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.service.node_pass import NodePass
from orchestrator.scheduling.model import SchedulerConfig
from orchestrator.scheduling.service import JobPlanner
from orchestrator.storage.bundles import BundleStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from tests.simulation.audit import Audit
from tests.simulation.checks import CheckedStore, Violation, check_labels, check_lost_steps, check_verdict
from tests.simulation.clock import Crash, Dice, JumpyClock, SimClock, at_once
from tests.simulation.cluster import SimCluster
from tests.simulation.group import CHECKPOINT_EVERY, SLOW_FENCE_S
from tests.simulation.leftovers import SEARCH_INTERVAL_S
from tests.simulation.monitors import SimMonitors
from tests.simulation.storage import SLOWEST_S

ROUNDS = 45  # with faults
CALM_S = 3 * 3600.0  # within which everything must have ended
ENDLESS = 1_000_000  # steps of a job that ends only by being cancelled
SUSPEND_S = 1200.0  # within which a job must be at rest whose suspension was asked for before the calm
CANCEL_S = 200.0  # within which a job must have ended that was cancelled before the calm
LONGEST_STRIDE_S = 30.0
ROOTS = StorageLayout("/storage/jobs", "/storage/bundles")
FAILS = ("kill", "kill", "hang", "bug")
TROUBLES = ("stuck", "stuck", "stuck", "gpu", "gpu", "shutdown", "shutdown", "leak", "drift", "full", "change", "processes", "power")
SLOW_FAULTS = ("flip", "slow", "full")  # they show only in a job that trains undisturbed
CHANGES = ({"priority": 30}, {"priority": 70}, {"restart.max_infrastructure": 1}, {"restart.max_user_errors": 3})


@cache
def _engines() -> tuple[Engine, Engine]:
    migrated = open_engine("sqlite://")
    upgrade_schema(migrated)
    return migrated, open_engine("sqlite://")


def _empty_database() -> Engine:
    """Copying is faster than migrating, and a reused engine keeps its compiled statements."""
    migrated, engine = _engines()
    with closing(migrated.raw_connection()) as source, closing(engine.raw_connection()) as target:
        source.backup(target.driver_connection)
    return engine


class Run:
    """A simulated cluster with two real servers, driven by one seed. A new run takes the database from the one before."""

    def __init__(self, seed: int, nodes: int | None = None, cuts_off: bool = False) -> None:
        self.rules = SchedulerConfig("least_run_time" if seed % 4 == 2 else "fifo")
        self.dice, self.clock = Dice(seed), SimClock()
        self.outages = Dice(seed + 10**6)  # of the storage
        self.troubles = Dice(seed + 2 * 10**6)
        self.storm = seed % 3 == 2  # mostly nodes fail, so that jobs live long enough to change them several times
        self.framework = "pytorch" if seed % 2 else "plain"  # with imports, jobs get reserves
        self.cluster = SimCluster(self.clock, self.dice, nodes=nodes or (5 if self.storm else self.dice.random.randint(1, 4)))
        self.cluster.cuts_off |= cuts_off or self.storm
        self.engine = _empty_database()
        self.store: Any = CheckedStore(SqlStore(self.engine), self.dice, self.cluster.storage, self.cluster.left_of)
        self.cluster.saved_attempt = self.store.saved_attempt
        self.audit = Audit(self.store.ledger, self.cluster, lambda: any(clock.skew for clock in self.clocks))
        self.store.saved = self.audit.saved
        self.wake = threading.Event()
        self.secrets = JobSecrets(self.store, FernetVault(lambda make: ()))
        ids = iter(range(10**6))
        self.inventory = InventoryUpdater(self.store, self.cluster.storage, lambda job: job.id)
        stored = StoredCheckpoints()
        references = DataReferences(self.store, ROOTS)
        costs = CostService(self.store, self.clock)
        self.service = JobService(self.store, self.clock, self.wake, self.secrets, costs)
        validator = SpecValidator(
            self.store,
            self.clock,
            costs=costs,
            stored=stored,
            inventory=self.inventory,
            inputs=InputChecks(ROOTS, one_machine=True),
            references=references,
            bundles=BundleStore(ROOTS.bundles),
            layout=ROOTS,
        )
        self.submission = SubmissionService(
            self.service,
            validator,
            self.store,
            self.clock,
            self.wake,
            secrets=self.secrets,
            new_id=lambda: f"job-{next(ids):012d}",
        )
        storage_use = StorageUseService(self.store, self.clock, stored, lambda job: job.id)
        self.deletion = DeletionService(
            self.service, references, self.store, self.clock, stored, lambda job: job.id, self.inventory, storage_use
        )
        observer = ClusterObserver(self.store, self.cluster, self.cluster, self.secrets, SchedulerConfig(), self.clock, lambda job: job.id)
        self.planner = JobPlanner(validator, observer, self.store, self.clock)
        self.wakes_at = [0.0, 0.0]  # of each server; until then it sleeps
        self.clocks = [JumpyClock(self.clock), JumpyClock(self.clock)]  # of the servers
        self.monitors = SimMonitors(self.cluster)
        self.watch_health(False)
        self.cluster.in_between = self._in_between
        self.nested = False
        self.serving: int | None = None  # the server whose pass waits for Ray when others get in between
        self.jobs: list[str] = []
        self.user_errors: set[str] = set()
        self.storm_resources: dict[str, Any] = {}  # what each job of a storm also asks for

    def watch_health(self, is_watched: bool = True) -> None:
        """Start servers that cordon and drain by the nodes' monitors, or else by the sets of the cluster."""
        self._is_watched = is_watched
        self.cluster.read_fault = self.monitors.poll_now if is_watched else lambda node: None
        self.servers: dict[int, tuple[ServerLease, Reconciler]] = {}  # those that run

    def new_server(self, which: int) -> tuple[ServerLease, Reconciler]:
        node_pass = NodePass(self.store.nodes, self.monitors, self.clock, self.wake, at_once) if self._is_watched else None
        lease = take_lease(self.engine, "cluster")
        reconciler = Reconciler(
            self.store, self.cluster, self.cluster, self.clocks[which], ROOTS, self.wake, lease, self.secrets,
            self.inventory.refresh_after_attempt, submit=at_once,
            ranks_may_outlive_ray=self.cluster.cuts_off, monotonic=self.clock.now, node_pass=node_pass, config=self.rules,
        )  # fmt: skip
        return lease, reconciler

    def wait(self, seconds: float, until: Callable[[], object] = lambda: False, stride_s: float = 1.0) -> bool:
        """Let time pass with one server, and return whether ``until`` came true.

        Strides grow while no group changes its phase, so an hour is cheap. ``stride_s``: the shortest.
        """
        end, changed_at, phases = self.clock.at + seconds, self.clock.at, None
        while self.clock.at < end:
            moment_s = min(max(1, (self.clock.at - changed_at) // 3 - 2), LONGEST_STRIDE_S)
            self.clock.at = min(end, self.clock.at + max(stride_s, moment_s))
            self.cluster.advance(moment_s)
            self.run_server_passes(asleep=1)
            self.check_invariants()
            if until():
                return True
            before, phases = phases, [(key, group.report.generation, group.report.phase) for key, group in self.cluster.groups.items()]
            changed_at = changed_at if phases == before else self.clock.at
        return False

    def run_random_faults(self) -> None:
        """Faults for a while, then calm until everything has ended; raises Violation."""
        if self.dice.seed % 7 == 6:
            self.cluster.flaws[self.cluster.node_ids[0]] = "crash" if self.dice.seed % 4 else "slow"
        if self.dice.seed % 21 == 5:  # a storm has free nodes to try
            self.cluster.flaws[self.troubles.random.choice([1, "node1"])] = "slow"
        self.watch_health(self.dice.seed % 5 == 3)
        if self.dice.seed % 12 == 11 and not self.cluster.labels:
            self._start_quietly(SLOW_FAULTS[self.dice.seed // 12 % len(SLOW_FAULTS)])
        elif self.storm or self.dice.seed % 4 == 0:
            self._start_with_a_checkpoint()
        if self.dice.seed % 4 == 0:
            self.cluster.storage.write_s = self.cluster.storage.read_s = SLOWEST_S if self.dice.seed % 8 else 100
        for _ in range(ROUNDS):
            self.clock.at += self.dice.between(0.05, 6)
            self.cluster.advance()
            if self.storm:
                self._storm()
            if not self.storm or self.dice.fault(0.3):
                self._user()
                self._accident()
            self._trouble()
            self._slow_storage()
            self.run_server_passes()
            self.check_invariants()
            if self.troubles.fault(0.03):
                self._linger()
        self._calm()
        self.audit.finish()

    # who does what

    def _start_with_a_checkpoint(self) -> None:
        """Give the first faults a state to harm."""
        self.dice.faults = False
        (self._storm if self.storm else self._submit)()
        self.wait(40, lambda: self.job(self.jobs[0]).checkpoint_step, stride_s=4)
        self.dice.faults = True
        for group in self.cluster.groups.values():
            for agent in group.reserved:
                agent.network_s = self.dice.random.choice([agent.network_s, SLOW_FENCE_S])

    def _start_quietly(self, fault: str) -> None:
        """Train with one fault until KeepStep reacts, so that the storm hits that reaction."""
        self.dice.faults = False
        flaws, self.cluster.flaws = self.cluster.flaws, {}
        spec = {"name": "quiet", "framework": self.framework, "command": ["train", str(ENDLESS if fault in ("slow", "full") else 150)]}
        self.submit(spec | {"resources": {"nodes": 3}})
        job_id = self.jobs[0]
        self._wait("a healthy job trains", lambda: (self.job(job_id).step or 0) > 30)
        group = self.cluster.groups[job_id, 1]
        match fault:
            case "flip":
                group.bit_flips(1)
                self._wait("a flipped bit rolls back", lambda: self.job(job_id).protection.rollbacks)
            case "slow":
                self.cluster.flaws[group.agents[1].node_id] = "slow"
                self._wait("a job leaves a slow node", lambda: self.job(job_id).scheduling.node_history.avoided)
            case "full":
                self.cluster.storage.full.add(job_id)
                self._wait("overdue checkpoints warn", lambda: self.job(job_id).save_lag.overdue_since)
        self.cluster.flaws |= flaws
        self.dice.faults = True

    def _wait(self, rule: str, holds: Callable[[], object]) -> None:
        if not self.wait(1200, holds, stride_s=3):
            raise Violation(rule)

    def _linger(self) -> None:
        """Leave all faults as they are, for long enough that limits expire and slow transfers end."""
        self.dice.faults = False
        end = self.clock.at + self.troubles.random.choice([350, 1.2 * SLOWEST_S])
        while self.clock.at < end:
            self.clock.at += LONGEST_STRIDE_S
            self.cluster.advance(LONGEST_STRIDE_S / 2)
            self.run_server_passes(asleep=1)
            self.check_invariants()
        self.dice.faults = True

    def _slow_storage(self) -> None:
        if self.outages.fault(0.02):
            storage = self.cluster.storage
            storage.write_s, storage.read_s = self.outages.random.choices([0, 10, 100, SLOWEST_S], k=2)

    def _storm(self) -> None:
        random, cluster = self.dice.random, self.cluster
        if len(self.jobs) < 6 and sum(not self.job(job_id).state.final for job_id in self.jobs) < 2:
            resources = {"nodes": random.randint(1, 3), "min_nodes": 1, "spare_nodes": random.randint(0, 1)} | self.storm_resources
            command = ["train", str(random.choice([250, ENDLESS])), random.choice(["elastic", "elastic", "sharded", "replicated"])]
            self.submit({"name": "storm", "framework": self.framework, "command": command, "resources": resources})
        for nodes in (cluster.down, cluster.draining):
            nodes -= {node for node in sorted(nodes) if self.dice.fault(0.1)}
            nodes |= {random.choice(cluster.node_ids)} if self.dice.fault(0.06) else set()
        self._unplug()
        if self.dice.fault(0.01):  # the switch fails
            cluster.unplugged = dict.fromkeys(cluster.node_ids, self.clock.now()) | cluster.unplugged
        for key in sorted(cluster.groups) if self.dice.fault(0.02) else ():  # the head does
            cluster.vanish(key)

    def _unplug(self) -> None:
        cluster = self.cluster
        cluster.unplugged = {node: since for node, since in cluster.unplugged.items() if not self.dice.fault(0.25)}
        if cluster.cuts_off and self.dice.fault(0.12):  # the first node flaps
            cluster.unplugged.setdefault(self.dice.random.choice([cluster.node_ids[0], *cluster.node_ids]), self.clock.now())

    def _user(self) -> None:
        if len(self.jobs) < 5 and self.dice.random.random() < 0.15:
            self._submit()
        if self.jobs and self.dice.fault(0.03):
            self._cancel(self.dice.random.choice(self.jobs))
        if self.jobs and self.dice.fault(0.12):
            self._pause(self.dice.random.choice(self.jobs))
        if self.jobs and len(self.jobs) < 7 and self.dice.fault(0.1):
            self._retry(self.dice.random.choice(self.jobs))

    def _submit(self) -> None:
        random = self.dice.random
        nodes, script = random.randint(1, len(self.cluster.node_ids)), random.sample(["elastic", "elastic", "sharded", "", ""], 2)
        self.submit({
            "name": f"job {len(self.jobs)}",
            "framework": self.framework,
            "command": ["train", str(ENDLESS if random.random() < 0.3 else random.randint(10, 200)), *filter(None, script)],
            "resources": {
                "nodes": nodes,
                "min_nodes": random.randint(1, nodes),
                "spare_nodes": random.choice([0, 0, 1]),
                "cpus_per_node": random.choice([1, 2, 4]),
                "processes_per_node": random.randint(1, 2),
            },
            "restart": {"max_infrastructure": random.choice([0, 2, 20]), "max_user_errors": random.choice([0, "auto", 2])},
            "timeouts": {"run_hours": random.choice([None, None, 0.05])},
            "priority": random.choice([50, 50, 70]),
            "preemptible": random.choice(["auto", "auto", True, False]),
        })  # fmt: skip

    def submit(self, spec: dict[str, Any]) -> None:
        spec = spec | {"checkpoint": {"every_steps": CHECKPOINT_EVERY}}
        try:
            self.jobs.append(self.submission.submit(JobSpec.model_validate(spec), None, "")[0].id)
        except Unavailable:
            return

    def _cancel(self, job_id: str) -> None:
        try:
            self.service.cancel(job_id, self.dice.random.choice([None, 0.0, 10.0]))
        except RefusedError as refused:
            if refused.code != "job_is_final":
                raise

    def _pause(self, job_id: str) -> None:
        """Suspend or resume, whatever it is at."""
        try:
            self.dice.random.choice([self.service.suspend, self.service.resume])(job_id)
        except RefusedError as refused:
            if refused.code not in ("job_is_final", "job_is_cancelling"):
                raise

    def _retry(self, job_id: str) -> None:
        """Retry twice, like a client that got no response."""
        parent = self.job(job_id)
        try:
            (child, created), (again, second) = self.submission.retry(job_id), self.submission.retry(job_id)
        except RefusedError as refused:
            if refused.code != "job_not_final":
                raise
            return
        if second or again.id != child.id:
            raise Violation(f"one retry at a time: {child.id} and {again.id}")
        stored = [checkpoint for checkpoint in self.store.checkpoints(job_id, 200, None)[0] if not checkpoint.ruined]
        if stored and (child.origin is None or child.origin.step != stored[0].step or child.origin.job_id != parent.id):
            raise Violation(f"a retry starts from the newest checkpoint: {child.origin}, not {stored[0].step}")
        if created:
            self.jobs.append(child.id)

    def _accident(self) -> None:
        random, now, cluster = self.dice.random, self.clock.now(), self.cluster
        if self.outages.fault(0.01):
            cluster.storage.away_until = now + self.outages.random.choice([5, 70, 400])
        if self.dice.fault(0.03):
            cluster.silent_until = now + random.choice([1, 10, 90])
        if self.dice.fault(0.04):
            node = random.choice(cluster.node_ids)
            cluster.down ^= {node}
        if self.dice.fault(0.04):
            cluster.draining ^= {random.choice(cluster.node_ids)}
        self._unplug()
        keys = sorted(cluster.groups)
        if keys and self.dice.faults and int(now) % 7 == 0:
            cluster.groups[keys[0]].gets_nan()
        if not keys or not self.dice.fault(0.3):
            return
        key = random.choice(keys)
        group = cluster.groups[key]
        if int(now * 1000) % 8 == 0:  # it draws no number, so the other faults of a seed stay
            group.bit_flips(-1)
        match random.choice(["rank", "rank", "rank", "memory", "memory", "agent", "vanish", "silent", "coordinator"]):
            case "rank":
                how = random.choice(FAILS)
                if how == "bug":
                    self.user_errors.add(key[0])
                group.rank_fails(how, now)
            case "memory":  # which is noticed when a rank fails
                group.memory_fails(random.choice(["wipe", "damage"]))
                group.rank_fails("kill", now)
            case "agent":
                group.agent_dies(now, back_in=random.choice([0.5, 5, 100]))
            case "vanish":
                cluster.vanish(key)
            case "silent":
                group.silent_until = now + random.choice([1, 8, 120])
            case "coordinator":
                group.coordinator.dies(now, back_in=random.choice([1, 5, 60]), forgets=random.random() < 0.5)

    def _trouble(self) -> None:
        """Inject a fault of long runs. They have their own dice."""
        random, now, storage = self.troubles.random, self.clock.now(), self.cluster.storage
        groups = [group for _, group in sorted(self.cluster.groups.items()) if group.placed]
        for node in sorted(self.cluster.shutdowns.keys() & self.cluster.down):
            if self.troubles.fault(0.3):
                self.cluster.restart(node)
        if not groups or not self.troubles.fault(0.15):
            return
        group = random.choice(groups)
        match random.choice(TROUBLES):
            case "stuck":
                group.rank_gets_stuck(random.randrange(len(group.agents)), until=now + random.choice([20, 100, math.inf]))
                group.rank_fails(random.choice(["kill", "hang"]), now)
            case "gpu":
                node = random.choice(group.agents).node_id
                self.cluster.flaws[node] = "dead gpu"
                self.cluster.draining.add(node)
                self.monitors.xid(node)
            case "shutdown":  # often with too little time
                self.cluster.terminate(random.choice(group.agents).node_id, random.choice([5, 30, 200]))
            case "leak":
                group.leaks(now)
            case "drift":
                for position in range(len(group.agents)):
                    group.bit_flips(position)
            case "full":
                storage.full ^= {group.spec.job_id}
            case "change":
                self._change(group.spec.job_id)
            case "processes":  # all of KeepStep's
                self.servers.clear()
                for key in sorted(self.cluster.groups):
                    self.cluster.vanish(key)
            case "power":  # and the storage is mounted late
                self.cluster.vanish(group.key)
                storage.away_until = now + 40

    def _change(self, job_id: str) -> None:
        try:
            self.service.change(job_id, self.troubles.random.choice(CHANGES))
        except RefusedError as refused:
            if refused.code not in ("job_is_final", "job_is_cancelling"):
                raise

    def _in_between(self) -> None:
        """While one pass waits for Ray: another reconciler makes a whole pass, or a user cancels."""
        if self.nested or not self.dice.faults:
            return
        self.nested = True
        try:
            if self.dice.fault(0.15):
                asleep = self.serving if self.dice.fault(0.5) else None
                self.clock.at += self.dice.between(2.5, 4)
                self.run_server_passes(asleep)
            if self.jobs and self.dice.fault(0.06):
                self._cancel(self.dice.random.choice(self.jobs))
            if self.jobs and self.dice.fault(0.1):
                self._pause(self.dice.random.choice(self.jobs))
        finally:
            self.nested = False

    def run_server_passes(self, asleep: int | None = None) -> None:
        """Each server makes a pass, unless it sleeps. A sleeping server may lose its lock, so the other one can start."""
        for which in self.dice.random.sample((0, 1), 2):
            if which == asleep:
                continue
            if self.dice.fault(0.04):
                self.wakes_at[which] = self.clock.now() + self.dice.between(1, 30)
            if self.dice.fault(0.1 if self.storm else 0.02):
                self.clocks[which].skew = self.dice.random.choice([-3600.0, -30.0, 0.0, 30.0, 3600.0])
            other = 1 - which
            is_lock_free = other not in self.servers or other == asleep or self._is_asleep(other)
            if not self._is_asleep(which) and (which in self.servers or is_lock_free):
                self._serve(which)

    def _is_asleep(self, which: int) -> bool:
        return self.dice.faults and self.clock.now() < self.wakes_at[which]

    def _serve(self, which: int) -> None:
        if which not in self.servers:
            self.servers[which] = self.new_server(which)
        lease, loop = self.servers[which]
        if not self.nested:
            self.serving = which
        try:
            loop.once()
        except Unavailable:
            pass
        except Crash:
            self.servers.pop(which, None)
        if lease.is_lost:
            self.servers.pop(which, None)
        if loop.errors:
            raise Violation("the loop raises no unexpected error")

    # checks

    def check_invariants(self) -> None:
        if self.cluster.violations:
            raise Violation(self.cluster.violations[0])
        for (job_id, _), group in self.cluster.groups.items() if self.cluster.labels else ():
            check_labels(self.job(job_id), [self.cluster.labels[agent.node_id] for agent in group.reserved])

    def _calm(self) -> None:
        self.dice.faults = False
        self.cluster.down, self.cluster.unplugged, self.cluster.draining = set(), {}, set()
        self.cluster.silent_until = 0.0
        self.cluster.flaws.clear()
        self.cluster.shutdowns.clear()
        self.cluster.storage.full.clear()
        self.cluster.storage.write_s = self.cluster.storage.read_s = 0.0
        if self._is_watched:
            self.watch_health(False)  # as if an operator had returned every node
        for clock in self.clocks:
            clock.skew = 0.0
        for group in self.cluster.groups.values():
            group.silent_until = 0.0
            for agent in group.reserved:
                agent.stuck_until = 0.0
        for job in self.unfinished():
            if int(job.spec.command[1]) == ENDLESS:
                self._cancel(job.id)
        begun = self.clock.now()
        if not self.wait(CALM_S, lambda: self._has_settled(self.clock.now() - begun), stride_s=6):
            states = [f"{job.id} {job.state}/{job.reason}: {job.message}" for job in self.unfinished()]
            raise Violation(f"every job ends, and no group is left: {states} {sorted(self.cluster.groups)}")
        self._search_for_orphans()
        for job_id in self.jobs:
            job, attempts = self.job(job_id), self.store.attempts(job_id)
            check_verdict(job, attempts, job_id in self.user_errors)
            check_lost_steps(job, self.store.incidents(job_id, 1000, None)[0], self.cluster.storage)
            if any(attempt.state is not AttemptState.ENDED for attempt in attempts):
                raise Violation(f"no attempt outlives its job: {job_id}")

    def _has_settled(self, calm_s: float) -> bool:
        """Resume the suspended jobs, and return whether everything has ended."""
        unfinished = self.unfinished()
        for job in unfinished:
            if job.stop_cause is StopCause.CANCEL and calm_s > CANCEL_S:
                raise Violation(f"a cancelled job ends soon: {job.id} {job.state}/{job.reason}: {job.message}")
            if job.stop_cause is StopCause.SUSPEND and job.state is JobState.SUSPENDED:
                self.service.resume(job.id)
            elif job.stop_cause is StopCause.SUSPEND and calm_s > SUSPEND_S:
                raise Violation(f"a job stops soon after a suspend: {job.id} {job.state}/{job.reason}: {job.message}")
        return not (unfinished or self.cluster.groups or self.cluster.late)

    def _search_for_orphans(self) -> None:
        self.clock.at += SEARCH_INTERVAL_S
        for _ in range(10 * bool(self.cluster.leftovers.folders)):
            self.clock.at += 2
            self.run_server_passes()
        if self.cluster.leftovers.folders:
            raise Violation(f"no snapshot outlives its job: {[agent.spec.key for agent in self.cluster.leftovers.folders]}")

    def unfinished(self) -> list[Job]:
        jobs: list[Job] = self.store.open_jobs()[0]
        return jobs

    def job(self, job_id: str) -> Job:
        job = self.store.job(job_id)
        assert isinstance(job, Job)
        return job
