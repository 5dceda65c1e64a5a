"""The messages between an agent and its launchers. PURE.

Each is the JSON list ``[version, class name, fields]``. That shape never changes, so any two versions can tell that they differ. Fields are
plain JSON values. An agent validates them, because a launcher runs in the job's runtime.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Annotated, Any, TypeVar

from keepstep.protocol import VERSION, VersionMismatch
from keepstep.protocol.sanitizing import Limits, escape_text, parse_json, sanitize

MESSAGE_BYTES = 131_072  # per message on a launcher's socket
ExitCode = Annotated[int, Limits(255, low=-255)]
ProcessId = Annotated[int, Limits(2**22, low=1)]  # a signal to 0 or -1 would reach other processes


class Message:
    """What ``encode`` and ``decode`` take."""


@dataclass(frozen=True)
class LauncherConfig(Message):
    """What a launcher reads from a file at its start. ``secrets``: only their names."""

    framework: str
    command: list[str]
    cwd: str
    shm: str
    secrets: list[str] = field(default_factory=list)
    nodes: int = 1
    processes_per_node: int = 1
    gpus_per_node: int = 0


class Order(Message):
    """From an agent to its launcher."""


@dataclass(frozen=True)
class StartRank(Order):
    """Comes with the rank's log pipe. ``secret`` and ``doubtful`` name the variables whose values are masked in errors."""

    rank: int
    generation: int
    env: dict[str, str] = field(repr=False)
    secret: list[str] = field(default_factory=list)
    doubtful: list[str] = field(default_factory=list)
    arguments: list[str] = field(default_factory=list)  # of ``restart.resume``
    cold: bool = False  # it needs a new interpreter, because the launcher has imported with other variables


@dataclass(frozen=True)
class OpenStore(Order):
    generation: int
    host: str
    port: int


@dataclass(frozen=True)
class Terminate(Order):
    """Send SIGTERM to all ranks except ``spared``."""

    spared: list[int]


@dataclass(frozen=True)
class Kill(Order):
    """Kill all descendants, except standbys and the stores of later generations."""

    generation: int


class Report(Message):
    """From a launcher to its agent."""


@dataclass(frozen=True)
class Ready(Report):
    """The first report. ``problem``: why no rank can start. ``cold``: why each rank needs a new interpreter."""

    problem: str | None
    cold: str | None = None
    bad_command: bool = False  # the problem is the job's, on any node
    left_to_ranks: dict[str, str] = field(default_factory=dict)  # libraries that cannot be preloaded, with the reasons


@dataclass(frozen=True)
class Crashed(Report):
    """The launcher's own code has failed, and it exits. The error is in shared memory."""


@dataclass(frozen=True)
class Forked(Report):
    rank: int
    generation: int
    pid: ProcessId


@dataclass(frozen=True)
class Exited(Report):
    """``at``: Unix time. ``code``: negative for a signal."""

    rank: int
    pid: int
    at: float
    code: ExitCode


@dataclass(frozen=True)
class StoreOpened(Report):
    generation: int
    port: int  # 0: the store exited before it listened; its error may be in shared memory


@dataclass(frozen=True)
class StoreEnded(Report):
    generation: int


@dataclass(frozen=True)
class Killed(Report):
    """Answers Kill, after the Exited of each rank. ``stuck``: pids that did not end."""

    generation: int
    stuck: list[int]


# Between an agent and a warm launcher


@dataclass(frozen=True)
class StartLauncher(Message):
    """``config``: the file with a LauncherConfig. ``errors``: the file for the launcher's own output.

    ``home``: the folder of a new warm launcher, if the job needs more imports. Empty: the job's launcher does them."""

    env: dict[str, str] = field(repr=False)
    cwd: str
    config: str
    errors: str
    home: str = ""


@dataclass(frozen=True)
class LauncherImporting(Message):
    """A warm launcher now imports the job's libraries in the request's ``home``. Ask that one."""


@dataclass(frozen=True)
class LauncherRefused(Message):
    reason: str


@dataclass(frozen=True)
class LauncherForked(Message):
    pid: ProcessId
    reaper: ProcessId


@dataclass(frozen=True)
class LauncherExited(Message):
    code: ExitCode


# Between an agent and the parent of a command of `keepstep exec`


@dataclass(frozen=True)
class StartExec(Message):
    """Comes with the command's input, output and error stream. ``command`` is empty for a shell."""

    command: list[str] = field(repr=False)
    cwd: str
    env: dict[str, str] = field(repr=False)


@dataclass(frozen=True)
class Interrupt(Message):
    """Send SIGINT to the command's process group."""


@dataclass(frozen=True)
class ExecExited(Message):
    code: ExitCode  # as a shell reports it


_KINDS = {kind.__name__: kind for kind in (*Message.__subclasses__(), *Order.__subclasses__(), *Report.__subclasses__())}
M = TypeVar("M", bound=Message)


def encode(message: Message) -> bytes:
    return json.dumps([VERSION, type(message).__name__, vars(message)]).encode()


def decode(data: bytes, expected: type[M]) -> M:
    """Return the message, which must be an ``expected``. Raises VersionMismatch, and ValueError for other data."""
    kind, fields = _parse_message(data, expected)
    return kind(**fields)


def decode_untrusted(data: bytes, expected: type[M]) -> M:
    """Like ``decode``, for a message from the job's runtime."""
    kind, fields = _parse_message(data, expected)
    message: M = sanitize(kind, fields, kind.__name__)[0]
    return message


def _parse_message(data: bytes, expected: type[M]) -> tuple[type[M], dict[str, Any]]:
    parts = parse_json(data, "the message")
    if not isinstance(parts, list) or list(map(type, parts)) != [int, str, dict]:
        raise ValueError("the message is not a list of version, name and fields")
    version, name, fields = parts
    if version != VERSION:
        raise VersionMismatch(version)
    kind = _KINDS.get(name)
    if kind is None or not issubclass(kind, expected):
        raise ValueError(f"expected the message {expected.__name__}, but got {escape_text(name[:100])}")
    return kind, fields
