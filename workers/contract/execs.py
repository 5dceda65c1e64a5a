"""Messages about an exec: a command that a user runs beside a rank."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.protocol.messages import ExitCode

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
