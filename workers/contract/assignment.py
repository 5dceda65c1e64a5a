"""The one message in which the server tells a running group what it should do.

The server repeats it until the group's report agrees. The rules of ``messages`` apply.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from workers.contract.group_spec import RestartPolicy
from workers.contract.health import NodeFault
from workers.contract.messages import NodePlace, Vacate


@dataclass(frozen=True)
class EndOrder:
    """How a group ends: its ranks get SIGTERM, and SIGKILL after ``grace_s`` seconds."""

    grace_s: float
    save: bool = False  # write the newest state to storage
    will_resume: bool = False  # the job is being suspended, so that write waits out an outage


@dataclass(frozen=True)
class Revision:
    """The restart policy after the ``number``-th change of a job. New secrets come with it."""

    number: int
    restart: RestartPolicy


@dataclass(frozen=True)
class Assignment:
    """The nodes that a group gets and those that it should leave, or else how it ends.

    Nodes are named by index. With ``end``, the group's previous assignment of nodes stays.
    """

    nodes: tuple[NodePlace, ...] = ()  # those that the group has not acknowledged
    # New free nodes that should get ready. One joins the group when ``nodes`` has its index.
    reserves: tuple[NodePlace, ...] = ()
    draining: frozenset[int] = frozenset()
    sick: dict[int, NodeFault] = field(default_factory=dict)  # draining because of this fault
    recalled: frozenset[int] = frozenset()  # only if they are still reserves or idle spares
    vacate: Vacate | None = None
    unwanted: int | None = None  # only if a spare takes its place, and that loses no work
    revision: Revision | None = None  # None: the group has the newest one
    end: EndOrder | None = None
