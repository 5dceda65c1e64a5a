"""PURE: a group's spares, leaving nodes and copy holder.

A copy holder is another machine that keeps the snapshots of a job on one node. The server grants
it, each time with a new node index.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from workers.contract.messages import (
    NodePlace,
    Vacate,
)


@dataclass(frozen=True)
class SpareNode:
    """A node that does not train yet. ``warming_since``: None while it is ready."""

    place: NodePlace
    warming_since: float | None


@dataclass(frozen=True)
class CopyState:
    """What a group knows about its copy holder. See ``workers.policy.snapshots.copy_holders``."""

    bytes: int = 0  # that a holder needs; 0: the group wants none
    granted: NodePlace | None = None  # as in the last grant
    holder: NodePlace | None = None  # until it is retired
    # Indexes of the newest holder, and of earlier ones that may not be released yet.
    indexes: frozenset[int] = frozenset()
    has_step: bool = False  # when the holder last answered
    is_usable: bool = False  # the job can promise that copy
    must_go: bool = False  # the holder is withdrawn or has failed
    is_urgent: bool = False  # its node is short of memory, or shuts down
    # Node id -> until when it should hold no copy.
    failed: dict[str, float] = field(default_factory=dict)
    failures: int = 0  # of holders, without a long calm in between
    failed_at: float = 0.0  # of the last one

    @property
    def last_index(self) -> int:
        """The node index of the newest holder that was appointed, or -1."""
        return max(self.indexes, default=-1)

    @property
    def wanted_bytes(self) -> int:
        """The bytes of shared memory to request for a copy holder.

        If we have retired a holder without a fault, the server may still grant that holder. We then
        request 0, so that the server withdraws the old grant and can make a new one.
        """
        granted = self.granted
        if self.holder is not None or granted is None:
            return self.bytes
        # There is a grant but no holder. An index up to ``last_index`` shows that we have used this
        # grant already; a higher one is a new grant.
        has_ended_without_fault = (
            granted.index <= self.last_index and granted.node_id not in self.failed
        )
        return 0 if has_ended_without_fault else self.bytes


@dataclass(frozen=True)
class GroupMembership:
    """The nodes of a group that do not train, and the facts that decide the next active nodes.

    See ``workers.policy.membership.active_nodes``.
    """

    next_index: int
    spares: tuple[SpareNode, ...] = ()
    leaving: tuple[NodePlace, ...] = ()  # they offer snapshots until active nodes have the state
    retired: tuple[NodePlace, ...] = ()  # their agents and reservations are being removed
    # Indexes of active nodes; a node that is cut off may come back.
    lost: frozenset[int] = frozenset()
    draining: frozenset[int] = frozenset()  # indexes
    # Index of a draining node -> its fault.
    fault_by_index: dict[int, str] = field(default_factory=dict)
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
    copy: CopyState = field(default_factory=CopyState)

    @property
    def needs_copy(self) -> bool:
        """Whether the job needs the copy holder's state. The holder is then among ``leaving``."""
        return self.copy.holder in self.leaving

    @property
    def bystanders(self) -> tuple[NodePlace, ...]:
        """The copy holder while it only receives copies, and nothing waits for it. Else empty."""
        holder = self.copy.holder
        if holder is None or holder in (*self.leaving, *self.retired):
            return ()
        return (holder,)

    @property
    def should_vacate(self) -> bool:
        """Whether the group should save and end, to give up all its nodes, and has not refused."""
        return self.vacate is not None and self.vacate.whole and not self.vacate_refusal

    @property
    def has_just_changed(self) -> bool:
        """Whether the active nodes have changed and have not trained yet."""
        return self.last_trained_size is not None
