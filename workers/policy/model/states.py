"""PURE: the states of a group. ``workers.policy.machine`` has the transitions between them."""

from dataclasses import dataclass, field
from enum import StrEnum

from keepstep.protocol.reasons import Reason
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import Outcome


@dataclass(frozen=True)
class Ending:
    """How an attempt ends. Until its save is over, the result of that save may change it."""

    outcome: Outcome
    reason: Reason
    message: str
    save: bool = True  # the newest state in memory has yet to be written to storage
    unsaved: str | None = None  # why that has failed
    ended_at: float | None = None  # when the last rank ended, Unix seconds
    has_stuck_ranks: bool = False  # a node has not stopped them in time, so no save waits for it


@dataclass(frozen=True)
class StorageWait:
    """A wait for storage that fails. Times are Unix seconds."""

    since: float
    problem: str
    needs_writes: bool = False  # before the ranks restart
    retry_at: float = 0.0  # of the final checkpoint


class Need(StrEnum):
    """What a gathering group waits for, in words for users."""

    NODES = "replacing a node"
    AGENTS = "starting its own process on each node"
    STORAGE = "waiting for storage"
    PROCESSES = "waiting for killed processes to end"
    FILES = "copying the script's files"
    BACKOFF = "delaying the next start"
    LAUNCHERS = "importing the framework"
    NETWORK = "waiting for the network between the nodes"


@dataclass(frozen=True)
class State:
    """What a group is doing. Its deadlines count from ``since``, in Unix seconds."""

    since: float
    storage_wait: StorageWait | None = field(default=None, kw_only=True)


@dataclass(frozen=True)
class Gathering(State):
    """No rank runs, and the group waits until it can start them. ``since`` is that of ``need``."""

    need: Need = Need.AGENTS


@dataclass(frozen=True)
class Restoring(State):
    """The group chooses the state to start from. ``checkpoint``: the one that its nodes read."""

    checkpoint: RestoreOrder | None = None
    unreadable_since: float | None = None


@dataclass(frozen=True)
class Launching(State):
    """Ranks start, while their nodes verify the state and fetch the parts that they lack."""


@dataclass(frozen=True)
class Training(State):
    """All ranks run, and may read their state."""


@dataclass(frozen=True)
class Pausing(State):
    """Ranks train up to ``step``, take its snapshot, and wait.

    ``save``: write a checkpoint first. A job that shrinks gives its nodes away before it knows that
    it can train without them. And a state that lacks memory cannot go from node to node.
    """

    step: int
    save: bool = False


@dataclass(frozen=True)
class Terminating(State):
    """Ranks have got SIGTERM, and may save and exit within their grace period."""


@dataclass(frozen=True)
class Stopping(State):
    """Ranks get SIGKILL. Without an ``ending``, the attempt goes on."""

    ending: Ending | None = None


@dataclass(frozen=True)
class Saving(State):
    """The nodes write the newest state in their memory, then the script's files, to storage.

    Without an ``ending``, the attempt may go on.
    """

    ending: Ending | None = None
    unusable_steps: tuple[int, ...] = ()  # their snapshots were damaged; newest first
    failed_writes: int = 0
    problem: str | None = None  # why no further write is tried


@dataclass(frozen=True)
class Ended(State):
    """No rank runs on a reachable node. The ``ending`` never changes."""

    ending: Ending
