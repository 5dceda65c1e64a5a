"""The part of each reconciler pass that is about nodes: observe, decide, save, act.

- It runs before jobs are placed, so a node that has just failed a job is judged before it gets the
  next one.
- Checks and clears are saved as pending before they start. If the server dies, the next one runs
  them again.

A node's monitor reports its conditions (faults). A "check" runs active tests there, and a "clear"
ends conditions on request. An incident is a failure of a job, which may blame a node. ``cluster``
is all that the reconciler has observed in this pass.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from orchestrator.core.ledger.idle_gpus import (
    CapacityByHour,
    GpuCapacity,
    LabelPairs,
    add_capacity_time,
    count_gpus,
)
from orchestrator.core.model.entities import ClusterView, Node
from orchestrator.core.model.states import AttemptState
from orchestrator.core.nodes.availability import apply_cordons
from orchestrator.core.nodes.former_names import find_former_records
from orchestrator.core.nodes.plan import NodePlan, NodePlanInput, plan_nodes
from orchestrator.core.nodes.records import DAY, NodeRecord, PendingCheck, PendingClear
from orchestrator.core.nodes.shared_storage import StorageProof, proof_trigger
from orchestrator.errors import Unavailable
from orchestrator.loop.usage_meter import UsageMeter
from orchestrator.ports import MonitorBackend, NodeStore, StorageProofs, WallClock
from orchestrator.services.event_log import log_node_events
from workers.contract.health import (
    CheckLevel,
    CheckResult,
    CheckStatus,
    HealthReport,
    MonitorOrders,
)
from workers.contract.messages import Incident
from workers.system.background import start_thread

_log = logging.getLogger(__name__)
# How often the cluster's GPUs are counted, and how often the counts are saved.
COUNT_INTERVAL_S = 1.0
SAVE_INTERVAL_S = 60.0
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
MonitorRequest = PendingCheck | PendingClear


class NodePass:
    """Runs the part of a reconciler pass that is about nodes.

    ``monitors``: None if the nodes have none. ``wake`` is set when a check or a clear has ended.
    """

    def __init__(
        self,
        store: NodeStore,
        monitors: MonitorBackend | None,
        clock: WallClock,
        wake: threading.Event,
        submit: Callable[[Callable[[], Any]], Future[Any]] = start_thread,
        proofs: StorageProofs | None = None,
    ) -> None:
        self._proofs = proofs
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
        self._capacity = CapacityMeter(store)
        self._usage = UsageMeter(store)

    def run(self, cluster: ClusterView, fence: int) -> ClusterView:
        """Apply the node rules, and return ``cluster`` with their result.

        Raises VersionConflictError, LeaseLost, Unavailable.
        """
        if cluster.nodes is None:  # Ray did not list them
            return cluster
        records = self._store.records()
        now = self._clock.now()
        observed = self._observe(cluster, cluster.nodes, records, now)

        plan = plan_nodes(observed, now)
        self._save(plan, fence)
        # Later passes need not read the incidents that are too old to change.
        self._skip_settled_incidents(observed.incidents, now)
        # Apply the saved changes to our copy of the records. A renamed node loses its former ones.
        replaced = {record.name for change in plan.changes for record in change.former}
        records = {name: record for name, record in records.items() if name not in replaced}
        records |= {change.record.name: change.record for change in plan.changes}

        self._start_calls(records, observed.busy)
        # Show the scheduler which nodes may take jobs.
        cluster = apply_cordons(
            cluster, records, now, monitored=self._monitors is not None, proofs=observed.proofs
        )
        # The rest is bookkeeping: the cluster's GPU time, and the use of GPUs.
        self._capacity.update(cluster, fence, now)
        idle_gpus = self._usage.update(cluster, records, self._reports, fence, now)
        return replace(cluster, idle_gpus=idle_gpus)

    def _observe(
        self,
        cluster: ClusterView,
        nodes: Sequence[Node],
        records: Mapping[str, NodeRecord],
        now: float,
    ) -> NodePlanInput:
        """Collect the input of the node rules from the monitors and the database."""
        busy_node_ids = {
            place.node_id
            for attempt in cluster.attempts.values()
            if attempt.state is not AttemptState.ENDED
            for place in attempt.nodes
        }
        # A renamed node has no record yet, so the one under its former name stands in.
        renamed = {name: former[0] for name, former in find_former_records(records, nodes).items()}
        # The last day's incidents that blame a node. Skip those that an earlier pass has read and
        # that are too old to change.
        incidents = self._store.blaming(self._last_settled_incident_id, now - DAY)
        # A job that has just failed may have found a fault that our last reports lack.
        has_new_incident = bool(incidents) and incidents[-1][0] != self._newest_incident_id
        if has_new_incident:
            self._newest_incident_id = incidents[-1][0]
        reuse_s = min(LONGEST_REUSE_S, REUSE_S_PER_NODE * len(nodes))
        if has_new_incident or abs(now - self._reports_at) >= reuse_s:
            self._read_reports({**records, **renamed}, now)
        check_results, reports_after_clear = self._collect_results(records)
        # The regular reports may be older than a clear, and still show its condition.
        self._reports |= reports_after_clear
        alarms = self._store.alarms()
        return NodePlanInput(
            records=records,
            nodes=nodes,
            alarms=alarms,
            busy=busy_node_ids,
            reports=self._reports,
            incidents=incidents,
            checked=check_results,
            cleared=reports_after_clear,
            bundles={job.id: job.spec.bundle for job in cluster.jobs},
            jobs=cluster.jobs,
            proofs=self._read_proofs(nodes, records),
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
                {
                    name: MonitorOrders(record.ignored, record.drill_at)
                    for name, record in records.items()
                    if record.ignored or record.drill_at is not None
                },
            )
        except Unavailable as error:
            _log.warning("cannot read the nodes' monitors: %s", error)

    def _read_proofs(
        self, nodes: Sequence[Node], records: Mapping[str, NodeRecord]
    ) -> dict[str, StorageProof]:
        """Return what is known about each node's access to the shared storage, by Ray id.

        A node must prove it again when its ``proof_trigger`` changes, such as after a new mount.
        """
        if self._proofs is None:
            return {}
        return self._proofs.proofs(
            nodes,
            {
                node.id: proof_trigger(records.get(node.name), self._reports.get(node.name))
                for node in nodes
            },
        )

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
            if record is None or request not in (record.pending_check, record.pending_clear):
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

    def _save(self, plan: NodePlan, fence: int) -> None:
        if plan.changes or plan.forget or plan.alarms:
            self._store.save(plan, fence)
            log_node_events(plan.all_events)

    def _start_calls(
        self, records: Mapping[str, NodeRecord], busy_node_ids: Collection[str]
    ) -> None:
        """Start the pending checks and clears in the background, as far as the limits allow."""
        running = {
            name: request for name, (request, future) in self._calls.items() if not future.done()
        }
        for name, request in _list_pending_requests(records):
            if len(running) >= MAX_CALLS:
                return
            last_request, _ = self._calls.get(name, (None, None))
            # One call per node at a time. An equal request has finished, and its result awaits
            # saving.
            if name in running or last_request == request:
                continue
            # A check under load needs the node for itself. It also takes long, so such checks must
            # not fill all places.
            if _is_load_check(request):
                running_load_checks = sum(map(_is_load_check, running.values()))
                if records[name].is_held(busy_node_ids) or running_load_checks >= MAX_LOAD_CHECKS:
                    continue
            # Partners for a network check: other nodes that are in service and have no job.
            idle_names = [
                other.name
                for other in records.values()
                if other.takes_jobs and other.name != name and not other.is_held(busy_node_ids)
            ]
            partners = idle_names[:MAX_PARTNERS]
            future = self._submit(partial(self._call_monitor, name, request, partners))
            self._calls[name] = (request, future)
            running[name] = request
            future.add_done_callback(self._wake_on_success)

    def _wake_on_success(self, future: Future[Any]) -> None:
        if future.exception() is None:  # a call that fails at once must not make the loop spin
            self._wake.set()

    def _call_monitor(
        self, name: str, request: MonitorRequest, partners: Sequence[str]
    ) -> HealthReport | tuple[CheckResult, ...]:
        """Clear a node's condition and return its new report, or check it and return the results.

        ``partners``: idle nodes for the network check, which runs only if no other check failed.
        """
        if self._monitors is None:
            raise Unavailable("the node has no monitor")
        if isinstance(request, PendingClear):
            return self._monitors.clear(name, request.condition)
        results = self._monitors.check(name, request.level)
        if (
            request.network
            and partners
            and all(result.status is not CheckStatus.FAILED for result in results)
        ):
            results += (self._monitors.check_network([name], partners)[name],)
        return results


def _is_load_check(request: MonitorRequest) -> bool:
    return isinstance(request, PendingCheck) and request.level is CheckLevel.LOAD


def _list_pending_requests(records: Mapping[str, NodeRecord]) -> list[tuple[str, MonitorRequest]]:
    """Return each reachable node's name and next request: oldest first, routine checks last."""
    requests = {}
    for name, record in records.items():
        request = record.pending_clear or record.pending_check
        if record.reachable and request:
            requests[name] = request

    def sort_key(name: str) -> tuple[bool, float]:
        request = requests[name]
        is_routine = isinstance(request, PendingCheck) and request.routine
        return is_routine, request.at

    return [(name, requests[name]) for name in sorted(requests, key=sort_key)]


class CapacityMeter:
    """Records how many GPUs the cluster has, and how many of them no job holds.

    Collects in memory, and saves every ``SAVE_INTERVAL_S``. What a server had not saved when it
    stopped is unknown time.
    """

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        self._fence: int | None = None
        self._gpus: dict[LabelPairs, GpuCapacity] = {}
        self._unsaved: CapacityByHour = {}
        self._counted_at = 0.0
        self._saved_at = 0.0

    def update(self, cluster: ClusterView, fence: int, now: float) -> None:
        """Count the GPUs and save their time, when due. Raises LeaseLost, Unavailable."""
        if fence != self._fence:  # another server may have recorded the time since the last look
            self._fence = fence
            self._gpus = {}
            self._saved_at = now
        elif abs(now - self._counted_at) < COUNT_INTERVAL_S:
            return
        # The previous count stands for the time since it was made.
        self._unsaved = add_capacity_time(self._unsaved, self._gpus, self._counted_at, now)
        self._gpus = count_gpus(cluster.nodes or (), cluster.attempts.values())
        self._counted_at = now
        if self._unsaved and abs(now - self._saved_at) >= SAVE_INTERVAL_S:
            # Clear the time before the write. One that fails may still have been committed, so a
            # second try could count it twice.
            hours = self._unsaved
            self._unsaved = {}
            self._saved_at = now
            self._store.add_capacity(hours, fence)
