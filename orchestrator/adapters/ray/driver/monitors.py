"""Keeps one monitor actor on every worker and on the head, and polls it. Runs in the driver.

- The actors belong to the driver, so Ray ends them with it. They also end when the server no longer
  leads, and so stops asking.
- One thread talks to all of them and waits for none. ``reports`` only reads what has arrived.
"""

from __future__ import annotations

import logging
import statistics
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any

from orchestrator.adapters.ray.session import call_with_timeout
from orchestrator.core.nodes.names import HEAD, name_of_raylet
from orchestrator.errors import Unavailable
from workers.contract.health import CheckLevel, CheckResult, CheckStatus, HealthReport, WarmPolicy
from workers.health import machine_reports, storage_proof
from workers.health.admission import min_clock_offset
from workers.health.check_runner import checks_timeout_s, combine_rank_results, negotiate_rendezvous
from workers.health.checks import pairing
from workers.health.monitor import Answer, NodeMonitor, list_all_conditions
from workers.health.monitor_state import load_monitor_state
from workers.health.recording import Recording
from workers.health.rules import HealthConfig
from workers.health.tracking import HealthRules, make_warning
from workers.system.node_tasks import start_on_node

_log = logging.getLogger(__name__)
TICK_S = 0.5
RETRY_S = 2.0
STARTS_PER_TICK = 25  # so that Ray still starts jobs while a large cluster gets its monitors
UNWANTED_S = 60.0  # without a call to ``reports``
SILENT_S = 120.0  # then a monitor is replaced
RESTART_DELAYS_S = (0.0, 2.0, 10.0, 60.0)  # by failures in a row
RESPONSE_S = 30.0
SILENT = "MonitorSilent"
NAME_SHARED = "NameShared"
RayNodeListing = tuple[float, Sequence[Mapping[str, Any]]]


@dataclass(frozen=True)
class MonitorSettings:
    """The arguments of the last call to ``reports``. ``at``: monotonic."""

    config: HealthConfig
    storage: str
    memories: Mapping[str, str]
    recordings: Mapping[str, Recording]
    at: float


@dataclass
class MonitoredNode:
    """One start of a node, and its monitor. Times are monotonic."""

    name: str
    node_id: str
    address: str
    gpus: float
    start_at: float
    runs_jobs: bool = True
    actor: Any = None
    failures: int = 0
    asked_at: float | None = None  # of the open poll
    error: str | None = None  # with which it failed
    next_poll_at: float = 0.0
    silent_since: float | None = None  # the first poll that got no answer, across restarts
    number: int = -1  # of the newest answer
    report: HealthReport | None = None
    clock_offset_s: float | None = None
    listed_at: float = field(default_factory=time.time)  # Unix seconds


def common_offset(offsets: list[float]) -> float:
    """Return the offset that most machines share.

    It is not 0 if the wrong clock is the server's.
    """
    return statistics.median([0.0, *offsets]) if len(offsets) > 1 else 0.0


def report_machine(workers: Sequence[MonitoredNode]) -> HealthReport | None:
    """Return what the monitors of one name have found; None if none has answered."""
    reports = {worker.node_id: worker.report for worker in workers if worker.report is not None}
    if len(workers) == 1 or not reports:
        return workers[0].report
    merged = machine_reports.merge_reports(reports)
    since = workers[-1].listed_at  # a dead predecessor has not answered since
    if (
        len(
            {
                load_monitor_state(report.memory).real.boot_id
                for report in reports.values()
                if report.at > since and report.settled
            }
        )
        > 1
    ):
        message = "Different machines have this name, so they share cordons and faults"
        remedy = "Give each its own host name or --name."
        merged = replace(
            merged,
            conditions=(*merged.conditions, make_warning(NAME_SHARED, message, since, remedy)),
        )
    return replace(merged, settled=merged.settled and len(reports) == len(workers))


def pass_on_faults(gone: HealthReport, heir: HealthReport, rules: HealthRules) -> HealthReport:
    """Return a worker's report with the conditions of a sibling that has left.

    A latched fault must outlive its container.
    """
    memory = machine_reports.add_conditions(heir.memory, [gone.memory])
    return replace(
        heir,
        conditions=list_all_conditions(load_monitor_state(memory), rules),
        memory=memory,
        settled=False,
    )


class RayMonitors:
    """Runs and polls the nodes' monitor actors. Needs ``session.connect``.

    ``here``: the whole cluster runs on this machine, so its head needs no monitor of its own.

    ``listing`` returns ``RayNodes.listing``, which each reconciler pass renews. ``activity``: see
    IdleWorkers.
    """

    def __init__(
        self,
        listing: Callable[[], RayNodeListing],
        activity: threading.Event,
        here: bool,
        warm: WarmPolicy,
    ) -> None:
        self._listing = listing
        self._activity = activity
        self._here = here
        self._warm = warm
        self._wanted: MonitorSettings | None = None
        self._nodes: dict[str, MonitoredNode] = {}  # by id, oldest first; replaced, never changed
        self._machines: dict[str, list[MonitoredNode]] = {}  # the same by name
        self._listed_at = 0.0
        self._lock = threading.Lock()  # never held during a call to Ray
        threading.Thread(target=self._run, name="monitors", daemon=True).start()

    def reports(
        self,
        config: HealthConfig,
        storage: str,
        memories: Mapping[str, str],
        recordings: Mapping[str, Recording],
    ) -> dict[str, HealthReport]:
        self._wanted = MonitorSettings(config, storage, memories, recordings, time.monotonic())
        return {
            name: report
            for name, workers in self._machines.items()
            if (report := report_machine(workers)) is not None
        }

    def are_wanted(self) -> bool:
        """Return whether the server asks for reports, which only the leading one does."""
        return self._wanted is not None and time.monotonic() - self._wanted.at <= UNWANTED_S

    def clear(self, name: str, condition_type: str | None) -> HealthReport:
        reports = {}
        for node, actor in self._running(name):
            (cleared,) = _get([actor.clear.remote(time.time(), condition_type)], RESPONSE_S)
            self._accept(node, actor, cleared)
            reports[node.node_id] = cleared.report
        return machine_reports.merge_reports(reports)

    def check(self, name: str, level: CheckLevel) -> tuple[CheckResult, ...]:
        try:
            return machine_reports.merge_checks(
                self._check_worker(node, actor, level) for node, actor in self._running(name)
            )
        except Unavailable as error:
            return (CheckResult("monitor", CheckStatus.UNKNOWN, str(error)),)

    def _check_worker(
        self, node: MonitoredNode, actor: Any, level: CheckLevel
    ) -> tuple[CheckResult, ...]:
        # They may see each other's GPUs.
        workers = [worker for worker in self._machines.get(node.name, ()) if worker.gpus]
        use_gpus = bool(node.gpus) and all(map(_gpus_are_free, workers))
        try:
            (results,) = _get([actor.check.remote(level, use_gpus)], checks_timeout_s(self._config))
        except Unavailable as error:
            return (CheckResult("monitor", CheckStatus.UNKNOWN, str(error)),)
        return tuple(
            map(_excuse_gpu_failure, results)
            if use_gpus and not all(map(_gpus_are_free, workers))
            else results
        )

    def check_pair(self, pair: pairing.NodePair, use_gpus: bool) -> CheckResult:
        try:
            both = [self._running(name)[-1] for name in pair]
            offers = _get(
                [
                    actor.offer_all_reduce.remote(node.address, use_gpus and _gpus_are_free(node))
                    for node, actor in both
                ],
                RESPONSE_S,
            )
            if None in offers:
                return CheckResult(
                    pairing.NAME, CheckStatus.SKIPPED, "PyTorch is not installed on both nodes"
                )
            rendezvous = negotiate_rendezvous(*offers)
            ranks = [
                actor.all_reduce.remote(rendezvous, rank, node.address)
                for rank, (node, actor) in enumerate(both)
            ]
            return combine_rank_results(
                _get(ranks, self._config.check_timeout_seconds + RESPONSE_S)
            )
        except Unavailable as error:
            return CheckResult(pairing.NAME, CheckStatus.UNKNOWN, str(error))

    def prove_storage(self, node_id: str, url: str, nonce: str) -> str | None:
        """Return the node's ``storage_proof.respond``.

        A task does it, because jobs wait for this, and a new node has no monitor yet.
        """
        import ray

        call = start_on_node(node_id, storage_proof.respond_in_child, url, nonce)
        try:
            return ray.get(call, timeout=storage_proof.CHILD_S + RESPONSE_S)  # type: ignore[no-any-return]
        except ray.exceptions.RayError as error:
            ray.cancel(call)
            raise Unavailable(f"the node did not answer ({type(error).__name__})") from None

    @property
    def _config(self) -> HealthConfig:
        assert self._wanted is not None
        return self._wanted.config

    def _running(self, name: str) -> list[tuple[MonitoredNode, Any]]:
        """Return a machine's workers and their actors, once all have answered a poll.

        Skips the start delay. Raises Unavailable.
        """
        began = time.monotonic()
        while time.monotonic() - began < RESPONSE_S:
            workers = self._machines.get(name, ())
            if not workers and self._listed_at > began:
                raise Unavailable(
                    f"node {name} has no monitor: it has left the cluster, "
                    "or is the head of a local cluster"
                )
            with self._lock:
                if workers and all(node.number >= 0 for node in workers):
                    return [(node, node.actor) for node in workers]
                for node in workers:
                    if not node.failures:
                        node.start_at = 0.0
            time.sleep(0.05)
        raise Unavailable(
            f"the monitor of node {name} did not start within {RESPONSE_S:g} s; try again"
        )

    # the polling thread

    def _run(self) -> None:
        while True:
            wanted = self._wanted
            time.sleep(TICK_S if wanted is None else min(TICK_S, wanted.config.poll_seconds))
            try:
                if self._wanted is not None:
                    self._tick(self._wanted, time.monotonic())
            except Exception:
                _log.exception("polling the node monitors failed; retrying")
                time.sleep(RETRY_S)

    def _tick(self, wanted: MonitorSettings, now: float) -> None:
        listed_at, listed = self._listing()
        if not self.are_wanted():
            self._keep({})
        elif listed_at > self._listed_at:
            self._keep(self._living(listed, now + wanted.config.start_delay_seconds))
            self._listed_at = listed_at
        nodes = self._nodes.values()
        idle = [node for node in nodes if node.actor is None]
        due = [
            node
            for node in idle
            if now >= node.start_at or (node.name in wanted.recordings and not node.failures)
        ]
        for node in due[: 1 if self._here else STARTS_PER_TICK]:
            self._start(node, wanted)
        common_s = common_offset(
            [node.clock_offset_s for node in nodes if node.clock_offset_s is not None]
        )
        for node in nodes:
            self._mark_if_silent(node, wanted, now)
            actor = node.actor
            asked_at = node.asked_at
            if node.error is not None or (asked_at is not None and now - asked_at > SILENT_S):
                _log.warning(
                    "replacing the monitor of node %s: %s",
                    node.name,
                    node.error or "it does not answer",
                )
                self._end(node)
            elif actor is not None and asked_at is None and now >= node.next_poll_at:
                self._poll(node, actor, wanted, common_s)

    def _living(
        self, nodes: Sequence[Mapping[str, Any]], start_at: float
    ) -> dict[str, MonitoredNode]:
        listed = {raw["NodeID"]: raw for raw in nodes if raw["Alive"]}
        living = {node_id: node for node_id, node in self._nodes.items() if node_id in listed}
        for node_id in sorted(listed.keys() - living.keys()):
            raw = listed[node_id]
            name = name_of_raylet(raw)
            resources = raw["Resources"]
            if "CPU" in resources or (name == HEAD and not self._here):
                living[node_id] = MonitoredNode(
                    name,
                    node_id,
                    raw["NodeManagerAddress"],
                    resources.get("GPU", 0),
                    start_at,
                    "CPU" in resources,
                )
                self._activity.set()
        return living

    def _keep(self, nodes: dict[str, MonitoredNode]) -> None:
        machines: dict[str, list[MonitoredNode]] = {}
        for node in nodes.values():
            machines.setdefault(node.name, []).append(node)
        for gone in (node for node_id, node in self._nodes.items() if node_id not in nodes):
            self._end(gone)
            if gone.report is not None and any(one.latched for one in gone.report.conditions):
                for heir in machines.get(gone.name, ()):
                    self._end(heir)  # its next monitor starts from this report
                    heir.report = pass_on_faults(
                        gone.report, heir.report or gone.report, self._config.rules
                    )
        self._nodes = nodes
        self._machines = machines

    def _start(self, node: MonitoredNode, wanted: MonitorSettings) -> None:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        there = NodeAffinitySchedulingStrategy(node.node_id, soft=False)
        # A head must not end the launchers that its local nodes share.
        warm = self._warm if node.runs_jobs else None
        memory = _memory(node, wanted)
        if node.report is None and any(
            sibling.gpus != node.gpus for sibling in self._machines[node.name]
        ):
            memory = machine_reports.forget_inventory(memory)
        node.actor = (
            _actor_class()
            .options(scheduling_strategy=there)
            .remote(wanted.config, wanted.storage, memory, warm)
        )
        self._activity.set()

    def _poll(
        self, node: MonitoredNode, actor: Any, wanted: MonitorSettings, common_s: float
    ) -> None:
        now = time.monotonic()
        sent_at = time.time()
        node.asked_at, node.next_poll_at, node.silent_since = (
            now,
            now + wanted.config.poll_seconds,
            node.silent_since or now,
        )
        offset_s = (
            None
            if node.clock_offset_s is None
            else min(node.clock_offset_s, node.clock_offset_s - common_s, key=abs)
        )
        call = actor.poll.remote(sent_at, offset_s, wanted.recordings.get(node.name))
        call.future().add_done_callback(partial(self._polled, node, actor, sent_at))

    def _polled(
        self, node: MonitoredNode, actor: Any, sent_at: float, call: Future[Answer]
    ) -> None:
        """Runs in a thread of Ray, so it must not call Ray."""
        if node.actor is not actor:
            return
        error = call.exception()
        if error is not None:
            node.error = str(error)
            return
        self._accept(node, actor, call.result())
        node.clock_offset_s = min_clock_offset(sent_at, call.result().node_time, time.time())
        node.failures = 0
        node.silent_since = None
        node.asked_at = None

    def _accept(self, node: MonitoredNode, actor: Any, new: Answer) -> None:
        with self._lock:
            # An earlier poll must not undo a clear.
            if node.actor is actor and new.number > node.number:
                node.number, node.report = new.number, new.report

    def _end(self, node: MonitoredNode) -> None:
        """End a monitor. If its node is still watched, the next one starts after a delay."""
        import ray

        actor = node.actor
        with self._lock:
            node.start_at = (
                time.monotonic() + RESTART_DELAYS_S[min(node.failures, len(RESTART_DELAYS_S) - 1)]
            )
            node.actor, node.number, node.failures = None, -1, node.failures + 1
            node.asked_at = None
            node.next_poll_at = 0.0
            node.error = None
        if actor is not None:
            ray.kill(actor)

    def _mark_if_silent(self, node: MonitoredNode, wanted: MonitorSettings, now: float) -> None:
        with self._lock:
            since = node.silent_since
            if (
                since is None
                or now - since < SILENT_S
                or (node.report and any(one.type == SILENT for one in node.report.conditions))
            ):
                return
            memory, began = _memory(node, wanted), time.time() - (now - since)
            remedy = (
                "KeepStep keeps restarting it. "
                "If this lasts, look at the node's load and at the driver's log in the state "
                "folder."
            )
            silent = make_warning(
                SILENT, "The monitor does not answer, so new faults go unnoticed", began, remedy
            )
            node.report = HealthReport(
                (*list_all_conditions(load_monitor_state(memory), wanted.config.rules), silent),
                memory,
                began,
                settled=False,
            )


@cache
def _actor_class() -> Any:
    import ray

    return ray.remote(num_cpus=0, max_concurrency=16)(NodeMonitor)  # polls go on during checks


def _memory(node: MonitoredNode, wanted: MonitorSettings) -> str:
    return wanted.memories.get(node.name, "") if node.report is None else node.report.memory


def _gpus_are_free(node: MonitoredNode) -> bool:
    """Ask Ray, because a job's GPUs look idle while its ranks restart."""
    from ray._private.state import available_resources_per_node

    return bool(
        node.gpus
        and call_with_timeout(available_resources_per_node).get(node.node_id, {}).get("GPU")
        == node.gpus
    )


def _excuse_gpu_failure(result: CheckResult) -> CheckResult:
    if result.name in ("gpu", "all_reduce") and result.status is CheckStatus.FAILED:
        return replace(
            result,
            status=CheckStatus.UNKNOWN,
            message=f"a job took the GPUs during the check: {result.message}",
        )
    return result


def _get(calls: list[Any], limit_s: float) -> list[Any]:
    import ray

    try:
        return list(ray.get(calls, timeout=limit_s))
    except ray.exceptions.RayError as error:
        _log.warning("a call to a monitor failed: %s", error)
        raise Unavailable(
            f"the node's monitor did not answer ({type(error).__name__}); try again"
        ) from None
