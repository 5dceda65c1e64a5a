"""What the server needs of a cluster. Ray provides it, and so does the simulation."""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from orchestrator.jobs.model.entities import GroupView
from orchestrator.nodes.model.node import Node
from workers.contract.group_spec import Assignment, GroupSpec
from workers.contract.health import CheckLevel, CheckResult, HealthReport, MonitorOrders
from workers.contract.orders import ExecOrder
from workers.contract.secrets import Secrets


class GroupBackend(Protocol):
    """Groups of Ray actors, identified by (job id, attempt).

    Every call is idempotent. Raises Unavailable if Ray does not respond, LeaseLost if a coordinator
    already follows a server with a higher ``fence``.
    """

    def observe(
        self, keys: Sequence[tuple[str, int]], fence: int | None
    ) -> dict[tuple[str, int], GroupView]:
        """Return the state of these groups.

        Their coordinators then follow the server with ``fence``; None: only read.
        """
        ...

    def existing(self) -> set[tuple[str, int]]:
        """Return all groups of this installation that have actors or a placement group in Ray.

        Those with only orphans on a node count too, but are found with a delay.
        """
        ...

    def create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        """Create the placement groups and the coordinator unless they exist.

        Returns before they are ready.
        """
        ...

    def assign(self, spec: GroupSpec, assignment: Assignment, secrets: Secrets, fence: int) -> None:
        """Reserve a running group's new nodes, and pass ``assignment`` to its coordinator, if any.

        ``secrets`` count only if the assignment has a revision.
        """
        ...

    def remove(self, job_id: str, attempt: int, fence: int) -> bool:
        """Remove the group's actors, placement group and shared memory.

        Return False if something is left; then call it again.
        """
        ...

    def request_checkpoint(self, job_id: str, attempt: int) -> int:
        """Ask for a checkpoint. Return the step that it will at least have. Raises ValueError."""
        ...

    def stacks(self, job_id: str, attempt: int) -> dict[int, str]:
        """Return what each rank does now. Raises ValueError if the group is not there."""
        ...

    def open_exec(self, job_id: str, attempt: int, order: ExecOrder) -> tuple[int, str]:
        """Prepare a command.

        Return the index of its node, and its text with secrets masked. Raises ValueError if it is
        not possible.
        """
        ...

    def call_exec(self, job_id: str, attempt: int, node: int, method: str, *args: object) -> Any:
        """Call ``read_exec``, ``write_exec`` or ``end_exec`` of a node's agent.

        Raises ValueError if the command is gone.
        """
        ...

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        """Inject a real fault.

        Return a sentence that says what was done. Raises ValueError if it is not possible now.
        """
        ...


class NodeBackend(Protocol):
    """The cluster's nodes."""

    def nodes(self) -> tuple[Node, ...]:
        """Return living and recently lost nodes. Raises Unavailable."""
        ...


class MonitorBackend(Protocol):
    """One monitor per node, by node name.

    Every call raises Unavailable if Ray does not respond.
    """

    def reports(
        self, memories: Mapping[str, str], orders: Mapping[str, MonitorOrders]
    ) -> dict[str, HealthReport]:
        """Return the newest report of each living node that has one. Waits for no node.

        The first call starts the monitors. ``memories``: the stored ``HealthReport.memory`` by
        node. ``orders``: only for the nodes that have any.
        """
        ...

    def clear(self, node: str) -> HealthReport:
        """End the node's conditions, and return the new report.

        A fault that persists raises its condition again.
        Raises Unavailable if the monitor does not respond.
        """
        ...

    def check(self, node: str, level: CheckLevel) -> tuple[CheckResult, ...]:
        """Run the active checks on a node and wait for them, which can take minutes.

        Without a monitor, the result is UNKNOWN.
        """
        ...

    def check_network(
        self, nodes: Sequence[str], partners: Sequence[str]
    ) -> dict[str, CheckResult]:
        """Run an all-reduce in random pairs, wait for it, and return a result for each node.

        A node fails only if it also fails with a partner that works. ``partners``: other nodes that
        may help.
        """
        ...
