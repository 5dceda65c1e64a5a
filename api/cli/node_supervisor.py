"""Keeps this machine's node in its cluster: waits for the head, and starts the node again whenever
it ends.

A process can join only one Ray cluster, and Ray may abort it. So each start is a child process,
which ends with this one. It gets our signals, and reports through a pipe: an empty line when it has
joined, and a sentence if it fails.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from pydantic import BaseModel

from keepstep.cli.output import show, terminal
from keepstep.client.errors import ClientError
from keepstep.launcher.launcher import die_with_parent
from orchestrator.adapters.ray.cluster.network_node import (
    MachineOptions,
    OfferedResources,
    run_ray_node,
)
from orchestrator.adapters.ray.cluster.session_folder import empty_if_large
from orchestrator.adapters.ray.existing_cluster import check_reachable
from orchestrator.errors import Unavailable
from workers.system.private_files import private_opener

KNOCK_INTERVAL_S = 1.0
MAX_PAUSE_S = 30.0  # between starts that fail


class NodeStartOptions(BaseModel):
    """What a node's process needs to start.

    ``head``: host:port. ``log``: a file for Ray's own output; None: it goes where ours does.
    """

    machine: MachineOptions
    head: str
    as_json: bool
    log: Path | None = None


class NodeSupervisor:
    """Runs this machine's node, and restarts it whenever it ends.

    ``environment``: the node's. ``joined`` gets the head's address each time that the node has
    joined.
    """

    def __init__(
        self,
        order: NodeStartOptions,
        environment: Mapping[str, str],
        joined: Callable[[str], None] | None = None,
    ) -> None:
        self._order = order
        self._environment = environment
        self._joined = joined
        self._child: subprocess.Popen[bytes] | None = None
        self._is_stopping = False
        self._is_joined = False  # the latest child
        self._last_remark = ""

    def run(self) -> None:
        """Run until SIGINT or SIGTERM.

        Raises Unavailable if the head answers but the first start fails, as with a wrong option.
        """
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._stop)
        has_ever_joined = False
        pause_s = KNOCK_INTERVAL_S
        while self._wait_for_head():
            problem = self._run_child()
            if self._is_stopping:
                return
            has_ever_joined |= self._is_joined
            if not has_ever_joined and self._knock() is None:
                raise Unavailable(problem)
            if self._is_joined:
                self._last_remark = ""
                pause_s = KNOCK_INTERVAL_S
                self._remark(
                    f"this machine has lost the cluster, and rejoins by itself ({problem})"
                )
            else:
                pause_s = min(2 * pause_s, MAX_PAUSE_S)
                self._remark(f"cannot rejoin yet: {problem}")
            self._pause(pause_s)

    def _stop(self, number: int, _frame: object) -> None:
        self._is_stopping = True
        if self._child is not None:
            # During imports, SIGINT would print a traceback.
            self._child.send_signal(number if self._is_joined else signal.SIGTERM)

    def _wait_for_head(self) -> bool:
        """Return False if a signal came first."""
        while not self._is_stopping and (problem := self._knock()):
            self._remark(
                f"waiting for the cluster ({problem}); "
                "check that it runs, and that your firewall allows that port"
            )
            self._pause(KNOCK_INTERVAL_S)
        return not self._is_stopping

    def _knock(self) -> str | None:
        try:
            check_reachable(self._order.head)
        except Unavailable as error:
            if isinstance(error.__cause__, ValueError):  # a malformed address
                raise
            return str(error)
        return None

    def _run_child(self) -> str:
        """Run the node once, and return why it has ended."""
        self._is_joined = False
        problem = ""
        ours, theirs = os.pipe()
        command = [
            sys.executable,
            "-P",
            "-m",
            __name__,
            self._order.model_dump_json(),
            str(theirs),
            str(os.getpid()),
        ]
        # In its own session, or Ctrl-C would also reach Ray's processes.
        self._child = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            env=self._environment,
            pass_fds=[theirs],
            start_new_session=True,
        )
        os.close(theirs)
        if self._is_stopping:
            self._child.terminate()
        with open(ours) as reports:
            for line in reports:
                problem = line.strip()
                self._is_joined |= not problem
                if self._joined and not problem:
                    self._joined(self._order.head)
        code = self._child.wait()
        return (
            problem
            or f"the node ended with exit code {code}; see {self._order.log or 'the output above'}"
        )

    def _pause(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not self._is_stopping and time.monotonic() < deadline:
            time.sleep(0.1)

    def _remark(self, text: str) -> None:
        if text == self._last_remark:
            return
        self._last_remark = text
        if self._order.as_json:
            show.print_json({"detail": text}, sys.stderr)
        else:
            show.print_remark(text)
        sys.stderr.flush()


def run_node(
    machine: MachineOptions,
    as_json: bool,
    cluster: str | None = None,
    port: int = 0,
    joined: Callable[[], None] = lambda: None,
) -> None:
    """Run a node in this process until a signal arrives. See ``network_node.run_ray_node``."""
    stop, runs = threading.Event(), threading.Event()

    def end(*_: object) -> None:
        stop.set()
        if not runs.is_set():
            raise SystemExit(show.INTERRUPTED)  # starting a node cannot be interrupted otherwise

    def ready(running: str, offer: OfferedResources) -> None:
        runs.set()
        joined()
        if as_json:
            show.print_json({"cluster": running, **asdict(offer)})
        elif cluster is None:
            show.print_line(
                f"cluster: {running}\nOther machines join with: keepstep worker {running}"
            )
        else:
            resources = f"{offer.cpus} CPUs, {offer.gpus} GPUs and {offer.memory_gb} GiB"
            show.print_line(
                f"this machine has joined {running} as {offer.name}, and offers {resources}"
            )
        sys.stdout.flush()

    def say(text: str) -> None:
        with suppress(OSError):  # Ctrl-C also ends the reader of a pipe
            print(json.dumps({"detail": text}) if as_json else text, file=sys.stderr, flush=True)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, end)
    run_ray_node(machine, stop, ready, say, cluster, port)


def _divert_rays_output(log: Path) -> None:
    """Send what Ray's libraries and processes print to a file.

    Our own messages still reach the user.
    """
    sys.stdout, sys.stderr = (os.fdopen(os.dup(number), "w", buffering=1) for number in (1, 2))
    logging.disable(logging.ERROR)  # Ray's handler writes to sys.stderr
    empty_if_large(log)
    with open(log, "a", opener=private_opener) as file:
        for number in (1, 2):
            os.dup2(file.fileno(), number)


def _run_as_child(order: NodeStartOptions, pipe: int, parent: int) -> None:
    die_with_parent(parent)
    os.set_inheritable(pipe, False)
    if order.log is not None:
        _divert_rays_output(order.log)
    terminal.guard_streams()
    with open(pipe, "w", buffering=1) as reports:
        try:
            run_node(order.machine, order.as_json, order.head, joined=lambda: print(file=reports))
        except (Unavailable, ClientError, OSError) as error:
            print(*str(error).split(), file=reports)
    sys.stdout.flush()
    os._exit(0)  # a thread may still wait for the lost head


if __name__ == "__main__":
    _run_as_child(
        NodeStartOptions.model_validate_json(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    )
