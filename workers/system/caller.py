"""Passes the folder, Python, variables and standard streams of `keepstep launch` to an agent.

The variables may hold credentials, and differ between nodes, so no job spec has them. They go
through a socket in a private folder, because only a socket can carry the open streams.
"""

import json
import os
import socket
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from workers.system.background import start_thread

# Its path, in the environment of a node that `launch` has started.
CALLER_SOCKET = "KEEPSTEP_CALLER"
INTERRUPTED = "interrupted"  # a file beside it


@dataclass(frozen=True)
class Caller:
    """What a job that runs in place gets from the `keepstep launch` of its node."""

    folder: str
    python: str
    variables: dict[str, str]
    shown_ranks: list[int] | None = None  # the local ranks whose output is shown; None: all
    streams: tuple[int, ...] = (0, 1, 2)  # descriptors of stdin, stdout and stderr

    def list_outputs(self, local_rank: int) -> tuple[int, ...]:
        """Return where a rank's stdout and stderr are shown. One stream keeps their order."""
        if self.shown_ranks is not None and local_rank not in self.shown_ranks:
            return ()
        _, stdout, stderr = self.streams
        return (stdout,) if os.path.sameopenfile(stdout, stderr) else (stdout, stderr)


def serve_caller(path: Path, caller: Caller) -> None:
    """Send ``caller`` to each process that connects to ``path``, for as long as this one lives."""
    listener = socket.create_server(str(path), family=socket.AF_UNIX)

    def serve() -> None:
        while True:
            with listener.accept()[0] as link, suppress(ConnectionError):
                socket.send_fds(link, [b" "], caller.streams)
                link.sendall(json.dumps(asdict(caller)).encode())

    start_thread(serve)


def fetch_caller() -> Caller | None:
    """Return this node's caller with our own copies of its streams, or None if it has none."""
    if CALLER_SOCKET not in os.environ:
        return None
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(os.environ[CALLER_SOCKET])
        _, streams, _, _ = socket.recv_fds(link, 1, 3, socket.MSG_CMSG_CLOEXEC)
        with link.makefile("rb") as rest:
            return Caller(**json.load(rest) | {"streams": tuple(streams)})


def has_pressed_ctrl_c() -> bool:
    """Return whether the caller wants its script to get KeyboardInterrupt."""
    return (
        CALLER_SOCKET in os.environ
        and Path(os.environ[CALLER_SOCKET]).with_name(INTERRUPTED).exists()
    )
