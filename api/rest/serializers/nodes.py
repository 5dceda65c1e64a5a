"""Answers about nodes and the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from pydantic import TypeAdapter

from api.http.timestamps import format_optional_utc, format_utc
from keepstep import schemas
from orchestrator.nodes.model.records import FinishedCheck, NodeCordon, NodeEventRecord
from orchestrator.nodes.service.nodes import NodeService, NodeView
from workers.contract.health import Condition, Usage

MAX_HISTORY_EVENTS = 100  # events in an answer
_USAGE = TypeAdapter(Usage)


def serialize_nodes(service: NodeService, views: Sequence[NodeView]) -> list[schemas.Node]:
    """Return the nodes with their usage, and without their history."""
    usage = service.usage(views)
    return [_serialize_node(view, usage.get(view.record.name), history=None) for view in views]


def serialize_node(service: NodeService, view: NodeView) -> schemas.Node:
    """Return a node with its usage and history."""
    name = view.record.name
    history = service.history(name, MAX_HISTORY_EVENTS)
    return _serialize_node(view, service.usage([view]).get(name), history)


def _serialize_node(
    view: NodeView, usage: Usage | None, history: Sequence[NodeEventRecord] | None
) -> schemas.Node:
    record = view.record
    node = view.record.seen
    advice = view.advice
    return schemas.Node(
        id=node.id,
        name=node.name,
        address=node.address,
        state=node.state.value,
        head=node.head,
        cpus=node.cpus,
        gpus=node.gpus,
        memory_gb=node.memory_gb,
        free_cpus=node.free_cpus,
        free_gpus=node.free_gpus,
        free_memory_gb=node.free_memory_gb,
        gpu_type=node.gpu_type,
        labels=node.labels,
        stale=view.stale,
        wish=record.desired.value,
        cordons=[_serialize_cordon(cordon) for cordon in record.cordons],
        status=advice.status.value,
        since=format_utc(advice.since),
        why=advice.why,
        next_step=advice.next_step,
        remedy=advice.remedy,
        needs_action=advice.needs_action,
        takes_jobs=record.takes_jobs,
        jobs=list(view.jobs),
        conditions=[
            _serialize_condition(condition, by_server=condition in record.server_conditions)
            for condition in record.conditions
        ],
        unavailable_checks=list(record.unavailable_checks),
        commands=list(record.commands),
        repair=cast(Any, record.repair_state),
        pending_check=record.pending_check.level.value if record.pending_check else None,
        last_check=_serialize_check(record.last_check) if record.last_check else None,
        usage=_USAGE.dump_python(usage, mode="json") if usage and record.reachable else None,
        history=None if history is None else _serialize_events(history),
    )


def serialize_alarms(service: NodeService) -> list[schemas.Alarm]:
    return [
        schemas.Alarm(reason=reason, message=message, since=format_utc(since))
        for reason, message, since in service.raised_alarms()
    ]


def serialize_cluster(service: NodeService, failures: int, node_hours: float) -> schemas.Cluster:
    return schemas.Cluster(
        alarms=serialize_alarms(service),
        history=_serialize_events(service.history(None, MAX_HISTORY_EVENTS)),
        failures=failures,
        node_hours=node_hours,
    )


def _serialize_condition(condition: Condition, by_server: bool) -> schemas.Condition:
    return schemas.Condition(
        type=condition.type,
        subject=condition.subject,
        status=condition.status.value,
        reason=condition.reason,
        message=condition.message,
        since=format_utc(condition.since),
        severity=condition.severity.value,
        owner="server" if by_server else "monitor",
        action=condition.action.value,
        evidence=condition.evidence,
        remedy=condition.remedy,
        latched=condition.latched,
    )


def _serialize_check(check: FinishedCheck) -> schemas.Check:
    results = [
        schemas.CheckResult(
            name=r.name, status=r.status.value, message=r.message, seconds=r.seconds
        )
        for r in check.results
    ]
    return schemas.Check(
        level=check.level.value, status=check.status.value, at=format_utc(check.at), results=results
    )


def _serialize_events(history: Sequence[NodeEventRecord]) -> list[schemas.NodeEvent]:
    return [
        schemas.NodeEvent(
            at=format_utc(event.at), reason=event.reason, message=event.message, actor=event.actor
        )
        for event in history
    ]


def _serialize_cordon(cordon: NodeCordon) -> schemas.Cordon:
    deadline = format_optional_utc(cordon.deadline)
    return schemas.Cordon(
        wish=cordon.desired.value,
        owner=cordon.owner,
        reason=cordon.reason,
        at=format_utc(cordon.at),
        deadline=deadline,
    )
