"""Simulated node monitors. The shipped health rules say what each fault asks of the server."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache

from tests.simulation.cluster import SimCluster
from workers.contract.health import (
    CheckLevel,
    CheckResult,
    CheckStatus,
    Condition,
    ConditionStatus,
    HealthReport,
    NodeFault,
    Severity,
    find_node_fault,
)
from workers.health.config_files import load_config
from workers.health.recording import play_gpu_drill

_shipped = cache(load_config)


class SimMonitors:
    """As the MonitorBackend port. A fault shows at the next poll, and at once in a check."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.faults: dict[str, Condition] = {}  # by node
        self.checked: list[str] = []  # nodes, in order

    def poll_now(self, node: str) -> NodeFault | None:
        """What a coordinator finds reaches the server too."""
        if node not in self.faults:
            return None
        self.faults[node] = replace(self.faults[node], since=min(self.faults[node].since, self._cluster.clock.now()))
        return find_node_fault([self.faults[node]])

    def xid(self, node: str, message: str = "GPU 0 had a fatal hardware error (XID 48).") -> None:
        self._raise(node, "XidFatal", "GPU 0", message)

    def play_drill(self, node: str) -> None:
        (self.faults[node],) = play_gpu_drill(self._cluster.clock.now(), _shipped().rules)

    def port_down(self, node: str) -> None:
        self._raise(node, "InfinibandDown", "mlx5_0", "mlx5_0 is down.")

    def _raise(self, node: str, name: str, subject: str, message: str) -> None:
        rule, polled_at = _shipped().rules[name], self._cluster.clock.now() + _shipped().poll_seconds
        is_latched = rule.latch != "no"
        self.faults[node] = Condition(
            name,
            subject,
            ConditionStatus.TRUE,
            name,
            message,
            polled_at,
            Severity.CRITICAL,
            rule.action,
            rule.remedy,
            "",
            is_latched,
            rule.fatal,
        )

    def reports(self, memories: Mapping[str, str], orders: object) -> dict[str, HealthReport]:
        now = self._cluster.clock.now()
        polled = {node: (fault,) for node, fault in self.faults.items() if fault.since <= now}
        return {node: HealthReport(polled.get(node, ()), "", now) for node in self._cluster.node_ids if node not in self._cluster.down}

    def check(self, node: str, level: CheckLevel) -> tuple[CheckResult, ...]:
        self.checked.append(node)
        return (CheckResult("gpu", CheckStatus.FAILED if node in self.faults else CheckStatus.PASSED, "as simulated"),)

    def check_network(self, nodes: Sequence[str], partners: Sequence[str]) -> dict[str, CheckResult]:
        return dict.fromkeys(nodes, CheckResult("network", CheckStatus.PASSED, "as simulated"))
