"""The requests that the server sends to its driver. ``orchestrator.ports`` says what each does."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar

from orchestrator.core.model.entities import GroupView, Node
from workers.contract.assignment import Assignment
from workers.contract.execs import ExecOrder
from workers.contract.group_spec import GroupSpec
from workers.contract.health import CheckLevel, CheckResult, HealthReport, MonitorOrders
from workers.contract.secrets import Secrets
from workers.health.checks.pairing import NodePair
from workers.health.recording import Recording
from workers.health.rules import HealthConfig

if TYPE_CHECKING:  # the server must not load Ray
    from orchestrator.adapters.ray.driver.groups import RayGroups
    from orchestrator.adapters.ray.driver.monitors import RayMonitors
    from orchestrator.adapters.ray.driver.nodes import RayNodes

Response = TypeVar("Response")


@dataclass(frozen=True)
class RayAdapters:
    """The parts of the driver that carry out requests."""

    groups: RayGroups
    nodes: RayNodes
    monitors: RayMonitors
    list_nodes: Callable[[], tuple[Node, ...]]  # also ends a driver whose own node has left


class DriverRequest(ABC, Generic[Response]):
    """A request to the driver, and the type of its response.

    The server waits ``limit_s`` for it. That is slightly longer than the driver's own limit, so
    that the driver can report a Ray cluster that does not respond.
    """

    limit_s: ClassVar[float]
    is_frequent: ClassVar[bool] = False  # every reconciler pass sends it

    @abstractmethod
    def run(self, adapters: RayAdapters) -> Response:
        """Carry out the request in the driver."""


@dataclass(frozen=True)
class ObserveGroupsRequest(DriverRequest[dict[tuple[str, int], GroupView]]):
    """Reads the state of groups."""

    keys: Sequence[tuple[str, int]]
    fence: int | None

    limit_s = 8.0
    is_frequent = True

    def run(self, adapters: RayAdapters) -> dict[tuple[str, int], GroupView]:
        return adapters.groups.observe(self.keys, self.fence)


@dataclass(frozen=True)
class ListGroupsRequest(DriverRequest[set[tuple[str, int]]]):
    """Lists the groups that still exist."""

    limit_s = 8.0
    is_frequent = True

    def run(self, adapters: RayAdapters) -> set[tuple[str, int]]:
        return adapters.groups.existing()


@dataclass(frozen=True)
class CreateGroupRequest(DriverRequest[None]):
    """Creates an attempt's group."""

    spec: GroupSpec
    secrets: Secrets
    fence: int

    limit_s = 13.0

    def run(self, adapters: RayAdapters) -> None:
        adapters.groups.create(self.spec, self.secrets, self.fence)


@dataclass(frozen=True)
class AssignGroupRequest(DriverRequest[None]):
    """Passes an assignment to a running group."""

    spec: GroupSpec
    assignment: Assignment
    secrets: Secrets
    fence: int

    limit_s = 13.0

    def run(self, adapters: RayAdapters) -> None:
        adapters.groups.assign(self.spec, self.assignment, self.secrets, self.fence)


@dataclass(frozen=True)
class RemoveGroupRequest(DriverRequest[bool]):
    """Removes what is left of a group."""

    job_id: str
    attempt: int
    fence: int

    limit_s = 45.0

    def run(self, adapters: RayAdapters) -> bool:
        return adapters.groups.remove(self.job_id, self.attempt, self.fence)


@dataclass(frozen=True)
class InjectFaultRequest(DriverRequest[str]):
    """Injects a drill's fault."""

    job_id: str
    attempt: int
    fault: str
    rank: int

    limit_s = 25.0

    def run(self, adapters: RayAdapters) -> str:
        return adapters.groups.drill(self.job_id, self.attempt, self.fault, self.rank)


@dataclass(frozen=True)
class ReadStacksRequest(DriverRequest[dict[int, str]]):
    """Reads the stack of each rank."""

    job_id: str
    attempt: int

    limit_s = 25.0

    def run(self, adapters: RayAdapters) -> dict[int, str]:
        return adapters.groups.stacks(self.job_id, self.attempt)


@dataclass(frozen=True)
class OpenExecRequest(DriverRequest[tuple[int, str]]):
    """Prepares a command beside a rank."""

    job_id: str
    attempt: int
    order: ExecOrder

    limit_s = 25.0

    def run(self, adapters: RayAdapters) -> tuple[int, str]:
        return adapters.groups.open_exec(self.job_id, self.attempt, self.order)


@dataclass(frozen=True)
class CallExecRequest(DriverRequest[Any]):
    """Reads from, writes to or ends an open command."""

    job_id: str
    attempt: int
    node: int
    method: str
    args: tuple[object, ...]

    limit_s = 10.0

    def run(self, adapters: RayAdapters) -> Any:
        return adapters.groups.call_exec(
            self.job_id, self.attempt, self.node, self.method, *self.args
        )


@dataclass(frozen=True)
class ListNodesRequest(DriverRequest[tuple[Node, ...]]):
    """Lists living and recently lost nodes."""

    limit_s = 8.0
    is_frequent = True

    def run(self, adapters: RayAdapters) -> tuple[Node, ...]:
        return adapters.list_nodes()


@dataclass(frozen=True)
class ReadHealthRequest(DriverRequest[dict[str, HealthReport]]):
    """Reads the monitors' newest reports."""

    config: HealthConfig
    storage: str
    memories: Mapping[str, str]
    recordings: Mapping[str, Recording]
    orders: Mapping[str, MonitorOrders]

    limit_s = 8.0
    is_frequent = True

    def run(self, adapters: RayAdapters) -> dict[str, HealthReport]:
        return adapters.monitors.reports(
            self.config, self.storage, self.memories, self.recordings, self.orders
        )


@dataclass(frozen=True)
class ClearConditionsRequest(DriverRequest[HealthReport]):
    """Ends a node's conditions of one type, or all."""

    node: str
    condition_type: str | None

    limit_s = 65.0

    def run(self, adapters: RayAdapters) -> HealthReport:
        return adapters.monitors.clear(self.node, self.condition_type)


@dataclass(frozen=True)
class CheckNodeRequest(DriverRequest[tuple[CheckResult, ...]]):
    """Runs the active checks on a node."""

    node: str
    level: CheckLevel

    limit_s = 4 * 3600.0  # beyond what health.toml allows

    def run(self, adapters: RayAdapters) -> tuple[CheckResult, ...]:
        return adapters.monitors.check(self.node, self.level)


@dataclass(frozen=True)
class CheckPairRequest(DriverRequest[CheckResult]):
    """Checks the network between two nodes."""

    pair: NodePair
    use_gpus: bool

    limit_s = 900.0  # beyond what health.toml allows

    def run(self, adapters: RayAdapters) -> CheckResult:
        return adapters.monitors.check_pair(self.pair, self.use_gpus)


@dataclass(frozen=True)
class ProveStorageRequest(DriverRequest[str | None]):
    """Asks a node to prove that it shares the storage."""

    node_id: str
    url: str
    nonce: str

    limit_s = 100.0

    def run(self, adapters: RayAdapters) -> str | None:
        return adapters.monitors.prove_storage(self.node_id, self.url, self.nonce)
