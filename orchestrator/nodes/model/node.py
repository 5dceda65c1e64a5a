"""A node as the cluster shows it. PURE values."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from orchestrator.nodes.model.labels import GPU_TYPE, get_label


class NodeState(StrEnum):
    READY = "READY"
    UNREACHABLE = "UNREACHABLE"


class DesiredNodeState(StrEnum):
    """What an operator, or KeepStep itself, wants a node to do."""

    SCHEDULABLE = "schedulable"
    CORDONED = "cordoned"  # takes no new jobs
    DRAINING = "draining"  # takes no new jobs, and its jobs move to other nodes


@dataclass(frozen=True)
class Node:
    """A node as Ray lists it.

    Those of one ``name`` are the workers of one machine. ``free_*``: resources that Ray has not
    assigned.
    """

    id: str  # Ray node id, hex
    name: str
    address: str
    state: NodeState
    cpus: float
    gpus: int
    memory_gb: float
    free_cpus: float
    free_gpus: float
    free_memory_gb: float
    head: bool = False
    conditions: tuple[str, ...] = ()
    labels: dict[str, str] = field(default_factory=dict)
    desired: DesiredNodeState = DesiredNodeState.SCHEDULABLE
    deadline: float | None = None  # of a drain: the machine goes away then, Unix seconds
    shuts_down: bool = False  # its main process has got SIGTERM
    stopped_ids: tuple[str, ...] = ()  # of the earlier nodes of its name that shut down in this way
    # Only in a node's record:
    siblings: tuple[Node, ...] = ()  # the machine's other living workers

    @property
    def is_server(self) -> bool:
        """Whether it only serves Ray's head or a server of KeepStep.

        People never see these as nodes.
        """
        return self.cpus <= 0 and bool(self.id)  # a damaged record has neither

    @property
    def gpu_type(self) -> str | None:
        return (get_label(self.labels, GPU_TYPE) or None) if self.gpus else None
