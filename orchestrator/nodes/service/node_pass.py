"""The part of each reconciler pass that is about nodes: observe, decide, save, act.

- It runs before jobs are placed, so a node that has just failed a job is judged before it gets the
  next one.
- Checks and clears are saved as pending before they start. If the server dies, the next one runs
  them again.
- It also saves the usage that the nodes' monitors report, and finds the GPUs that jobs leave idle.
"""

import logging
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from orchestrator.clock import WallClock
from orchestrator.cluster.backends import MonitorBackend
from orchestrator.errors import Unavailable
from orchestrator.event_log import log_node_events
from orchestrator.jobs.model.entities import ClusterView, IdleGpus
from orchestrator.nodes.model.node import Node
from orchestrator.nodes.model.records import DAY, CheckTrigger, NodeRecord, PendingCheck
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.nodes.rules.checks import includes_network
from orchestrator.nodes.rules.gpu_use import (
    SAMPLE_S,
    HeldGpu,
    assign_jobs,
    find_idle_gpus,
    track_unused_gpus,
)
from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from orchestrator.nodes.rules.repairs import build_monitor_orders, list_tenants
from orchestrator.nodes.store import SqlNodes
from orchestrator.storage.checks import SharedStorageCheck
from workers.contract.health import (
    CheckLevel,
    CheckResult,
    CheckStatus,
    HealthReport,
    Usage,
)
from workers.contract.messages import Incident
from workers.health.monitor_state import merge_checks, merge_usage
from workers.system.background import start_thread

_log = logging.getLogger(__name__)

LOOK_INTERVAL_S = 5.0
STALE_S = 90.0  # an older report or look says nothing about the GPUs now


class UsageMeter:
    """Saves the usage that monitors report, and finds the GPUs that jobs leave idle.

    Remembers unused GPUs only in memory, so a new server measures them again.
    """

    def __init__(self, store: SqlNodes) -> None:
        self._store = store
        self._unused_since: dict[HeldGpu, float] = {}
        self._idle: dict[str, IdleGpus] = {}
        self._looked_at = 0.0

    def update(
        self,
        cluster: ClusterView,
        records: Mapping[str, NodeRecord],
        reports: Mapping[str, HealthReport],
        fence: int,
        now: float,
    ) -> dict[str, IdleGpus]:
        """Return the idle GPUs by job id, and save a usage sample if one is due.

        ``records`` and ``reports`` are by node name. Raises LeaseLost, Unavailable.
        """
        # After a long gap, we cannot say that a GPU has stayed unused, so start over.
        if abs(now - self._looked_at) > STALE_S:
            self._unused_since = {}
            self._idle = {}
        if not reports or abs(now - self._looked_at) < LOOK_INTERVAL_S:
            return self._idle
        # Save one sample in each interval of SAMPLE_S.
        is_sample_due = now // SAMPLE_S != self._looked_at // SAMPLE_S
        self._looked_at = now
        reporting = [
            (record, reports[name])
            for name, record in records.items()
            if record.reachable and name in reports
        ]
        # A machine with several workers reports one part for each of them.
        parts_by_machine = {
            record.name: report.parts or ((record.seen.id, report),) for record, report in reporting
        }
        usage_by_node_id = {
            node_id: _current_usage(report, now)
            for parts in parts_by_machine.values()
            for node_id, report in parts
        }
        # Label each GPU with the job whose ranks run on it, and note since when it has been unused.
        usage = assign_jobs(usage_by_node_id, cluster)
        self._unused_since = track_unused_gpus(self._unused_since, usage, cluster, now)
        self._idle = find_idle_gpus(self._unused_since, now)
        if usage and is_sample_due:
            samples = {
                name: merge_usage([usage[node_id] for node_id, _ in parts])
                for name, parts in parts_by_machine.items()
            }
            self._store.save_usage(samples, fence, now)
        return self._idle


def _current_usage(report: HealthReport, now: float) -> Usage:
    """Return the usage in a report, without its GPUs if the report is stale."""
    return report.usage if abs(now - report.at) <= STALE_S else replace(report.usage, gpus=())


# Passes that follow each other faster reuse the monitors' reports. Reading many takes longer.
REUSE_S_PER_NODE = 0.001
LONGEST_REUSE_S = 0.5
# An incident is read again for this long, because its blame may move to a node that turns out to be
# lost.
INCIDENT_SETTLES_S = 120.0
# Calls to monitors at a time. Load checks take long, and must leave room for those that jobs await.
MAX_CALLS = 8
MAX_LOAD_CHECKS = 4
MAX_PARTNERS = 8  # offered to a network check
MonitorRequest = PendingCheck | float  # a check, or the time of a request to clear


class NodePass:
    """Runs the part of a reconciler pass that is about nodes.

    ``monitors``: None if the nodes have none. ``wake`` is set when a check or a clear has ended.
    """

    def __init__(
        self,
        store: SqlNodes,
        monitors: MonitorBackend | None,
        clock: WallClock,
        wake: threading.Event,
        submit: Callable[[Callable[[], Any]], Future[Any]] = start_thread,
        storage: SharedStorageCheck | None = None,
    ) -> None:
        self._storage = storage
        self._store = store
        self._monitors = monitors
        self._clock = clock
        self._wake = wake
        self._submit = submit
        self._calls: dict[str, tuple[MonitorRequest, Future[Any]]] = {}  # by node
        self._reports: dict[str, HealthReport] = {}
        self._reports_at = 0.0
        self._last_settled_incident_id = 0
        self._newest_incident_id = 0
        self._usage = UsageMeter(store)

    def run(self, cluster: ClusterView, fence: int) -> ClusterView:
        """Apply the node rules, and return ``cluster`` with their result.

        Raises VersionConflictError, LeaseLost, Unavailable.
        """
        if cluster.nodes is None:  # Ray did not list them
            return cluster
        records = self._store.records()
        now = self._clock.now()
        remote = self._storage.find_remote_names(cluster.nodes) if self._storage else set()
        observed = self._observe(cluster, cluster.nodes, records, remote, now)

        plan = plan_nodes(observed, now)
        if plan.changes or plan.forget or plan.alarms:
            self._store.save(plan, fence)
            log_node_events(plan.all_events)
        self._skip_settled_incidents(observed.incidents, now)
        records |= {change.record.name: change.record for change in plan.changes}

        self._start_calls(records, observed.busy, remote)
        cluster = apply_cordons(cluster, records, now)
        idle_gpus = self._usage.update(cluster, records, self._reports, fence, now)
        return replace(cluster, idle_gpus=idle_gpus)

    def _observe(
        self,
        cluster: ClusterView,
        nodes: Sequence[Node],
        records: Mapping[str, NodeRecord],
        remote: set[str],
        now: float,
    ) -> NodePlanInput:
        """Collect the input of the node rules from the monitors and the database."""
        tenants = list_tenants(cluster, now)
        incidents = self._store.blaming(self._last_settled_incident_id, now - DAY)
        # A job that has just failed may have found a fault that our last reports lack.
        has_new_incident = bool(incidents) and incidents[-1][0] != self._newest_incident_id
        if has_new_incident:
            self._newest_incident_id = incidents[-1][0]
        reuse_s = min(LONGEST_REUSE_S, REUSE_S_PER_NODE * len(nodes))
        if has_new_incident or abs(now - self._reports_at) >= reuse_s:
            self._read_reports(records, now)
        check_results, reports_after_clear = self._collect_results(records)
        # The regular reports may be older than a clear, and still show its condition.
        self._reports |= reports_after_clear
        with_gpus = {node.name for node in nodes if node.gpus}
        return NodePlanInput(
            records=records,
            nodes=nodes,
            alarms=self._store.alarms(),
            reports=self._reports,
            incidents=incidents,
            checked=check_results,
            cleared=reports_after_clear,
            bundles={job.id: job.spec.bundle for job in cluster.jobs},
            jobs=cluster.jobs,
            checked_first=remote | with_gpus if self._monitors else (),
            tenants=tenants,
        )

    def _skip_settled_incidents(
        self, incidents: Sequence[tuple[int, Incident]], now: float
    ) -> None:
        """Stop reading the incidents that are too old to change.

        The blame for a newer one may still move to a node that turns out to be lost. ``incidents``:
        each with its id, oldest first.
        """
        for incident_id, incident in incidents:
            if abs(now - incident.at) <= INCIDENT_SETTLES_S:
                return
            self._last_settled_incident_id = incident_id

    def _read_reports(self, records: Mapping[str, NodeRecord], now: float) -> None:
        """Refresh the monitors' health reports. A failure leaves none.

        We pass each monitor's saved state along, so that a new monitor continues from it.
        """
        if self._monitors is None:
            return
        self._reports = {}
        self._reports_at = now
        try:
            self._reports = self._monitors.reports(
                {
                    name: record.monitor_memory
                    for name, record in records.items()
                    if record.monitor_memory
                },
                build_monitor_orders(records.values()),
            )
        except Unavailable as error:
            _log.warning("cannot read the nodes' monitors: %s", error)

    def _collect_results(
        self, records: Mapping[str, NodeRecord]
    ) -> tuple[dict[str, tuple[CheckResult, ...]], dict[str, HealthReport]]:
        """Return the results of finished checks, and the reports after finished clears, by node.

        We return each result again in every pass until the node's saved record no longer waits for
        it, so a failed save loses nothing. A check that raised counts as UNKNOWN. A clear that
        raised is forgotten, so that it starts again.
        """
        checked = {}
        cleared = {}
        for name, (request, future) in list(self._calls.items()):
            if not future.done():
                continue
            error = future.exception()
            record = records.get(name)
            if record is None or request not in (record.pending_check, record.clear_requested_at):
                del self._calls[name]
            elif isinstance(request, PendingCheck):
                checked[name] = (
                    future.result()
                    if error is None
                    else (CheckResult("monitor", CheckStatus.UNKNOWN, str(error)),)
                )
            elif error is None:
                cleared[name] = future.result()
            else:
                _log.warning(
                    "cannot clear the conditions of node %s; KeepStep tries again: %s", name, error
                )
                del self._calls[name]
        return checked, cleared

    def _start_calls(
        self, records: Mapping[str, NodeRecord], busy_ids: Collection[str], remote: Collection[str]
    ) -> None:
        """Start the pending checks and clears in the background, as far as the limits allow."""
        running = {
            name: request for name, (request, call) in self._calls.items() if not call.done()
        }
        for record, request in _list_pending_requests(records):
            if len(running) >= MAX_CALLS:
                return
            # One call per node at a time. An equal request has finished, and awaits saving.
            last_request, _ = self._calls.get(record.name, (None, None))
            if record.name in running or last_request == request:
                continue
            load_check_count = sum(map(_is_load_check, running.values()))
            must_wait = record.is_held(busy_ids) or load_check_count >= MAX_LOAD_CHECKS
            if _is_load_check(request) and must_wait:
                continue
            idle_names = [
                other.name
                for other in records.values()
                if other.takes_jobs and other is not record and not other.is_held(busy_ids)
            ]
            partners = idle_names[:MAX_PARTNERS]
            future = self._submit(partial(self._call, record, request, partners, remote))
            self._calls[record.name] = (request, future)
            running[record.name] = request
            future.add_done_callback(self._wake_on_success)

    def _wake_on_success(self, future: Future[Any]) -> None:
        if future.exception() is None:  # a call that fails at once must not make the loop spin
            self._wake.set()

    def _call(
        self,
        record: NodeRecord,
        request: MonitorRequest,
        partners: Sequence[str],
        remote: Collection[str],
    ) -> HealthReport | tuple[CheckResult, ...]:
        """Clear a node's conditions and return its new report, or check it and return the results.

        ``partners``: idle nodes for the network check, which runs only if no other part has failed.
        """
        name = record.name
        if self._monitors is None:
            raise Unavailable("the node has no monitor")
        if not isinstance(request, PendingCheck):
            return self._monitors.clear(name)
        results = self._monitors.check(name, request.level)
        if self._storage and name in remote:
            results += merge_checks([self._storage.run(worker.id)] for worker in record.workers)
        has_failed = any(result.status is CheckStatus.FAILED for result in results)
        if includes_network(record, request) and partners and not has_failed:
            results += (self._monitors.check_network([name], partners)[name],)
        return results


def _is_load_check(request: MonitorRequest) -> bool:
    return isinstance(request, PendingCheck) and request.level is CheckLevel.LOAD


def _list_pending_requests(
    records: Mapping[str, NodeRecord],
) -> list[tuple[NodeRecord, MonitorRequest]]:
    """Return each node's next request: clears first, then checks by age, and routine ones last."""
    clears: list[tuple[NodeRecord, MonitorRequest]] = []
    checks = []
    for record in records.values():
        if record.clear_requested_at is not None:
            clears.append((record, record.clear_requested_at))
        elif record.pending_check:
            checks.append((record, record.pending_check))
    checks.sort(key=lambda pair: (pair[1].trigger is CheckTrigger.ROUTINE, pair[1].at))
    return [*clears, *checks]
