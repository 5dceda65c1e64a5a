"""The operations on nodes behind the API.

They only save what a person wants; the reconciler does the work. They need only the database. While
Ray does not respond, they use what the reconciler saw last. All can raise the store's Unavailable.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from orchestrator.core.insights.gpu_use import GpuSample
from orchestrator.core.model.entities import Node, Wish
from orchestrator.core.nodes import operator_requests
from orchestrator.core.nodes.advice import NodeAdvice, explain_node, raised_alarms
from orchestrator.core.nodes.former_names import find_former_records
from orchestrator.core.nodes.observation import is_forgotten, observe_nodes
from orchestrator.core.nodes.plan import NodePlan
from orchestrator.core.nodes.records import (
    ClusterAlarms,
    NodeChange,
    NodeEventRecord,
    NodeReason,
    NodeRecord,
)
from orchestrator.errors import NotFoundError, Unavailable, VersionConflictError
from orchestrator.ports import NodeBackend, NodeStore, WallClock
from orchestrator.principal import ScopedService
from orchestrator.services.event_log import log_node_events
from workers.contract.health import Usage

_TRIES = 20  # if the reconciler changes the same node at the same time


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
        self, store: NodeStore, nodes: NodeBackend, clock: WallClock, wake: threading.Event
    ) -> None:
        self._store = store
        self._nodes = nodes
        self._clock = clock
        self._wake = wake

    def nodes(self) -> list[NodeView]:
        """Return all nodes by name, each once for each worker.

        Raises Unavailable if Ray does not respond and no node is stored.
        """
        listed = self._listed()
        now = self._clock.now()
        views = self.explain(
            [record for record in self._records(listed) if _is_listed(record, now)],
            stale=listed is None,
        )
        return [_of_worker(view, worker) for view in views for worker in view.record.workers]

    def node(self, ref: str) -> NodeView:
        """Return the node that ``ref`` names. Raises NotFoundError ``node_not_found``."""
        return self._view(self._listed(), ref)

    def stored(self) -> list[NodeView]:
        """Return all machines as the reconciler saw them last, without asking Ray."""
        return self.explain(self.stored_records())

    def stored_records(self) -> list[NodeRecord]:
        """Like ``stored``, without jobs and advice, which take most of the time."""
        now = self._clock.now()
        return [record for record in self._records(None) if _is_listed(record, now)]

    def head(self) -> NodeRecord | None:
        """Return the saved record of Ray's head, even if lists of nodes leave it out."""
        return next(
            (
                record
                for record in self._store.records().values()
                if record.seen.head and record.reachable
            ),
            None,
        )

    def stored_node(self, ref: str) -> NodeView:
        """Like ``node``, without asking Ray."""
        return self._view(None, ref)

    def explain(self, records: Sequence[NodeRecord], stale: bool = True) -> list[NodeView]:
        """Add each node's jobs and advice."""
        alarms = self._store.alarms()
        by_id = self._store.jobs()
        now = self._clock.now()
        views = []
        for record in records:
            jobs = sorted({job for node_id in record.ids for job in by_id.get(node_id, ())})
            views.append(
                NodeView(record, jobs, explain_node(record, bool(jobs), alarms, now), stale)
            )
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
        self, ref: str, reason: str, wish: Wish = Wish.CORDONED, deadline_s: float | None = None
    ) -> NodeView:
        """Cordon or drain a node. ``deadline_s``: in how many seconds the machine goes away."""
        deadline = None if deadline_s is None else self._clock.now() + deadline_s
        view = self._change(
            ref, lambda change, _: operator_requests.cordon_node(change, reason, wish, deadline)
        )
        if deadline_s is not None:
            self.principal.audit(detail=f"with a deadline in {deadline_s:g} s")
        return view

    def uncordon(self, ref: str, reason: str, force: bool = False) -> NodeView:
        return self._change(
            ref, lambda change, _: operator_requests.uncordon_node(change, reason, force)
        )

    def check(self, ref: str, reason: str) -> NodeView:
        return self._change(
            ref, lambda change, busy: operator_requests.request_check(change, reason, busy)
        )

    def clear(self, ref: str, reason: str, condition: str | None = None) -> NodeView:
        return self._change(
            ref, lambda change, _: operator_requests.request_clear(change, reason, condition)
        )

    def reset_breaker(self, reason: str) -> None:
        """Let KeepStep cordon nodes again. Does nothing unless the breaker has tripped."""
        since = self._store.alarms().breaker_since
        now = self._clock.now()
        if since is not None:
            event = NodeEventRecord(
                None, now, NodeReason.BREAKER_RESET, reason, self.principal.actor
            )
            self._save(
                NodePlan(alarms={"breaker_since": None, "breaker_reset_at": since}, events=[event])
            )
            self._wake.set()

    def _change(self, ref: str, verb: Callable[[NodeChange, bool], None]) -> NodeView:
        """Apply a verb, which also learns whether jobs hold the node.

        Raises NotFoundError, RefusedError.
        """
        listed = self._listed()
        for _ in range(_TRIES):
            stored = self._store.records()
            view = self.explain([_find(self._records(listed), ref)])[0]
            # Start from the stored record: only the reconciler saves observations, with their
            # events.
            change = NodeChange(
                stored.get(view.record.name, view.record), self._clock.now(), self.principal.actor
            )
            change.former = find_former_records(stored, listed or ()).get(view.record.name, ())
            self.principal.audit(target=view.record.name)
            verb(change, bool(view.jobs))
            with suppress(VersionConflictError):
                if change.changed:
                    self._save(NodePlan([change]))
                view = self._view(listed, ref)
                self._wake.set()
                return view
        raise Unavailable(f"node {ref!r} keeps changing, so the request was not saved")

    def _save(self, plan: NodePlan) -> None:
        self._store.save(plan, None)
        log_node_events(plan.all_events)

    def _listed(self) -> Sequence[Node] | None:
        try:
            return self._nodes.nodes()
        except Unavailable:
            if not self._store.records():
                raise
            return None

    def _view(self, listed: Sequence[Node] | None, ref: str) -> NodeView:
        view = self.explain([_find(self._records(listed), ref)], stale=listed is None)[0]
        meant = [
            worker
            for worker in view.record.workers
            if ref != view.record.name and worker.id.startswith(ref)
        ]
        return _of_worker(view, meant[0]) if meant else view

    def _records(self, listed: Sequence[Node] | None) -> list[NodeRecord]:
        records = self._store.records()
        now = self._clock.now()
        if listed is not None:
            records = {
                name: change.record for name, change in observe_nodes(records, listed, now).items()
            }
        return sorted(records.values(), key=lambda record: _natural_sort_key(record.name))


def _is_listed(record: NodeRecord, now: float) -> bool:
    return not record.seen.is_server and not is_forgotten(record, now)


def _of_worker(view: NodeView, worker: Node) -> NodeView:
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


def _find(records: Sequence[NodeRecord], ref: str) -> NodeRecord:
    found = [
        record
        for record in records
        if ref == record.name or any(worker.id == ref for worker in record.workers)
    ]
    found = found or [
        record
        for record in records
        if len(ref) >= 12 and any(node_id.startswith(ref) for node_id in record.ids)
    ]
    # Its name in release 0.2.
    at_address = [record for record in records if record.is_worker and record.seen.address == ref]
    if not found and len(at_address) == 1:
        return at_address[0]
    if not found:
        raise NotFoundError(
            "node_not_found", f"no node has the id or name {ref!r}; `keepstep node list` lists them"
        )
    return found[0]
