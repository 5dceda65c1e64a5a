"""The part of each reconciler pass that is about nodes: observe, decide, save, act.

- It runs before jobs are placed, so a node that has just failed a job is judged before it gets the
  next one.
- Checks and clears are saved as pending before they start. If the server dies, the next one runs
  them again.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from itertools import takewhile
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
from workers.contract.health import CheckLevel, CheckResult, CheckStatus, HealthReport
from workers.system.background import start_thread

LOOK_S = 1.0
SAVE_S = 60.0


_log = logging.getLogger(__name__)
REPORTS_S = 0.5  # passes that follow each other faster reuse the monitors' reports
# An incident is read again for this long, because its blame may move to a node that turns out to be
# lost.
AMENDED_S = 120.0
# At a time; long checks must leave capacity for those that jobs wait for.
MAX_CALLS = 8
MAX_LOAD_CHECKS = 4
PARTNERS = 8  # offered to a network check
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
        self._incidents_seen = 0
        self._capacity = CapacityMeter(store)
        self._usage = UsageMeter(store)

    @property
    def reports(self) -> Mapping[str, HealthReport]:
        """The monitors' reports from the last pass, by node name."""
        return self._reports

    def run(self, world: ClusterView, fence: int) -> ClusterView:
        """Apply the node rules, and return ``world`` with their result.

        Raises VersionConflictError, LeaseLost, Unavailable.
        """
        if world.nodes is None:
            return world
        records = self._store.records()
        now = self._clock.now()
        busy = {
            place.node_id
            for a in world.attempts.values()
            if a.state is not AttemptState.ENDED
            for place in a.nodes
        }
        renamed = {
            name: former[0] for name, former in find_former_records(records, world.nodes).items()
        }
        self._read_reports(records | renamed, now)
        checked, cleared = self._results(records)
        self._reports |= cleared
        incidents = self._store.blaming(self._incidents_seen, now - DAY)
        alarms = self._store.alarms()
        bundles = {job.id: job.spec.bundle for job in world.jobs}
        submitters = (
            self._store.submitters({incident.job_id for _, incident in incidents})
            if incidents
            else {}
        )
        seen = NodePlanInput(
            records,
            world.nodes,
            alarms,
            busy,
            self._reports,
            incidents,
            checked,
            cleared,
            bundles,
            submitters,
            world.jobs,
        )
        proofs = self._read_proofs(world.nodes, records)
        plan = plan_nodes(replace(seen, proofs=proofs), now)
        self._save(plan, fence)
        settled = takewhile(lambda found: abs(now - found[1].at) > AMENDED_S, incidents)
        self._incidents_seen = max((number for number, _ in settled), default=self._incidents_seen)
        replaced = {record.name for change in plan.changes for record in change.former}
        records = {name: record for name, record in records.items() if name not in replaced}
        records |= {change.record.name: change.record for change in plan.changes}
        self._start_calls(records, busy)
        world = apply_cordons(
            world, records, now, monitored=self._monitors is not None, proofs=proofs
        )
        self._capacity.look(world, fence, now)
        used = {
            name: report.usage.memory_percent
            for name, report in self._reports.items()
            if report.usage.memory_percent
        }
        return replace(
            world,
            memory_percent=used,
            idle_gpus=self._usage.look(world, records, self._reports, fence, now),
        )

    def _read_reports(self, records: Mapping[str, NodeRecord], now: float) -> None:
        if self._monitors is None or abs(now - self._reports_at) < REPORTS_S:
            return
        self._reports = {}
        self._reports_at = now
        try:
            self._reports = self._monitors.reports(
                {name: r.monitor_memory for name, r in records.items() if r.monitor_memory}
            )
        except Unavailable as error:
            _log.warning("cannot read the nodes' monitors: %s", error)

    def _read_proofs(
        self, nodes: Sequence[Node], records: Mapping[str, NodeRecord]
    ) -> dict[str, StorageProof]:
        if self._proofs is None:
            return {}
        return self._proofs.proofs(
            nodes,
            {
                node.id: proof_trigger(records.get(node.name), self._reports.get(node.name))
                for node in nodes
            },
        )

    def _results(
        self, records: Mapping[str, NodeRecord]
    ) -> tuple[dict[str, tuple[CheckResult, ...]], dict[str, HealthReport]]:
        """Return the results of pending checks and clears.

        Each is kept until a saved record no longer waits for it.
        """
        checked = {}
        cleared = {}
        for name, (request, future) in list(self._calls.items()):
            if not future.done():
                continue
            error = future.exception()
            if name not in records or request not in (
                records[name].pending_check,
                records[name].pending_clear,
            ):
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

    def _start_calls(self, records: Mapping[str, NodeRecord], busy: Collection[str]) -> None:
        running = {
            name: request for name, (request, future) in self._calls.items() if not future.done()
        }
        due = [
            (name, asked)
            for name, r in records.items()
            if r.reachable and (asked := r.pending_clear or r.pending_check)
        ]
        for name, request in sorted(
            due,
            key=lambda pair: (isinstance(pair[1], PendingCheck) and pair[1].routine, pair[1].at),
        ):
            if len(running) >= MAX_CALLS:
                return
            started = name in running or (name in self._calls and self._calls[name][0] == request)
            is_at_capacity = (
                records[name].is_held(busy)
                or sum(map(_is_load, running.values())) >= MAX_LOAD_CHECKS
            )
            if started or (_is_load(request) and is_at_capacity):
                continue
            idle = [
                r.name
                for r in records.values()
                if r.takes_jobs and r.name != name and not r.is_held(busy)
            ]
            future = self._submit(partial(self._call, name, request, idle[:PARTNERS]))
            self._calls[name] = (request, future)
            running[name] = request
            future.add_done_callback(self._ended)

    def _ended(self, future: Future[Any]) -> None:
        if future.exception() is None:  # a call that fails at once must not make the loop spin
            self._wake.set()

    def _call(
        self, name: str, request: MonitorRequest, partners: Sequence[str]
    ) -> HealthReport | tuple[CheckResult, ...]:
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


def _is_load(request: MonitorRequest) -> bool:
    return isinstance(request, PendingCheck) and request.level is CheckLevel.LOAD


class CapacityMeter:
    """Records how many GPUs the cluster has, and how many of them no job holds.

    Collects in memory, and saves every ``SAVE_S``. What a server had not saved when it stopped
    is unknown time."""

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        self._fence: int | None = None
        self._gpus: dict[LabelPairs, GpuCapacity] = {}
        self._unsaved: CapacityByHour = {}
        self._looked_at = self._saved_at = 0.0

    def look(self, world: ClusterView, fence: int, now: float) -> None:
        """Count the GPUs and save their time, when due. Raises LeaseLost, Unavailable."""
        if fence != self._fence:  # another server may have recorded the time since the last look
            self._fence = fence
            self._gpus = {}
            self._saved_at = now
        elif abs(now - self._looked_at) < LOOK_S:
            return
        self._unsaved = add_capacity_time(self._unsaved, self._gpus, self._looked_at, now)
        self._gpus = count_gpus(world.nodes or (), world.attempts.values())
        self._looked_at = now
        if self._unsaved and abs(now - self._saved_at) >= SAVE_S:
            # No second try: a write that failed may have been committed.
            hours = self._unsaved
            self._unsaved = {}
            self._saved_at = now
            self._store.add_capacity(hours, fence)
