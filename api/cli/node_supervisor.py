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

RETRY_INTERVAL_S = 1.0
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
    """Runs this machine's node in a child process, and restarts it whenever it ends.

    ``environment``: the child's variables. ``on_joined`` gets the head's address each time that
    the node has joined.
    """

    def __init__(
        self,
        options: NodeStartOptions,
        environment: Mapping[str, str],
        on_joined: Callable[[str], None] | None = None,
    ) -> None:
        self._options = options
        self._environment = environment
        self._on_joined = on_joined
        self._child: subprocess.Popen[bytes] | None = None
        self._is_stopping = False
        self._child_has_joined = False  # refers to the latest child
        self._last_remark = ""

    def run(self) -> None:
        """Run until SIGINT or SIGTERM.

        Raises Unavailable if the head answers but the first start fails, as with a wrong option.
        """
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._on_stop_signal)
        has_ever_joined = False
        pause_s = RETRY_INTERVAL_S
        while self._wait_for_head():
            problem = self._run_child()
            if self._is_stopping:
                return
            if self._child_has_joined:
                has_ever_joined = True
            # The head answers, yet no start has ever worked. So the problem is on this machine, and
            # a retry would not help.
            if not has_ever_joined and self._find_head_problem() is None:
                raise Unavailable(problem)
            if self._child_has_joined:
                # The node was in the cluster and has lost it. Report each such loss, and retry
                # soon.
                self._last_remark = ""
                pause_s = RETRY_INTERVAL_S
                self._print_once(
                    f"this machine has lost the cluster, and rejoins by itself ({problem})"
                )
            else:
                # The start itself has failed, so back off.
                pause_s = min(2 * pause_s, MAX_PAUSE_S)
                self._print_once(f"cannot rejoin yet: {problem}")
            self._pause(pause_s)

    def _on_stop_signal(self, number: int, _frame: object) -> None:
        """End the restarts, and pass the signal on to the child."""
        self._is_stopping = True
        if self._child is not None:
            # A child that has not joined may still be importing, where SIGINT prints a traceback.
            self._child.send_signal(number if self._child_has_joined else signal.SIGTERM)

    def _wait_for_head(self) -> bool:
        """Wait until the head accepts connections. Return False if a stop signal came first."""
        while not self._is_stopping and (problem := self._find_head_problem()):
            self._print_once(
                f"waiting for the cluster ({problem}); "
                "check that it runs, and that your firewall allows that port"
            )
            self._pause(RETRY_INTERVAL_S)
        return not self._is_stopping

    def _find_head_problem(self) -> str | None:
        """Return why the head cannot be reached, or None if it accepts connections."""
        try:
            check_reachable(self._options.head)
        except Unavailable as error:
            if isinstance(error.__cause__, ValueError):  # a malformed address
                raise
            return str(error)
        return None

    def _run_child(self) -> str:
        """Run the node once, and return why it has ended."""
        self._child_has_joined = False
        problem = ""
        read_fd, write_fd = os.pipe()
        command = [
            sys.executable,
            "-P",
            "-m",
            __name__,
            self._options.model_dump_json(),
            str(write_fd),
            str(os.getpid()),
        ]
        # The child runs ``_run_as_child``. It gets its own session, or Ctrl-C would also reach
        # Ray's processes.
        self._child = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            env=self._environment,
            pass_fds=[write_fd],
            start_new_session=True,
        )
        os.close(write_fd)
        if self._is_stopping:  # the signal came before there was a child to pass it to
            self._child.terminate()
        with open(read_fd) as reports:
            for line in reports:
                problem = line.strip()
                if not problem:  # an empty line means that the node has joined
                    self._child_has_joined = True
                    if self._on_joined:
                        self._on_joined(self._options.head)
        code = self._child.wait()
        output_place = self._options.log or "the output above"
        return problem or f"the node ended with exit code {code}; see {output_place}"

    def _pause(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not self._is_stopping and time.monotonic() < deadline:
            time.sleep(0.1)

    def _print_once(self, text: str) -> None:
        """Print ``text`` to stderr, unless it repeats the previous remark."""
        if text == self._last_remark:
            return
        self._last_remark = text
        if self._options.as_json:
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
    """Run a node in this process until a signal arrives. See ``network_node.run_ray_node``.

    ``cluster``: the address of the head to join; None makes this node the head, on ``port``.
    ``joined`` is called once the node is up.
    """
    stop_requested = threading.Event()
    node_is_up = threading.Event()

    def on_stop_signal(*_: object) -> None:
        stop_requested.set()
        if not node_is_up.is_set():
            raise SystemExit(show.INTERRUPTED)  # starting a node cannot be interrupted otherwise

    def announce_ready(head_address: str, offer: OfferedResources) -> None:
        node_is_up.set()
        joined()
        if as_json:
            show.print_json({"cluster": head_address, **asdict(offer)})
        elif cluster is None:
            show.print_line(
                f"cluster: {head_address}\nOther machines join with: keepstep worker {head_address}"
            )
        else:
            resources = f"{offer.cpus} CPUs, {offer.gpus} GPUs and {offer.memory_gb} GiB"
            show.print_line(
                f"this machine has joined {head_address} as {offer.name}, and offers {resources}"
            )
        sys.stdout.flush()

    def say(text: str) -> None:
        with suppress(OSError):  # Ctrl-C also ends the reader of a pipe
            print(json.dumps({"detail": text}) if as_json else text, file=sys.stderr, flush=True)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, on_stop_signal)
    run_ray_node(machine, stop_requested, announce_ready, say, cluster, port)


def _divert_rays_output(log: Path) -> None:
    """Send what Ray's libraries and processes print to a file.

    Our own messages still reach the user.
    """
    # Python keeps copies of the original streams, while descriptors 1 and 2 lead to the file.
    sys.stdout, sys.stderr = (os.fdopen(os.dup(number), "w", buffering=1) for number in (1, 2))
    logging.disable(logging.ERROR)  # Ray's handler writes to sys.stderr
    empty_if_large(log)
    with open(log, "a", opener=private_opener) as file:
        for number in (1, 2):
            os.dup2(file.fileno(), number)


def _run_as_child(options: NodeStartOptions, report_fd: int, parent_pid: int) -> None:
    """Run the node as the supervisor's child, and then end the process.

    Write an empty line to ``report_fd`` once the node has joined, and any error as one line.
    """
    die_with_parent(parent_pid)
    # The supervisor reads until the pipe closes, so Ray's processes must not keep it open.
    os.set_inheritable(report_fd, False)
    if options.log is not None:
        _divert_rays_output(options.log)
    # Escape control characters in what we print, as the command line does.
    terminal.guard_streams()
    with open(report_fd, "w", buffering=1) as reports:
        try:
            run_node(
                options.machine, options.as_json, options.head, joined=lambda: print(file=reports)
            )
        except (Unavailable, ClientError, OSError) as error:
            print(*str(error).split(), file=reports)
    sys.stdout.flush()
    os._exit(0)  # a thread may still wait for the lost head


if __name__ == "__main__":
    _run_as_child(
        NodeStartOptions.model_validate_json(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    )
