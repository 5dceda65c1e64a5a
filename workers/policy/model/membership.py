"""PURE: a group's spares, reserves and leaving nodes."""

from __future__ import annotations

from dataclasses import dataclass, field

from workers.contract.assignment import Assignment
from workers.contract.health import NodeFault
from workers.contract.messages import (
    NodePlace,
    Vacate,
)

GRANT_S = 4.0  # for the server to grant other nodes
# Once its state is in storage, a job frees a broken node after this long, for the repair.
BROKEN_S = 60.0


@dataclass(frozen=True)
class SpareNode:
    """A node that does not train yet. ``warming_since``: None while it is ready."""

    place: NodePlace
    warming_since: float | None


@dataclass(frozen=True)
class GroupMembership:
    """The nodes of a group that do not train, and the facts that decide the next active nodes.

    See ``workers.policy.membership.active_nodes``.
    """

    next_index: int
    spares: tuple[SpareNode, ...] = ()
    reserves: tuple[SpareNode, ...] = ()  # they get ready too, on nodes that are still free
    unfit_until: dict[str, float] = field(default_factory=dict)  # by id of a failed reserve's node
    leaving: tuple[NodePlace, ...] = ()  # they offer snapshots until active nodes have the state
    retired: tuple[NodePlace, ...] = ()  # their agents and reservations are being removed
    # Indexes of active nodes; a node that is cut off may come back.
    lost: frozenset[int] = frozenset()
    draining: frozenset[int] = frozenset()  # indexes
    # Index of a draining node -> its fault.
    fault_by_index: dict[int, NodeFault] = field(default_factory=dict)
    short_of_nodes_since: float | None = None  # since when an active node is lost or draining
    # Node id -> until when the job does not want it.
    avoided_until: dict[str, float] = field(default_factory=dict)
    elastic: bool = False  # the script allows another number of ranks
    # How many nodes trained last; None: the current active nodes have trained.
    last_trained_size: int | None = None
    failed_sizes: frozenset[int] = frozenset()  # numbers of nodes with which the script failed
    vacate: Vacate | None = None
    vacate_refusal: str = ""  # why the group does not follow ``vacate``
    suspect_index: int | None = None  # index of a node that seems slow or keeps failing

    @property
    def assignment(self) -> Assignment:
        """The assignment that the group follows. A new coordinator has no other."""
        return Assignment(
            draining=self.draining,
            sick=self.fault_by_index,
            vacate=self.vacate,
            unwanted=self.suspect_index,
        )

    @property
    def should_vacate(self) -> bool:
        """Whether the group should save and end, to give up all its nodes, and has not refused."""
        return self.vacate is not None and self.vacate.whole and not self.vacate_refusal

    @property
    def has_just_changed(self) -> bool:
        """Whether the active nodes have changed and have not trained yet."""
        return self.last_trained_size is not None
