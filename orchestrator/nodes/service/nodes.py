"""The operations on nodes behind the API.

They only save what a person wants; the reconciler does the work. They need only the database. While
Ray does not respond, they use what the reconciler saw last. All can raise the store's Unavailable.
"""

import re
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from orchestrator.accounts.principal import ScopedService
from orchestrator.clock import WallClock
from orchestrator.cluster.backends import NodeBackend
from orchestrator.errors import NotFoundError, Unavailable, VersionConflictError
from orchestrator.event_log import log_node_events
from orchestrator.nodes.model.node import DesiredNodeState, Node
from orchestrator.nodes.model.records import (
    ClusterAlarms,
    NodeChange,
    NodeEventRecord,
    NodeReason,
    NodeRecord,
)
from orchestrator.nodes.rules import operator_requests
from orchestrator.nodes.rules.advice import NodeAdvice, explain_node, raised_alarms
from orchestrator.nodes.rules.gpu_use import GpuSample
from orchestrator.nodes.rules.observation import is_forgotten, observe_nodes
from orchestrator.nodes.rules.plan import NodePlan
from orchestrator.nodes.store import SqlNodes
from workers.contract.health import Usage

_TRIES = 20  # if the reconciler changes the same node at the same time
MIN_ID_PREFIX = 12  # characters of a Ray id that name a node


@dataclass(frozen=True)
class NodeView:
    """A node as people see it.

    ``jobs``: ids of those that hold it. ``stale``: Ray did not confirm ``record.seen``.
    """

    record: NodeRecord
    jobs: Sequence[str]
    advice: NodeAdvice
    stale: bool


class NodeService(ScopedService):
    """Lists, cordons and checks nodes for the API. ``wake`` starts the next reconciler pass.

    ``ref`` is a node's name, its Ray id, or at least 12 characters of that id.
    """

    def __init__(
        self, store: SqlNodes, nodes: NodeBackend, clock: WallClock, wake: threading.Event
    ) -> None:
        self._store = store
        self._nodes = nodes
        self._clock = clock
        self._wake = wake

    def nodes(self, ask_ray: bool = True) -> list[NodeView]:
        """Return all nodes by name, each once for each worker.

        Raises Unavailable if Ray does not respond and no node is stored.
        """
        views = self._list_machines(self._list_ray_nodes() if ask_ray else None)
        return [_narrow_to_worker(view, worker) for view in views for worker in view.record.workers]

    def node(self, ref: str, ask_ray: bool = True) -> NodeView:
        """Return the node that ``ref`` names. Raises NotFoundError ``node_not_found``."""
        return self._build_view(self._list_ray_nodes() if ask_ray else None, ref)

    def stored(self) -> list[NodeView]:
        """Return all machines as the reconciler saw them last, without asking Ray."""
        return self._list_machines(ray_nodes=None)

    def head(self) -> NodeRecord | None:
        """Return the saved record of Ray's head, even if lists of nodes leave it out."""
        records = self._store.records().values()
        return next((record for record in records if record.seen.head and record.reachable), None)

    def _list_machines(self, ray_nodes: Sequence[Node] | None) -> list[NodeView]:
        now = self._clock.now()
        records = [
            record
            for record in self._read_records(ray_nodes)
            if not record.seen.is_server and not is_forgotten(record, now)
        ]
        return self._explain(records, stale=ray_nodes is None)

    def _explain(self, records: Sequence[NodeRecord], stale: bool) -> list[NodeView]:
        alarms = self._store.alarms()
        jobs_by_id = self._store.jobs()
        now = self._clock.now()
        views = []
        for record in records:
            jobs = sorted({job for node_id in record.ids for job in jobs_by_id.get(node_id, ())})
            advice = explain_node(record, bool(jobs), alarms, now)
            views.append(NodeView(record, jobs, advice, stale))
        return views

    def usage(self, views: Sequence[NodeView]) -> dict[str, Usage]:
        """Return the newest sample of each reachable node that has one, by name."""
        return self._store.usage([view.record.name for view in views if view.record.reachable])

    def gpu_history(self, name: str) -> list[GpuSample]:
        """Return the samples of a node's GPUs, oldest first."""
        return self._store.gpu_history(name)

    def history(self, name: str | None, limit: int) -> list[NodeEventRecord]:
        """Return the newest events of a node, or (None) of the cluster, oldest first."""
        return self._store.history(name, limit)

    def alarms(self) -> ClusterAlarms:
        return self._store.alarms()

    def raised_alarms(self) -> list[tuple[str, str, float]]:
        """Return the reason, message and start of each alarm that holds."""
        return raised_alarms(self.alarms(), self.head())

    def cordon(
        self,
        ref: str,
        reason: str,
        desired: DesiredNodeState = DesiredNodeState.CORDONED,
        deadline_s: float | None = None,
    ) -> NodeView:
        """Cordon or drain a node, as ``desired`` says.

        ``deadline_s``: in how many seconds the machine goes away.
        """
        deadline = None if deadline_s is None else self._clock.now() + deadline_s
        view = self._change_node(
            ref, lambda change, _: operator_requests.cordon_node(change, reason, desired, deadline)
        )
        if deadline_s is not None:
            self.principal.audit(detail=f"with a deadline in {deadline_s:g} s")
        return view

    def uncordon(self, ref: str, reason: str, force: bool = False) -> NodeView:
        return self._change_node(
            ref, lambda change, _: operator_requests.uncordon_node(change, reason, force)
        )

    def check(self, ref: str, reason: str) -> NodeView:
        return self._change_node(
            ref, lambda change, busy: operator_requests.request_check(change, reason, busy)
        )

    def clear(self, ref: str, reason: str) -> NodeView:
        return self._change_node(
            ref, lambda change, _: operator_requests.request_clear(change, reason)
        )

    def start_drill(self, ref: str, job_id: str) -> NodeView:
        return self._change_node(
            ref, lambda change, _: operator_requests.start_drill(change, job_id)
        )

    def reset_breaker(self, reason: str) -> None:
        """Let KeepStep cordon nodes again. Does nothing unless the breaker has tripped."""
        tripped_at = self._store.alarms().breaker_since
        now = self._clock.now()
        if tripped_at is not None:
            event = NodeEventRecord(
                None, now, NodeReason.BREAKER_RESET, reason, self.principal.actor
            )
            # The breaker ignores cordons up to ``breaker_reset_at``. Set that to the time of the
            # trip, or the same cordons would trip the breaker again at once.
            self._save(
                NodePlan(
                    alarms={"breaker_since": None, "breaker_reset_at": tripped_at}, events=[event]
                )
            )
            self._wake.set()

    def _change_node(self, ref: str, apply_request: Callable[[NodeChange, bool], None]) -> NodeView:
        """Apply an operator's request to a node, save it, and return the node's new view.

        ``apply_request`` gets the change to fill in, and whether jobs hold the node. Start over if
        the node changes at the same time. Raises NotFoundError, RefusedError.
        """
        ray_nodes = self._list_ray_nodes()
        for _ in range(_TRIES):
            stored = self._store.records()
            view = self._build_view(ray_nodes, ref)
            # Start from the stored record: only the reconciler saves observations, with their
            # events.
            change = NodeChange(
                stored.get(view.record.name, view.record), self._clock.now(), self.principal.actor
            )
            self.principal.audit(target=view.record.name)
            apply_request(change, bool(view.jobs))
            with suppress(VersionConflictError):
                if change.changed:
                    self._save(NodePlan([change]))
                view = self._build_view(ray_nodes, ref)
                self._wake.set()
                return view
        raise Unavailable(f"node {ref!r} keeps changing, so the request was not saved")

    def _save(self, plan: NodePlan) -> None:
        self._store.save(plan, fence=None)
        log_node_events(plan.all_events)

    def _list_ray_nodes(self) -> Sequence[Node] | None:
        """Return the nodes that Ray lists, or None if it does not respond but some are stored."""
        try:
            return self._nodes.nodes()
        except Unavailable:
            if not self._store.records():
                raise
            return None

    def _build_view(self, ray_nodes: Sequence[Node] | None, ref: str) -> NodeView:
        """Return the machine that ``ref`` names, or its worker if ``ref`` is that worker's id."""
        record = _find_record(self._read_records(ray_nodes), ref)
        (view,) = self._explain([record], stale=ray_nodes is None)
        if ref != record.name:
            for worker in record.workers:
                if worker.id.startswith(ref):
                    return _narrow_to_worker(view, worker)
        return view

    def _read_records(self, ray_nodes: Sequence[Node] | None) -> list[NodeRecord]:
        """Return the stored records, sorted by name, and updated with ``ray_nodes`` if given."""
        records = self._store.records()
        now = self._clock.now()
        if ray_nodes is not None:
            records = {
                name: change.record
                for name, change in observe_nodes(records, ray_nodes, now).items()
            }
        return sorted(records.values(), key=lambda record: _natural_sort_key(record.name))


def _narrow_to_worker(view: NodeView, worker: Node) -> NodeView:
    """Return the view with one worker's id, address and capacity.

    Health, cordons and jobs stay those of its machine.
    """
    return (
        view
        if worker is view.record.seen
        else replace(view, record=replace(view.record, seen=worker))
    )


def _natural_sort_key(name: str) -> str:
    """Return a sort key that puts node-2 before node-10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), name)


def _find_record(records: Sequence[NodeRecord], ref: str) -> NodeRecord:
    """Find a node by its name or Ray id, else by the start of an id.

    Raises NotFoundError ``node_not_found``.
    """
    for record in records:
        if ref == record.name or any(worker.id == ref for worker in record.workers):
            return record
    if len(ref) >= MIN_ID_PREFIX:
        for record in records:
            if any(node_id.startswith(ref) for node_id in record.ids):
                return record
    raise NotFoundError(
        "node_not_found", f"no node has the id or name {ref!r}; `keepstep node list` lists them"
    )
