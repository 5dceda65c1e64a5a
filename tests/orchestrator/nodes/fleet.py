"""Nodes whose records go through the pure rules, pass by pass."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from orchestrator.jobs.model.entities import Job
from orchestrator.nodes.model.records import ClusterAlarms, NodeChange, NodeEventRecord, NodeRecord
from orchestrator.nodes.rules.advice import NodeAdvice, explain_node
from orchestrator.nodes.rules.plan import NodePlan, NodePlanInput, plan_nodes
from orchestrator.nodes.rules.repairs import Tenant
from orchestrator.notifications.rules import build_node_notifications
from tests.orchestrator.make import NOW, node
from workers.contract.health import CheckResult, CheckStatus, Condition, ConditionStatus, HealthAction, HealthReport, Severity
from workers.contract.messages import FailureClass, FollowUp, Incident

PASSED, FAILED, UNKNOWN = ((CheckResult("memory", CheckStatus(status), "copied 16 MB"),) for status in ("passed", "failed", "unknown"))


def fault(action: str = "drain", kind: str = "XidFatal") -> Condition:
    message, remedy = "GPU 0 fell off the bus.", "Reboot the node."
    return Condition(kind, "GPU 0", ConditionStatus.TRUE, "Xid79", message, NOW, Severity.CRITICAL, HealthAction(action), remedy, "", True)


def fatal_fault(**changes: Any) -> Condition:
    return replace(fault(), is_fatal=True, **changes)


def failure(job: str = "job-a", **changes: Any) -> Incident:
    crash = Incident(job, 1, 0, NOW, "signal", FailureClass.INFRASTRUCTURE, "it crashed", FollowUp.RESTART, blamed_node="n0")
    return replace(crash, **changes)


class Fleet:
    """Nodes n0, n1, ... that have just passed their first check."""

    def __init__(self, size: int = 3, gpus: int = 0) -> None:
        self.now, self.alarms, self.busy = NOW, ClusterAlarms(), set[str]()
        self.unable_to_save = set[str]()  # the nodes whose jobs cannot
        self.commands: tuple[str, ...] = ()
        self.nodes = {f"n{n}": node(f"n{n}", gpus=gpus) for n in range(size)}
        self.reports = dict.fromkeys(self.nodes, HealthReport((), "", NOW))
        self.records: dict[str, NodeRecord] = {}
        self.events: list[NodeEventRecord] = []
        self.notified: list[str | None] = []
        self.incidents: list[Incident] = []
        self.jobs: list[Job] = []
        self.run_pass()
        self.run_pass(checked=dict.fromkeys(self.nodes, PASSED))
        self.events.clear()

    @property
    def n0(self) -> NodeRecord:
        return self.records["n0"]

    @property
    def advice(self) -> NodeAdvice:
        return explain_node(self.n0, "n0" in self.busy, self.alarms, self.now)

    @property
    def reasons(self) -> list[str]:
        return [event.reason for event in self.events]

    @property
    def cordoned(self) -> list[str]:
        return [name for name, record in self.records.items() if record.cordon]

    def run_pass(self, seconds: float = 1, **news: Any) -> NodePlan:
        """Advance the clock and apply the node rules. Every pass gets all incidents again, like the first pass of a new server."""
        self.now += seconds
        incidents = list(enumerate(self.incidents, 1))
        news["jobs"] = self.jobs
        tenants = [Tenant(f"job-on-{name}", frozenset({name}), name not in self.unable_to_save) for name in sorted(self.busy)]
        plan = plan_nodes(
            NodePlanInput(self.records, [*self.nodes.values()], self.alarms, tenants, self.reports, incidents, **news), self.now
        )
        self.records |= {change.record.name: change.record for change in plan.changes}
        self.records = {name: record for name, record in self.records.items() if record not in plan.forget}
        self.alarms = replace(self.alarms, **plan.alarms)
        self.events += plan.all_events
        self.notified += [notification.node for notification in build_node_notifications(plan)]
        return plan

    def report(self, *conditions: Condition, name: str = "n0", settled: bool = True) -> None:
        """Let a node's monitor report these conditions, and run a pass. Without conditions, the node is healthy."""
        self.reports[name] = HealthReport(conditions, "", self.now, settled=settled, commands=self.commands)
        self.run_pass()

    def blame(self, *jobs: str, **changes: Any) -> None:
        """Add one incident per job that blames n0, and run a pass."""
        self.incidents += [failure(job, at=self.now, **changes) for job in jobs]
        self.run_pass()

    def finish_check(self, results: tuple[CheckResult, ...]) -> None:
        self.run_pass(checked={"n0": results})

    def operator_request(self, verb: Callable[..., None], *arguments: Any) -> None:
        """Apply the request of the operator ann to n0, with the reason "new fan", and run a pass."""
        change = NodeChange(self.n0, self.now, "ann")
        verb(change, "new fan", *arguments)
        self.records["n0"] = change.record
        self.events += change.events
        self.run_pass()


def plan_needing_action(*names: str, at: float = NOW) -> NodePlan:
    """Return a plan in which these new nodes need a person."""
    changes = [NodeChange(NodeRecord(name, node(name), at), at) for name in names]
    for change in changes:
        change.request = f"Reboot {change.record.name}."
    return NodePlan(changes)
