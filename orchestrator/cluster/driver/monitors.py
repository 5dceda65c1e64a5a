"""Keeps one monitor actor on every worker and on the head, and polls it. Runs in the driver.

- The actors belong to the driver, so Ray ends them with it.
- One thread talks to all of them and waits for none. ``reports`` only reads what has arrived.
- The actors have names, so that a failed job can ask them for faults. A fault that is found this
  way comes back at once as an alert, through a call that we keep open.

A "worker" is one Ray node. A "machine" is all workers with the same name, such as containers on one
host. A monitor reports conditions (faults), and a latched one stays after its signal is gone. A
report's ``memory`` is the monitor's state as text, from which its successor starts. A report is
``settled`` once its monitor has run long enough to find lasting faults.
"""

import logging
import secrets
import statistics
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from orchestrator.cluster.session import call_with_timeout
from orchestrator.errors import Unavailable
from orchestrator.nodes.model.node import HEAD, name_of_raylet
from workers.contract.health import (
    CheckLevel,
    CheckResult,
    CheckStatus,
    HealthReport,
    MonitorOrders,
    find_node_fault,
)
from workers.contract.names import monitor_name, monitor_namespace
from workers.health import monitor_state, storage_proof
from workers.health.admission import min_clock_offset
from workers.health.check_runner import checks_timeout_s, combine_rank_results, negotiate_rendezvous
from workers.health.checks import pairing
from workers.health.monitor import NO_ORDERS, Answer, NodeMonitor, list_all_conditions
from workers.health.monitor_state import load_monitor_state
from workers.health.recording import Recording
from workers.health.rules import HealthConfig
from workers.health.tracking import HealthRules, make_warning
from workers.system.ray_workers import start_on_node

if TYPE_CHECKING:
    from ray.actor import ActorHandle

_log = logging.getLogger(__name__)
TICK_S = 0.5
RETRY_S = 2.0
STARTS_PER_TICK = 25  # so that Ray still starts jobs while a large cluster gets its monitors
SILENT_S = 120.0  # then a monitor is replaced
RESTART_DELAYS_S = (0.0, 2.0, 10.0, 60.0)  # by failures in a row
RESPONSE_S = 30.0
ALERT_WAIT_S = 30.0  # then the call that waits for an alert is renewed
SILENT = "MonitorSilent"
NAME_SHARED = "NameShared"
RayNodeListing = tuple[float, Sequence[Mapping[str, Any]]]


@dataclass(frozen=True)
class MonitorSettings:
    """The arguments of the last call to ``reports``."""

    config: HealthConfig
    storage: str
    memories: Mapping[str, str]
    recordings: Mapping[str, Recording]
    orders: Mapping[str, MonitorOrders]


@dataclass
class MonitoredNode:
    """One start of a node, and its monitor. Times are monotonic."""

    name: str
    node_id: str
    address: str
    gpus: float
    start_at: float  # when its next monitor may start
    actor: ActorHandle | None = None  # its monitor
    failures: int = 0  # monitors that ended since the last answer
    poll_sent_at: float | None = None  # of the open poll
    error: str | None = None  # with which it failed
    next_poll_at: float = 0.0
    orders: MonitorOrders = NO_ORDERS  # of the last poll; new ones bring the next poll forward
    alert: Future[Answer | None] | None = None  # the call that waits for its monitor's next alert
    silent_since: float | None = None  # the first poll that got no answer, across restarts
    answer_number: int = -1  # of the newest answer; -1 until this monitor has answered
    report: HealthReport | None = None
    clock_offset_s: float | None = None
    listed_at: float = field(default_factory=time.time)  # Unix seconds


def common_offset(offsets: list[float]) -> float:
    """Return the offset from the server's clock that most machines share, in seconds.

    That is the median over the machines and the server, whose offset is 0. So it differs from 0 if
    the wrong clock is the server's. One machine alone cannot outvote the server.
    """
    return statistics.median([0.0, *offsets]) if len(offsets) > 1 else 0.0


def report_machine(workers: Sequence[MonitoredNode]) -> HealthReport | None:
    """Merge the reports of the workers that share a machine's name; None if none has answered.

    ``workers`` is ordered oldest first. Adds a warning if they turn out to be different machines.
    """
    reports = {worker.node_id: worker.report for worker in workers if worker.report is not None}
    if len(workers) == 1 or not reports:
        return workers[0].report
    merged = monitor_state.merge_reports(reports)
    # Different boot ids mean that different machines use this name. But a dead worker from before a
    # reboot has another id too, so count only reports that were made after the newest worker came.
    # ``real`` is the monitor's state for the real devices, as opposed to simulated ones.
    newest_joined_at = workers[-1].listed_at
    boot_ids = {
        load_monitor_state(report.memory).real.boot_id
        for report in reports.values()
        if report.at > newest_joined_at and report.settled
    }
    if len(boot_ids) > 1:
        message = "Different machines have this name, so they share cordons and faults"
        remedy = "Give each its own host name or --name."
        merged = replace(
            merged,
            conditions=(
                *merged.conditions,
                make_warning(NAME_SHARED, message, newest_joined_at, remedy),
            ),
        )
    return replace(merged, settled=merged.settled and len(reports) == len(workers))


def pass_on_faults(gone: HealthReport, heir: HealthReport, rules: HealthRules) -> HealthReport:
    """Return the report ``heir`` with the conditions of ``gone``, the report of a departed worker.

    Both workers are on one machine, and a latched fault must outlive the container that found it.
    The result is not ``settled``, because the caller starts a new monitor from it.
    """
    memory = monitor_state.add_conditions(heir.memory, [gone.memory])
    return replace(
        heir,
        conditions=list_all_conditions(load_monitor_state(memory), rules),
        memory=memory,
        settled=False,
    )


class RayMonitors:
    """Runs and polls the nodes' monitor actors. Needs ``session.connect``.

    ``here``: the whole cluster runs on this machine, so its head needs no monitor of its own.

    ``listing`` returns Ray's list of nodes and its time; each reconciler pass renews that list.
    ``wake`` starts such a pass. It is called when a node has a new reason for jobs to leave it.
    """

    def __init__(
        self, listing: Callable[[], RayNodeListing], wake: Callable[[], None], here: bool
    ) -> None:
        self._listing = listing
        self._wake = wake
        self._here = here
        self._settings: MonitorSettings | None = None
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
        orders: Mapping[str, MonitorOrders],
    ) -> dict[str, HealthReport]:
        """Return the newest report of each machine by name, without waiting for any monitor.

        The arguments are kept for the polling thread, which begins after the first call.
        """
        self._settings = MonitorSettings(config, storage, memories, recordings, orders)
        return {
            name: report
            for name, workers in self._machines.items()
            if (report := report_machine(workers)) is not None
        }

    def clear(self, name: str) -> HealthReport:
        """End a machine's conditions, and return its new report."""
        reports = {}
        for node, actor in self._await_monitors(name):
            (cleared,) = _await_answers([actor.clear.remote(time.time())], RESPONSE_S)
            self._accept_answer(node, actor, cleared)
            reports[node.node_id] = cleared.report
        return monitor_state.merge_reports(reports)

    def check(self, name: str, level: CheckLevel) -> tuple[CheckResult, ...]:
        """Run the active checks on all workers of a machine, and merge their results."""
        try:
            return monitor_state.merge_checks(
                self._check_worker(node, actor, level) for node, actor in self._await_monitors(name)
            )
        except Unavailable as error:
            return (CheckResult("monitor", CheckStatus.UNKNOWN, str(error)),)

    def _check_worker(
        self, node: MonitoredNode, actor: ActorHandle, level: CheckLevel
    ) -> tuple[CheckResult, ...]:
        """Run the checks on one worker, with its GPUs only if no job holds any on its machine."""
        # The workers of one machine may see each other's GPUs.
        gpu_workers = [worker for worker in self._machines.get(node.name, ()) if worker.gpus]
        use_gpus = bool(node.gpus) and all(map(_are_gpus_free, gpu_workers))
        try:
            call = actor.check.remote(level, use_gpus, int(node.gpus))
            (results,) = _await_answers([call], checks_timeout_s(self._config))
        except Unavailable as error:
            return (CheckResult("monitor", CheckStatus.UNKNOWN, str(error)),)
        # Look again. If a job took the GPUs during the check, a failed GPU test proves no fault.
        was_disturbed_by_job = use_gpus and not all(map(_are_gpus_free, gpu_workers))
        if was_disturbed_by_job:
            return tuple(map(_excuse_gpu_failure, results))
        return tuple(results)

    def check_pair(self, pair: pairing.NodePair, use_gpus: bool) -> CheckResult:
        """Check the network with an all-reduce between the newest workers of two machines."""
        try:
            monitors = [self._await_monitors(name)[-1] for name in pair]
            # First each side says how it can take part, or None without PyTorch. Then both join as
            # ranks.
            offers = _await_answers(
                [
                    actor.offer_all_reduce.remote(node.address, use_gpus and _are_gpus_free(node))
                    for node, actor in monitors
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
                for rank, (node, actor) in enumerate(monitors)
            ]
            return combine_rank_results(
                _await_answers(ranks, self._config.check_timeout_seconds + RESPONSE_S)
            )
        except Unavailable as error:
            return CheckResult(pairing.NAME, CheckStatus.UNKNOWN, str(error))

    def prove_storage(self, node_id: str, url: str, nonce: str) -> str | None:
        """Ask a node to answer the challenge ``nonce`` in the storage at ``url``.

        Return the result of ``storage_proof.respond``. A Ray task runs it, because jobs wait for
        the proof, and a new node has no monitor yet.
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
        assert self._settings is not None
        return self._settings.config

    def _await_monitors(self, name: str) -> list[tuple[MonitoredNode, ActorHandle]]:
        """Return a machine's workers and their monitors, once all have answered a poll.

        A new node gets its monitor only after a delay, which this call skips. Raises Unavailable.
        """
        began = time.monotonic()
        while time.monotonic() - began < RESPONSE_S:
            workers = self._machines.get(name, ())
            # Give up on an unknown name only after a list of nodes that is newer than this call.
            if not workers and self._listed_at > began:
                raise Unavailable(
                    f"node {name} has no monitor: it has left the cluster, "
                    "or is the head of a local cluster"
                )
            with self._lock:
                # ``answer_number`` is -1 until a monitor's first answer.
                have_all_answered = all(node.answer_number >= 0 for node in workers)
                if workers and have_all_answered:
                    return [(node, node.actor) for node in workers]
                # Let the polling thread start missing monitors now. Those that have failed keep
                # their backoff.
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
            settings = self._settings
            time.sleep(TICK_S if settings is None else min(TICK_S, settings.config.poll_seconds))
            try:
                if self._settings is not None:
                    self._tick(self._settings, time.monotonic())
            except Exception:
                _log.exception("polling the node monitors failed; retrying")
                time.sleep(RETRY_S)

    def _tick(self, settings: MonitorSettings, now: float) -> None:
        """Follow Ray's list of nodes, start or replace monitors, and poll those that are due."""
        listed_at, ray_nodes = self._listing()
        if listed_at > self._listed_at:
            start_at = now + settings.config.start_delay_seconds
            self._replace_nodes(self._list_monitored_nodes(ray_nodes, start_at))
            self._listed_at = listed_at
        self._start_due_monitors(settings, now)
        nodes = self._nodes.values()
        # If most nodes share an offset from the server's clock, the server's clock is wrong.
        # ``_poll`` does not count that offset against a node.
        common_offset_s = common_offset(
            [node.clock_offset_s for node in nodes if node.clock_offset_s is not None]
        )
        for node in nodes:
            self._mark_if_silent(node, settings, now)
            actor = node.actor
            # None while no poll is open.
            asked_at = node.poll_sent_at
            is_poll_overdue = asked_at is not None and now - asked_at > SILENT_S
            if node.error is not None or is_poll_overdue:
                _log.warning(
                    "replacing the monitor of node %s: %s",
                    node.name,
                    node.error or "it does not answer",
                )
                self._end_monitor(node)
            elif actor is not None and asked_at is None and _is_poll_due(node, settings, now):
                self._poll(node, actor, settings, common_offset_s)
            if node.answer_number >= 0 and (node.alert is None or node.alert.done()):
                self._await_alert(node)

    def _start_due_monitors(self, settings: MonitorSettings, now: float) -> None:
        """Start a few of the missing monitors, so that Ray can still start jobs meanwhile.

        A new node's monitor waits until ``start_at``, so that the node's jobs start first. A node
        with a recording or with orders, such as a drill, skips that wait, but not the backoff after
        a failed monitor.
        """
        unmonitored = [node for node in self._nodes.values() if node.actor is None]
        urgent = {*settings.recordings, *settings.orders}
        due = [
            node
            for node in unmonitored
            if now >= node.start_at or (node.name in urgent and not node.failures)
        ]
        max_starts = 1 if self._here else STARTS_PER_TICK
        for node in sorted(due, key=lambda node: node.name not in urgent)[:max_starts]:
            self._start_monitor(node, settings)

    def _list_monitored_nodes(
        self, ray_nodes: Sequence[Mapping[str, Any]], start_at: float
    ) -> dict[str, MonitoredNode]:
        """Return by id the living nodes that need a monitor. New ones get it at ``start_at``."""
        alive = {raw["NodeID"]: raw for raw in ray_nodes if raw["Alive"]}
        monitored = {node_id: node for node_id, node in self._nodes.items() if node_id in alive}
        for node_id in sorted(alive.keys() - monitored.keys()):
            raw = alive[node_id]
            name = name_of_raylet(raw)
            # A node that offers Ray no CPUs, such as the head, cannot run jobs.
            runs_jobs = "CPU" in raw["Resources"]
            # If the whole cluster runs on this machine, the monitors of its nodes cover the head
            # too.
            if runs_jobs or (name == HEAD and not self._here):
                monitored[node_id] = MonitoredNode(
                    name,
                    node_id,
                    address=raw["NodeManagerAddress"],
                    gpus=raw["Resources"].get("GPU", 0),
                    start_at=start_at,
                )
        return monitored

    def _replace_nodes(self, nodes: dict[str, MonitoredNode]) -> None:
        """Watch these nodes from now on, and end the monitors of all others.

        A worker that leaves passes its latched faults on to the other workers of its machine.
        """
        machines: dict[str, list[MonitoredNode]] = {}
        for node in nodes.values():
            machines.setdefault(node.name, []).append(node)
        for gone in (node for node_id, node in self._nodes.items() if node_id not in nodes):
            self._end_monitor(gone)
            if gone.report is not None and any(
                condition.latched for condition in gone.report.conditions
            ):
                for heir in machines.get(gone.name, ()):
                    self._end_monitor(heir)  # its next monitor starts from this report
                    heir.report = pass_on_faults(
                        gone.report, heir.report or gone.report, self._config.rules
                    )
        self._nodes = nodes
        self._machines = machines

    def _start_monitor(self, node: MonitoredNode, settings: MonitorSettings) -> None:
        """Start a monitor actor on a node, from the state that its predecessor has left."""
        import ray
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        on_node = NodeAffinitySchedulingStrategy(node.node_id, soft=False)
        memory = _get_monitor_memory(node, settings)
        # The saved memory is per machine, so its list of devices may be that of a worker with
        # another number of GPUs. This monitor would report those devices as missing.
        if node.report is None and any(
            sibling.gpus != node.gpus for sibling in self._machines[node.name]
        ):
            memory = monitor_state.forget_inventory(memory)
        node.actor = (
            _actor_class()
            .options(
                name=monitor_name(node.node_id, secrets.token_hex(4)),
                namespace=monitor_namespace(ray.get_runtime_context().namespace),
                scheduling_strategy=on_node,
            )
            .remote(settings.config, settings.storage, memory, node.name, node.node_id)
        )

    def _poll(
        self,
        node: MonitoredNode,
        actor: ActorHandle,
        settings: MonitorSettings,
        common_offset_s: float,
    ) -> None:
        """Ask a monitor for its report, without waiting for the answer."""
        now = time.monotonic()
        sent_at = time.time()
        node.poll_sent_at = now
        node.next_poll_at = now + settings.config.poll_seconds
        # The silence counts from the first poll without an answer. An answer resets it.
        node.silent_since = node.silent_since or now
        offset_s = node.clock_offset_s
        if offset_s is not None:
            # A clock is right if it agrees with the server's, or with those of most machines.
            offset_s = min(offset_s, offset_s - common_offset_s, key=abs)
        node.orders = settings.orders.get(node.name, NO_ORDERS)
        call = actor.poll.remote(sent_at, offset_s, settings.recordings.get(node.name), node.orders)
        call.future().add_done_callback(partial(self._handle_poll_result, node, actor, sent_at))

    def _handle_poll_result(
        self, node: MonitoredNode, actor: ActorHandle, sent_at: float, call: Future[Answer]
    ) -> None:
        """Store the answer or the error of a poll, unless its monitor was replaced meanwhile.

        This runs in a thread of Ray, so it must not call Ray.
        """
        if node.actor is not actor:
            return
        error = call.exception()
        if error is not None:
            node.error = str(error)
            return
        self._accept_answer(node, actor, call.result())
        node.clock_offset_s = min_clock_offset(sent_at, call.result().node_time, time.time())
        node.failures = 0
        node.silent_since = None
        node.poll_sent_at = None

    def _await_alert(self, node: MonitoredNode) -> None:
        """Open the call through which a monitor reports a fault between two polls."""
        actor = node.actor
        assert actor is not None

        def accept(call: Future[Answer | None]) -> None:
            if call.exception() is None and (answer := call.result()) is not None:
                self._accept_answer(node, actor, answer)

        node.alert = actor.await_alert.remote(ALERT_WAIT_S).future()
        node.alert.add_done_callback(accept)

    def _accept_answer(self, node: MonitoredNode, actor: ActorHandle, answer: Answer) -> None:
        """Store an answer's report, unless its monitor was replaced or we have a newer answer."""
        with self._lock:
            # A late answer to a poll must not bring back conditions that ``clear`` has ended.
            if node.actor is not actor or answer.number <= node.answer_number:
                return
            had_fault = node.report and find_node_fault(node.report.conditions)
            node.answer_number = answer.number
            node.report = answer.report
        if not had_fault and find_node_fault(answer.report.conditions):
            self._wake()

    def _end_monitor(self, node: MonitoredNode) -> None:
        """End a monitor. If its node is still watched, the next one starts after a delay."""
        import ray

        actor = node.actor
        with self._lock:
            node.start_at = (
                time.monotonic() + RESTART_DELAYS_S[min(node.failures, len(RESTART_DELAYS_S) - 1)]
            )
            node.actor = None
            node.answer_number = -1
            node.failures += 1
            node.poll_sent_at = None
            node.next_poll_at = 0.0
            node.alert = None
            node.error = None
        if actor is not None:
            ray.kill(actor)

    def _mark_if_silent(self, node: MonitoredNode, settings: MonitorSettings, now: float) -> None:
        """Give a node whose monitor has long been silent a report that warns about that."""
        with self._lock:
            since = node.silent_since
            if since is None or now - since < SILENT_S:
                return
            if node.report and any(
                condition.type == SILENT for condition in node.report.conditions
            ):
                return  # it has the warning already
            memory = _get_monitor_memory(node, settings)
            began = time.time() - (now - since)  # as a Unix time
            remedy = (
                "KeepStep keeps restarting it. "
                "If this lasts, look at the node's load and at the driver's log in the state "
                "folder."
            )
            warning = make_warning(
                SILENT, "The monitor does not answer, so new faults go unnoticed", began, remedy
            )
            # Keep the last known conditions, because a missing one would count as ended.
            node.report = HealthReport(
                (*list_all_conditions(load_monitor_state(memory), settings.config.rules), warning),
                memory,
                began,
                settled=False,
            )


@cache
def _actor_class() -> Any:
    import ray

    return ray.remote(num_cpus=0, max_concurrency=16)(NodeMonitor)  # polls go on during checks


def _is_poll_due(node: MonitoredNode, settings: MonitorSettings, now: float) -> bool:
    return now >= node.next_poll_at or node.orders != settings.orders.get(node.name, NO_ORDERS)


def _get_monitor_memory(node: MonitoredNode, settings: MonitorSettings) -> str:
    """Return the state from which a node's next monitor starts: its last, else the saved one."""
    return settings.memories.get(node.name, "") if node.report is None else node.report.memory


def _are_gpus_free(node: MonitoredNode) -> bool:
    """Return whether a node has GPUs, and no job holds any of them.

    We ask Ray, because a job's GPUs look idle while its ranks restart.
    """
    from ray._private.state import available_resources_per_node

    if not node.gpus:
        return False
    free_resources = call_with_timeout(available_resources_per_node).get(node.node_id, {})
    return bool(free_resources.get("GPU") == node.gpus)


def _excuse_gpu_failure(result: CheckResult) -> CheckResult:
    """Turn a failed GPU check into UNKNOWN, for a node whose GPUs a job took meanwhile."""
    if result.name in ("gpu", "all_reduce") and result.status is CheckStatus.FAILED:
        return replace(
            result,
            status=CheckStatus.UNKNOWN,
            message=f"a job took the GPUs during the check: {result.message}",
        )
    return result


def _await_answers(calls: list[Any], limit_s: float) -> list[Any]:
    """Return the results of calls to monitors. Raises Unavailable if one fails or is too slow."""
    import ray

    try:
        return list(ray.get(calls, timeout=limit_s))
    except ray.exceptions.RayError as error:
        _log.warning("a call to a monitor failed: %s", error)
        raise Unavailable(
            f"the node's monitor did not answer ({type(error).__name__}); try again"
        ) from None
