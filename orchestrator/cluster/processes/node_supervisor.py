"""Runs a node and keeps it in its cluster. Every node starts here: those of `keepstep up` and
`keepstep join`, and those of `keepstep head` and `keepstep worker` under Kubernetes and Slurm.

A process can join only one Ray cluster, and Ray may abort it. So each start is a fork, which gets
our signals and ends with us.
"""

import os
import signal
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe

from keepstep.client.errors import ClientError
from keepstep.launcher.launcher import die_with_parent
from orchestrator.cluster.existing_cluster import check_reachable
from orchestrator.cluster.processes.ray_node import NodeOptions, RunningNode, run_ray_node
from orchestrator.cluster.processes.session_folder import empty_if_large
from orchestrator.errors import Unavailable
from workers.system.private_files import private_opener

RETRY_INTERVAL_S = 1.0
MAX_PAUSE_S = 30.0  # between starts that fail
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class NodeSupervisor:
    """Runs a node. Use it in a process without threads, which has not connected to Ray.

    ``on_running`` is called each time that the node has joined. ``say`` prints a line.
    """

    def __init__(
        self,
        options: NodeOptions,
        on_running: Callable[[RunningNode], None],
        say: Callable[[str], None],
    ) -> None:
        self._options = options
        self._on_running = on_running
        self._say = say
        self._child_pid: int | None = None
        self._is_stopping = False
        self._last_remark = ""

    def run(self) -> None:
        """Run until SIGINT or SIGTERM, and then drain the node.

        A worker waits for its head, and starts again whenever it ends. Raises Unavailable if its
        first start fails although the head answers, as with a wrong option, or if a head ends.
        """
        for number in STOP_SIGNALS:
            signal.signal(number, self._on_stop_signal)
        has_ever_joined = False
        pause_s = RETRY_INTERVAL_S
        while self._wait_for_head():
            has_joined, problem = self._run_child()
            if self._is_stopping:
                return
            has_ever_joined = has_ever_joined or has_joined
            if self._options.head is None or not (has_ever_joined or self._find_head_problem()):
                raise Unavailable(problem)
            if has_joined:
                pause_s = RETRY_INTERVAL_S
                self._last_remark = ""
                self._say_once(
                    f"this machine has lost the cluster, and rejoins by itself ({problem})"
                )
            else:
                pause_s = min(2 * pause_s, MAX_PAUSE_S)
                self._say_once(f"cannot rejoin yet: {problem}")
            self._pause(pause_s)

    def _on_stop_signal(self, number: int, _frame: object) -> None:
        self._is_stopping = True
        if self._child_pid is not None:
            os.kill(self._child_pid, number)

    def _wait_for_head(self) -> bool:
        """Wait until the head accepts connections. Return False if a stop signal came first."""
        while not self._is_stopping and (problem := self._find_head_problem()):
            self._say_once(
                f"waiting for the cluster ({problem}); "
                "check that it runs, and that your firewall allows that port"
            )
            self._pause(RETRY_INTERVAL_S)
        return not self._is_stopping

    def _find_head_problem(self) -> str | None:
        """Return why the head cannot be reached, or None if it accepts connections."""
        if self._options.head is None:
            return None
        try:
            check_reachable(self._options.head)
        except Unavailable as error:
            if isinstance(error.__cause__, ValueError):  # a malformed address
                raise
            return str(error)
        return None

    def _run_child(self) -> tuple[bool, str]:
        """Run the node once. Return whether it had joined, and why it has ended."""
        # A signal must wait until we know the child, and the child has its own handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        pid, reports = fork_with_reports(partial(_run_node, self._options, os.getpid()))
        self._child_pid = pid
        if self._is_stopping:
            os.kill(pid, signal.SIGTERM)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        has_joined = False
        problem = ""
        with reports, suppress(EOFError):
            while True:
                match reports.recv():
                    case RunningNode() as node:
                        has_joined = True
                        self._on_running(node)
                    case Unavailable() as error:
                        problem = str(error)
                    case remark:
                        self._say_once(remark)
        self._child_pid = None
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        output = self._options.log or "the output above"
        return has_joined, problem or f"the node ended with exit code {code}; see {output}"

    def _pause(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not self._is_stopping and time.monotonic() < deadline:
            time.sleep(0.1)

    def _say_once(self, text: str) -> None:
        if text != self._last_remark:
            self._last_remark = text
            with suppress(OSError):  # Ctrl-C also ends a pipe's reader, but a drain must go on
                self._say(text)


def fork_with_reports(function: Callable[[Connection], None]) -> tuple[int, Connection]:
    """Run ``function(reports)`` in a fork. Return its pid, and the other end of ``reports``.

    The fork has its own session, so Ctrl-C does not reach it. It reports an expected error as
    Unavailable.
    """
    receiver, reports = Pipe(duplex=False)
    pid = os.fork()
    if pid:
        reports.close()
        return pid, receiver
    code = 1
    try:
        receiver.close()
        os.setsid()
        function(reports)
        code = 0
    except (Unavailable, ClientError, OSError) as error:
        reports.send(Unavailable(" ".join(str(error).split())))
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(code)  # a thread may still wait for a lost head


def _run_node(options: NodeOptions, supervisor_pid: int, reports: Connection) -> None:
    """Run the node in this fork. Report a RunningNode once it is up, and each remark as text."""
    stop = threading.Event()
    is_up = threading.Event()

    def on_stop_signal(*_: object) -> None:
        stop.set()
        if not is_up.is_set():
            raise SystemExit  # starting a node cannot be interrupted otherwise

    def report_running(node: RunningNode) -> None:
        is_up.set()
        reports.send(node)

    die_with_parent(supervisor_pid)
    for number in STOP_SIGNALS:
        signal.signal(number, on_stop_signal)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    if options.log is not None:
        empty_if_large(options.log)
        with open(options.log, "a", opener=private_opener) as log:
            for descriptor in (1, 2):
                os.dup2(log.fileno(), descriptor)
    run_ray_node(options, stop, report_running, reports.send)
