"""Response models for nodes. Fields may be added, but never renamed or removed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from pydantic import BaseModel, Field

from api.server.schemas import Time, utc
from orchestrator.core.model import NodeState, Wish
from orchestrator.core.nodes.advice import NodeStatus, raised_alarms
from orchestrator.core.nodes.records import Alarms, Check, NodeEvent
from orchestrator.node_service import NodeView
from workers.contract.health import CheckLevel, CheckResult, CheckStatus, ConditionStatus, HealthAction, Severity, Usage

HISTORY = 100  # events in an answer


class ConditionOut(BaseModel):
    """One fact about a node's health."""

    type: str = Field(examples=["XidFatal"])
    subject: str = Field(description="The part of the node, such as `GPU 3`. Empty for the whole node.")
    status: ConditionStatus = Field(description="`unknown`: it held when its signal could last be read.")
    reason: str = Field(description="One word for programs.")
    message: str
    since: Time
    severity: Severity
    owner: Literal["monitor", "server"] = Field(description="Who found it and ends it: the node's monitor, or the server.")
    action: HealthAction = Field(description="What it calls for.")
    evidence: str
    remedy: str
    latched: bool = Field(description="true if it stays after its signal is gone, until a reboot or until you clear it.")


class CordonOut(BaseModel):
    """An owner's wish to keep jobs off a node."""

    wish: Wish
    owner: str = Field(description="`keepstep`, or the person who asked.")
    reason: str
    at: Time


class CheckOut(BaseModel):
    """A finished check of a node."""

    level: CheckLevel
    status: CheckStatus = Field(description="The worst of its results.")
    at: Time
    results: list[CheckResult]

    @classmethod
    def of(cls, check: Check | None) -> CheckOut | None:
        return None if check is None else cls(level=check.level, status=check.status, at=utc(check.at), results=list(check.results))


class NodeEventOut(BaseModel):
    """One line in the history of a node or of the cluster."""

    at: Time
    reason: str
    message: str
    actor: str = Field(description="`keepstep`, or the person who asked.")

    @classmethod
    def of(cls, event: NodeEvent) -> NodeEventOut:
        return cls(at=utc(event.at), reason=event.reason, message=event.message, actor=event.actor)


class NodeOut(BaseModel):
    """A node of the cluster."""

    id: str = Field(description="Ray's id. It changes each time the node starts.")
    name: str
    address: str
    state: NodeState = Field(description="What the cluster observes.")
    head: bool = Field(description="true for Ray's head node.")
    cpus: float
    gpus: int
    memory_gb: float
    free_cpus: float
    free_gpus: float
    free_memory_gb: float
    labels: dict[str, str]
    stale: bool = Field(description="true if this server cannot reach Ray, so the fields above are the last ones that were saved.")
    wish: Wish = Field(description="What people or KeepStep want: the strictest of `cordons`.")
    cordons: list[CordonOut] = Field(description="At most one by a person and one by KeepStep.")
    status: NodeStatus = Field(description="State, wish and conditions in one word. `warning`: it has a problem, but takes jobs.")
    since: Time = Field(description="When the problem or cordon began. For a healthy node, when it joined or was uncordoned.")
    why: str | None = Field(description="Why it is not healthy.")
    next_step: str | None = Field(description="What happens next.")
    remedy: str | None = Field(description="What you should do. null: nothing.")
    jobs: list[str] = Field(description="Ids of the jobs on it.")
    conditions: list[ConditionOut] = Field(description="The worst comes first.")
    pending_check: CheckLevel | None = Field(description="The check that is due or running.")
    last_check: CheckOut | None
    usage: Usage | None = Field(description="Its monitor's newest sample. null if there is none.")
    history: list[NodeEventOut] | None = Field(description=f"The newest {HISTORY} events, oldest first. null in lists.")

    @classmethod
    def of(cls, view: NodeView, usage: Usage | None, history: Sequence[NodeEvent] | None = None) -> NodeOut:
        record, node, advice = view.record, view.record.seen, view.advice
        conditions = [vars(c) | {"since": utc(c.since), "owner": "server" if c in record.found else "monitor"} for c in record.conditions]
        return cls(
            id=node.id, name=node.name, address=node.address, state=node.state, head=node.head, cpus=node.cpus, gpus=node.gpus,
            memory_gb=node.memory_gb, free_cpus=node.free_cpus, free_gpus=node.free_gpus, free_memory_gb=node.free_memory_gb,
            labels=node.labels, stale=view.stale, wish=record.wish,
            cordons=[CordonOut(wish=c.wish, owner=c.owner, reason=c.reason, at=utc(c.at)) for c in (record.manual, record.automatic) if c],
            status=advice.status, since=utc(advice.since), why=advice.why, next_step=advice.next_step, remedy=advice.remedy,
            jobs=list(view.jobs), conditions=[ConditionOut(**fields) for fields in conditions],
            pending_check=record.pending_check.level if record.pending_check else None, last_check=CheckOut.of(record.last_check),
            usage=usage if record.reachable else None, history=None if history is None else [NodeEventOut.of(event) for event in history],
        )  # fmt: skip


class AlarmOut(BaseModel):
    """A problem of the whole cluster that needs a person."""

    reason: str = Field(description="`BreakerTripped` or `NoNodeLeft`.")
    message: str
    since: Time


class ClusterOut(BaseModel):
    """What concerns all nodes together."""

    alarms: list[AlarmOut]
    history: list[NodeEventOut] = Field(description=f"The newest {HISTORY} alarms and resets, oldest first.")

    @classmethod
    def of(cls, alarms: Alarms, history: Sequence[NodeEvent]) -> ClusterOut:
        raised = [AlarmOut(reason=reason, message=message, since=utc(since)) for reason, message, since in raised_alarms(alarms)]
        return cls(alarms=raised, history=[NodeEventOut.of(event) for event in history])
