"""A fleet whose machines can repair themselves."""

from dataclasses import replace

from orchestrator.jobs.model.entities import ClusterView
from orchestrator.nodes.model.node import DesiredNodeState, NodeState
from orchestrator.nodes.rules import repairs
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.scheduling.model import JobPlacement
from orchestrator.scheduling.rules.queue import decide_queue
from tests.orchestrator.make import NOW, job, spec
from tests.orchestrator.nodes.fleet import PASSED, Fleet, fatal_fault, fault
from workers.contract.health import SITE_CHECK, SITE_COMMANDS, Remedy, RepairOrder, RepairResult

REBOOTABLE_XID = fatal_fault(repair=Remedy.REBOOT)


class RepairableFleet(Fleet):
    """Machines n0, n1, ... with a check and a repair command. ``head``: the one that also has the cluster's head."""

    def __init__(self, size: int = 3, head: str | None = None) -> None:
        super().__init__(size)
        self.commands = SITE_COMMANDS
        self.nodes = {name: replace(one, address=f"address-of-{name}", head=name == head) for name, one in self.nodes.items()}
        self.reports = {name: replace(report, commands=SITE_COMMANDS) for name, report in self.reports.items()}
        self.run_pass()

    @property
    def orders(self) -> dict[str, RepairOrder]:
        all_orders = repairs.build_monitor_orders(self.records.values())
        return {name: orders.repair for name, orders in all_orders.items() if orders.repair}

    @property
    def closed_nodes(self) -> list[str]:
        cluster = apply_cordons(ClusterView((), {}, {}, (*self.nodes.values(),)), self.records, self.now)
        return [node.name for node in cluster.nodes if node.desired is not DesiredNodeState.SCHEDULABLE]

    def start_jobs(self) -> list[str]:
        """Return which would start: an old job that needs all nodes, and a new one that needs one."""
        large = job(id="large", spec=spec(resources={"nodes": len(self.nodes), "cpus_per_node": 2}), created_at=NOW - 3600)
        cluster = apply_cordons(ClusterView((), {}, {}, (*self.nodes.values(),)), self.records, self.now)
        answers = decide_queue(cluster, [large, job(id="small")], self.now).answers
        return [job_id for job_id, answer in answers.items() if isinstance(answer, JobPlacement)]

    def end_command(self, exit_code: int) -> None:
        result = RepairResult(self.orders["n0"].at, exit_code, "no such device")
        self.reports["n0"] = replace(self.reports["n0"], repair_result=result)
        self.run_pass()

    def switch_off(self) -> None:
        self.nodes["n0"] = replace(self.nodes["n0"], state=NodeState.UNREACHABLE)
        del self.reports["n0"]
        self.run_pass()

    def switch_on(self) -> None:
        self.nodes["n0"] = replace(self.nodes["n0"], id=f"n0-at-{self.now}", state=NodeState.READY)
        self.report()

    def go_through_repair(self) -> None:
        self.report(REBOOTABLE_XID)
        self.end_command(0)
        self.report()
        self.finish_check(PASSED)

    def fail_site_check(self, name: str) -> None:
        self.report(replace(fault("cordon", "SiteCheckFailed"), subject=SITE_CHECK, since=self.now, repair=Remedy.REBOOT), name=name)

    def pass_site_check(self, name: str) -> None:
        self.reports[name] = replace(self.reports[name], conditions=(), site_check_passed_at=self.now)
        self.run_pass()

    def fail_site_check_again(self, name: str) -> None:
        self.run_pass()
        self.reports[name] = replace(self.reports[name], site_check_failed_at=self.now)
        self.run_pass()
