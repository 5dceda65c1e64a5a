"""The messages between an agent and its launchers. PURE.

Each is the JSON list ``[version, class name, fields]``. That shape never changes, so any two
versions can tell that they differ. Fields are plain JSON values. An agent validates them, because a
launcher runs in the job's runtime.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Annotated, Any, TypeVar

from keepstep.protocol import VERSION, ProtocolVersionError
from keepstep.protocol.sanitizing import ValueLimits, escape_text, parse_json, sanitize

MESSAGE_BYTES = 131_072  # per message on a launcher's socket
ExitCode = Annotated[int, ValueLimits(255, low=-255)]
# A signal to 0 or -1 would reach other processes.
ProcessId = Annotated[int, ValueLimits(2**22, low=1)]


class ProtocolMessage:
    """What ``encode_message`` and ``decode_message`` take."""


@dataclass(frozen=True)
class LauncherConfig(ProtocolMessage):
    """What a launcher reads from a file at its start. ``secrets``: only their names."""

    framework: str
    command: list[str]
    cwd: str
    shm: str
    secrets: list[str] = field(default_factory=list)
    nodes: int = 1
    processes_per_node: int = 1
    gpus_per_node: int = 0


class LauncherOrder(ProtocolMessage):
    """From an agent to its launcher."""


@dataclass(frozen=True)
class StartRank(LauncherOrder):
    """Start a rank. Comes with one pipe for its output, or with one each for stdout and stderr.

    ``secret`` and ``doubtful`` name the variables whose values are masked in errors.
    """

    rank: int
    generation: int
    env: dict[str, str] = field(repr=False)
    secret: list[str] = field(default_factory=list)
    doubtful: list[str] = field(default_factory=list)
    arguments: list[str] = field(default_factory=list)  # of ``restart.resume``
    # It needs a new interpreter, because the launcher has imported with other variables.
    cold: bool = False


@dataclass(frozen=True)
class OpenStore(LauncherOrder):
    generation: int
    host: str
    port: int


@dataclass(frozen=True)
class Terminate(LauncherOrder):
    """Send SIGTERM to all ranks except ``spared``."""

    spared: list[int]


@dataclass(frozen=True)
class PassOnInterrupt(LauncherOrder):
    """From now on, ``Terminate`` sends SIGINT, because the user has pressed Ctrl-C."""


@dataclass(frozen=True)
class Kill(LauncherOrder):
    """Kill all descendants, except standbys and the stores of later generations."""

    generation: int


class LauncherReport(ProtocolMessage):
    """From a launcher to its agent."""


@dataclass(frozen=True)
class Ready(LauncherReport):
    """The first report.

    ``problem``: why no rank can start. ``cold``: why each rank needs a new interpreter.
    """

    problem: str | None
    cold: str | None = None
    bad_command: bool = False  # the problem is the job's, on any node
    # Libraries that cannot be preloaded, with the reasons.
    left_to_ranks: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Crashed(LauncherReport):
    """The launcher's own code has failed, and it exits. The error is in shared memory."""


@dataclass(frozen=True)
class Forked(LauncherReport):
    rank: int
    generation: int
    pid: ProcessId


@dataclass(frozen=True)
class Exited(LauncherReport):
    """A rank has exited. ``at``: Unix time. ``code``: negative for a signal."""

    rank: int
    pid: int
    at: float
    code: ExitCode


@dataclass(frozen=True)
class StoreOpened(LauncherReport):
    generation: int
    port: int  # 0: the store exited before it listened; its error may be in shared memory


@dataclass(frozen=True)
class StoreEnded(LauncherReport):
    generation: int


@dataclass(frozen=True)
class Killed(LauncherReport):
    """Answers Kill, after the Exited of each rank. ``stuck``: pids that did not end."""

    generation: int
    stuck: list[int]


# Between an agent and the parent of a command of `keepstep job exec`


@dataclass(frozen=True)
class StartExec(ProtocolMessage):
    """Run a command inside a job.

    Comes with the command's input, output and error stream. ``command`` is empty for a shell.
    """

    command: list[str] = field(repr=False)
    cwd: str
    env: dict[str, str] = field(repr=False)


@dataclass(frozen=True)
class Interrupt(ProtocolMessage):
    """Send SIGINT to the command's process group."""


@dataclass(frozen=True)
class ExecExited(ProtocolMessage):
    code: ExitCode  # as a shell reports it


_KINDS = {
    kind.__name__: kind
    for kind in (
        *ProtocolMessage.__subclasses__(),
        *LauncherOrder.__subclasses__(),
        *LauncherReport.__subclasses__(),
    )
}
M = TypeVar("M", bound=ProtocolMessage)


def encode_message(message: ProtocolMessage) -> bytes:
    return json.dumps([VERSION, type(message).__name__, vars(message)]).encode()


def decode_message(data: bytes, expected: type[M]) -> M:
    """Return the message, which must be an ``expected``.

    Raises ProtocolVersionError, and ValueError for other data.
    """
    kind, fields = _parse_message(data, expected)
    return kind(**fields)


def decode_untrusted(data: bytes, expected: type[M]) -> M:
    """Like ``decode_message``, but validate the fields, because the job's runtime sent them."""
    kind, fields = _parse_message(data, expected)
    message: M
    message, _ = sanitize(kind, fields, kind.__name__)
    return message


def _parse_message(data: bytes, expected: type[M]) -> tuple[type[M], dict[str, Any]]:
    """Return the class of a message, which must be a subclass of ``expected``, and its fields."""
    parts = parse_json(data, "the message")
    if not isinstance(parts, list) or list(map(type, parts)) != [int, str, dict]:
        raise ValueError("the message is not a list of version, name and fields")
    version, name, fields = parts
    if version != VERSION:
        raise ProtocolVersionError(version)
    kind = _KINDS.get(name)
    if kind is None or not issubclass(kind, expected):
        raise ValueError(
            f"expected the message {expected.__name__}, but got {escape_text(name[:100])}"
        )
    return kind, fields
