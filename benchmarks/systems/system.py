"""The interface of a system under test: start it, submit the training, read the ranks' logs, and stop it.

Each system stops all processes that it started, and writes only below its given folder. All times come from this machine's clock.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, NamedTuple, Protocol

import psutil

SCRIPTS = Path(__file__).parents[1] / "scripts"
START_LIMIT_S = 120.0
END_S = 10.0  # between SIGTERM and SIGKILL


class Step(NamedTuple):
    at: float
    step: int
    pid: int
    saved_step: int = 0  # only the large training logs this, and a checksum of its weights
    checksum: int = 0


@dataclass
class Job:
    """A submitted training. ``incidents`` returns what the system reports about its recoveries, if anything."""

    folder: Path
    ranks: int
    submitted_at: float
    incidents: Callable[[], list[dict[str, Any]]] = list
    repair: Callable[[], None] | None = None  # waits until a node is free to take over; if set, kills hit whole nodes
    _seen: dict[int, list[Step]] = field(default_factory=dict)
    _read: dict[int, int] = field(default_factory=dict)

    def steps(self, rank: int = 0) -> list[Step]:
        """Return all steps that the rank's processes have logged so far, oldest first."""
        seen = self._seen.setdefault(rank, [])
        with suppress(FileNotFoundError), (self.folder / f"rank-{rank}").open("rb") as file:
            file.seek(self._read.get(rank, 0))
            lines = file.read().splitlines()
            self._read[rank] = file.tell()
            seen += [Step(float(at), *map(int, numbers)) for at, *numbers in map(bytes.split, lines)]
        return seen

    def kill_last_rank(self, keeps_node: bool = False) -> float:
        """Kill the process of the last rank's newest step, or its whole node. Return the time. Raises ProcessLookupError if it is gone."""
        pid = self.steps(self.ranks - 1)[-1].pid
        node: list[psutil.Process] = []
        if self.repair is not None and not keeps_node:
            rank = psutil.Process(pid)
            worker = psutil.Process(int(rank.environ().get("KEEPSTEP_AGENT_PID", pid)))  # a container's rank has other ancestors
            root = next((parent for parent in worker.parents() if parent.name() == "raylet"), rank.parent())  # or torchrun's agent
            pid, node = root.pid, [*root.children(recursive=True), *rank.parents()[:1], rank]
        at = time.time()
        os.kill(pid, signal.SIGKILL)
        for process in node:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        return at


class Service(Protocol):
    """A running system that accepts one job at a time."""

    def submit(self, folder: Path, ranks: int) -> AbstractContextManager[Job]:
        """Run the training in an empty folder, until the context ends."""


class System(Protocol):
    name: str

    def up(self, folder: Path) -> AbstractContextManager[Service]:
        """Start everything that must run before a job can be submitted."""


def end_in_order() -> None:
    """Handle SIGTERM (from a time limit, for instance) like Ctrl-C, so that the benchmark stops everything that it started."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def wait_for(check: Callable[[], Any], limit_s: float, what: str, poll_s: float = 0.01) -> Any:
    deadline = time.monotonic() + limit_s
    while time.monotonic() < deadline:
        if answer := check():
            return answer
        time.sleep(poll_s)
    raise TimeoutError(f"{what} did not happen within {limit_s:.0f} s")


def environment() -> dict[str, str]:
    """Return this environment without variables that could point to another server or cluster."""
    left_out = ("KEEPSTEP_", "RAY_", "PYTHONDONTWRITEBYTECODE")  # installed code has bytecode, so a checkout gets it too
    return {k: v for k, v in os.environ.items() if not k.startswith(left_out)} | {"OMP_NUM_THREADS": "1"}


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


@contextmanager
def program(*command: str, env: Mapping[str, str], output: IO[str]) -> Iterator[None]:
    """Run a Python program in its own session. At the end, stop it and all its descendants."""
    process = subprocess.Popen(
        [sys.executable, *command], env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
    )
    try:
        yield
    finally:
        with suppress(psutil.NoSuchProcess):
            end_tree(psutil.Process(process.pid))
        process.wait()


def end_tree(root: psutil.Process) -> None:
    """Send SIGTERM to the root, and after a while SIGKILL to it and all its descendants."""
    below = root.children(recursive=True)
    with suppress(psutil.NoSuchProcess):
        root.terminate()
    psutil.wait_procs([root], timeout=END_S)
    left = [root, *below]
    for process in left:
        with suppress(psutil.NoSuchProcess):
            process.kill()  # psutil checks the start time, so it never kills a process that reuses the pid
    psutil.wait_procs(left, timeout=END_S)
