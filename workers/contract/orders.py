"""The orders that a coordinator sends to ``Agent.apply``. Each is safe to repeat.

Actions of ``workers.policy`` that go to the agents unchanged are orders too. The messages of an
exec come first: that is a command that a user runs beside a rank.
"""

from dataclasses import dataclass
from typing import ClassVar

from keepstep.protocol.messages import ExitCode
from keepstep.protocol.verification import ArrayDigests
from keepstep.snapshot.checkpoint_format import FileEntry, NodeShare
from workers.contract.agent_messages import (
    AgentStatus,
    CheckpointProblem,
    FetchPlan,
    LaunchOrder,
    OutputsResult,
    ShareRepair,
)
from workers.contract.messages import NodePlace
from workers.contract.protection import LastStart
from workers.contract.secrets import Secrets

# Of each stream in one message; Ray would move larger ones through its object store.
CHUNK_BYTES = 32 * 1024
WAIT_S = 1.0  # for output, or until input fits; then the call returns, and the client calls again


@dataclass(frozen=True)
class Terminal:
    rows: int
    columns: int
    term: str = "xterm"


@dataclass(frozen=True)
class ExecOrder:
    """A request to run a command beside a rank.

    ``command`` is empty for a shell. ``token`` names the exec on its node. With a ``port``, no
    command runs: input and output carry a tunnel to that port of the job.
    """

    token: str
    rank: int
    command: tuple[str, ...]
    terminal: Terminal | None
    by_admin: bool = True
    port: int | None = None


@dataclass(frozen=True)
class ExecInput:
    """A piece of input for a running command.

    ``offset``: bytes of input before ``data``.
    ``close``: the input ends after it. ``terminal``: a new window size.
    """

    offset: int = 0
    data: bytes = b""
    close: bool = False
    interrupt: bool = False
    terminal: Terminal | None = None


@dataclass(frozen=True)
class ExecOutput:
    """The piece ``number`` of the output. Only the last one has an ``exit_code``."""

    number: int
    stdout: bytes = b""
    stderr: bytes = b""
    exit_code: ExitCode | None = None


class AgentOrder[Response]:
    """An order, and the type of its answer.

    ``long``: it takes as long as its data needs, so it has no time limit.
    """

    long: ClassVar[bool] = False


@dataclass(frozen=True)
class AdoptActiveNodes(AgentOrder[AgentStatus]):
    """Take the node's place among the new active nodes, unless ranks run.

    ``newcomers``: those that were not active when the group started.
    ``stamp``: the term and version of the state that has these active nodes.
    """

    stamp: tuple[int, int]
    lineup: tuple[int, ...]
    newcomers: tuple[NodePlace, ...]
    owns_folder: bool = False  # see ``GroupSpec``; a spare may have started before the claim


@dataclass(frozen=True)
class OpenRendezvous(AgentOrder[tuple[str, int, bool, str]]):
    """Answer with the LaunchOrder's four fields about the store.

    Goes to the node of rank 0. ``hosts``: as in LaunchOrder.
    """

    generation: int
    hosts: tuple[str, ...]


@dataclass(frozen=True)
class PrepareFiles(AgentOrder[tuple[str, ...] | None]):
    """Get the script's own files ready for ``generation``.

    Goes to the node of rank 0, so that all ranks get the same checkpoint.
    Answer with the arguments of ``restart.resume``; None: ask again.
    """

    generation: int
    has_state: bool  # the ranks restore a state from KeepStep
    rejected: tuple[str, ...] = ()  # fingerprints of checkpoints on which the script has failed
    needs_arguments: bool = False  # even with ``has_state``, for a training without snapshots
    last_start: LastStart | None = None

    @property
    def uses_own_checkpoint(self) -> bool:
        """Whether the script may resume from a checkpoint that it has written itself.

        Usually it must not if KeepStep restores a state: it could load its older checkpoint over
        ours.
        """
        return self.needs_arguments or not self.has_state


@dataclass(frozen=True)
class ReservePorts(AgentOrder[list[str]]):
    """Answer with "host:port" for each rank of the node."""

    generation: int


@dataclass(frozen=True)
class LaunchRanks(AgentOrder[AgentStatus]):
    """Fork the node's ranks."""

    launch: LaunchOrder
    secrets: Secrets | None = None  # None: as before


@dataclass(frozen=True)
class FetchParts(AgentOrder[AgentStatus]):
    """Verify and complete the snapshots for which the node's ranks wait.

    The result appears in ``fetch`` of the status.
    """

    generation: int
    fetches: tuple[FetchPlan, ...]


@dataclass(frozen=True)
class WriteShare(AgentOrder[list[NodeShare]]):
    """Write the node's share of a checkpoint from its pinned snapshots, and the shares that
    ``repairs`` give it.
    """

    long = True
    step: int
    generation: int
    repairs: tuple[ShareRepair, ...] = ()


@dataclass(frozen=True)
class AbandonShare(AgentOrder[None]):
    """Release the sender of WriteShare because storage hangs. The write ends when it can."""

    step: int


@dataclass(frozen=True)
class ReadArrayDigests(AgentOrder[dict[int, ArrayDigests]]):
    """Return the digests of each shared array at ``step``, for those of ``ranks`` that the node
    has.
    """

    step: int
    ranks: tuple[int, ...]


@dataclass(frozen=True)
class VerifyShare(AgentOrder[CheckpointProblem | None]):
    """Read these files of a checkpoint back from storage. Answer None if every byte is correct."""

    long = True
    url: str
    files: tuple[FileEntry, ...]


@dataclass(frozen=True)
class ShareFiles(AgentOrder[OutputsResult]):
    """Copy the files that the node's ranks have written to storage."""

    long = True
    generation: int


@dataclass(frozen=True)
class InjectFault(AgentOrder[tuple[str, AgentStatus]]):
    """Inject a fault, and answer with what was done.

    Raises ValueError if the rank is not running.
    """

    fault: str
    rank: int


@dataclass(frozen=True)
class ShowStacks(AgentOrder[dict[int, str]]):
    """Answer with what each running rank does now. Hang detection does not see it."""


@dataclass(frozen=True)
class OpenExec(AgentOrder[str]):
    """Start a command beside a rank. Answer with the command, its secrets masked."""

    exec: ExecOrder


@dataclass(frozen=True)
class CloseAgent(AgentOrder[list[int]]):
    """End everything on the node, and remove its shared memory and temporary files.

    Answer with the pids that did not end.
    """
