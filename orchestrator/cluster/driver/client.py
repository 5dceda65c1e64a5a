"""The server's side of the driver process: starts it, sends calls, receives results.

Every call returns, raises its own error, or raises Unavailable within its time limit, even if the
driver or Ray hangs.

Each call has a number, which its response repeats. The driver is "silent" if a call has timed out,
and no message at all has come since that call began.
"""

import contextlib
import itertools
import os
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import psutil

from orchestrator.errors import Unavailable
from workers.system.private_files import private_opener

_EXITED = "ray: the driver process exited; KeepStep is starting a new one"
PROGRAM = ["-P", "-m", "orchestrator.cluster.driver.program"]
START_S = 360.0  # to import Ray and connect; a driver that cannot connect reports that sooner
# How long we wait for a call. That is a little longer than the driver waits for Ray, so that it
# can say what did not respond.
DEFAULT_LIMIT_S = 25.0
LIMITS_S = {
    "groups.create": 13.0,
    "groups.assign": 13.0,
    "groups.call_exec": 10.0,
    "groups.remove": 45.0,
    "monitors.clear": 65.0,
    "monitors.prove_storage": 100.0,
    # These two are beyond what health.toml allows.
    "monitors.check": 4 * 3600.0,
    "monitors.check_pair": 900.0,
}
# Each reconciler pass makes these calls, so they must not wait long, least of all for a silent
# driver.
PASS_CALLS = {"nodes", "groups.observe", "groups.existing", "monitors.reports"}
PASS_LIMIT_S = 8.0
SILENT_LIMIT_S = 1.0
# Silence after which the driver is replaced; a slow driver at least reports that Ray does not
# respond.
STUCK_S = 60.0
SEND_S = 5  # a working driver accepts messages at once
MAX_RSS_BYTES = 512 << 20  # a driver grows by about 25 KB with each job
MIN_LIFE_S = 86_400.0  # before it is replaced for its size, which a large cluster may really need


@dataclass(frozen=True)
class ClusterAddress:
    """Where a driver connects.

    ``namespace``: Ray's; it separates installations that share a cluster. ``variables``, ``here``:
    see ClusterProvider.
    """

    address: str
    variables: dict[str, str]
    namespace: str
    here: dict[str, str] = field(default_factory=dict)


class DriverClient:
    """A driver process.

    Calls ``wake`` when an observed group has news, and ``ended`` when the process exits on its own.
    """

    def __init__(
        self,
        cluster: ClusterAddress,
        log: Path,
        wake: Callable[[], None],
        ended: Callable[[], None],
    ) -> None:
        """Start the process and wait until it is connected. Raises Unavailable."""
        self._wake = wake
        self._on_exit = ended
        # By call number; each gets (succeeded, value or error). Number 0 is the connection itself.
        self._pending_responses: dict[int, SimpleQueue[tuple[bool, Any]]] = {0: SimpleQueue()}
        self._call_numbers = itertools.count(1)
        self._send_lock = threading.Lock()
        self._received_count = 0  # messages
        self._closing = False
        self._started_at = time.monotonic()
        # The last silence: how many messages had come before it, and its monotonic start time.
        # The next message ends it.
        self._silence = (-1, 0.0)
        server_socket, driver_socket = socket.socketpair()
        # Without a time limit, a send to a stuck driver would block once the buffer is full.
        server_socket.setsockopt(
            socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", SEND_S, 0)
        )
        with driver_socket, open(log, "ab", opener=private_opener) as output:
            # Start with an empty log. The driver appends, so that we can also empty it later.
            output.truncate(0)
            self._process = subprocess.Popen(
                [sys.executable, *PROGRAM, str(driver_socket.fileno())],
                pass_fds=[driver_socket.fileno()],
                env=os.environ | cluster.here,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # so that Ctrl-C in the server's terminal does not reach it
            )
        self._connection = Connection(server_socket.detach())
        connect_response = self._pending_responses[0]
        threading.Thread(target=self._receive, name="ray-answers", daemon=True).start()
        try:
            self._send(0, cluster)
            connected, why = connect_response.get(timeout=START_S)
        except Empty:
            connected = False
            why = f"ray: no connection to {cluster.address} within {START_S:g} s"
        del self._pending_responses[0]
        if not connected:
            self.end()
            raise Unavailable(str(why))

    @property
    def alive(self) -> bool:
        return self._process.poll() is None

    @property
    def _silent_since(self) -> float | None:
        """When a call found the driver silent (monotonic); None if a message has come since."""
        count_before_silence, since = self._silence
        return since if count_before_silence == self._received_count else None

    @property
    def problem(self) -> str | None:
        """Why the driver must be replaced; None: it works."""
        if not self.alive:
            return "the driver process exited"
        # The driver grows with each job. Replace it only at a moment when no call would fail.
        if self._is_too_large() and not self._pending_responses:
            return "the driver process had grown too large, so a new one replaces it"
        since = self._silent_since
        if since is not None and time.monotonic() - since > STUCK_S:
            return "the driver process was stuck"
        return None

    def _is_too_large(self) -> bool:
        # On a large cluster, even a new driver may need that much memory. The minimum age keeps us
        # from replacing it again and again.
        if time.monotonic() - self._started_at < MIN_LIFE_S:
            return False
        try:
            return psutil.Process(self._process.pid).memory_info().rss > MAX_RSS_BYTES
        except psutil.NoSuchProcess:
            return False

    def call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Call a function in the driver, such as "groups.observe", and return its result.

        Arguments and results must be picklable. Raises the function's error, or Unavailable if no
        response comes in time.
        """
        number = next(self._call_numbers)
        response = SimpleQueue[tuple[bool, Any]]()
        count_before = self._received_count
        limit_s = LIMITS_S.get(name, DEFAULT_LIMIT_S)
        if name in PASS_CALLS:
            limit_s = PASS_LIMIT_S if self._silent_since is None else SILENT_LIMIT_S
        self._pending_responses[number] = response
        try:
            self._send(number, (number, name, args, kwargs))
            succeeded, value = response.get(timeout=limit_s)
        except Empty:
            if self._received_count != count_before:  # the driver lives, only this call is slow
                raise Unavailable(f"ray: no response within {limit_s:g} s") from None
            # Nothing has come during this call. If the recorded silence has the same message count,
            # it still lasts and keeps its start time.
            count_before_silence, _ = self._silence
            if count_before_silence != count_before:  # a new silence begins
                self._silence = count_before, time.monotonic()
            raise Unavailable("ray: the driver process does not respond") from None
        finally:
            self._pending_responses.pop(number, None)
        if not succeeded:
            raise value
        return value

    def end(self) -> None:
        """Kill the process. Pending calls raise Unavailable."""
        self._closing = True
        self._process.kill()
        self._process.wait()

    def _send(self, number: int, message: Any) -> None:
        """Send a message. If the driver has exited, fail the call ``number`` at once."""
        try:
            with self._send_lock:
                self._connection.send(message)
        except OSError:
            self._process.kill()  # it may have received half a message
        if not self.alive:  # it may have exited before this call was registered
            self._pending_responses[number].put((False, Unavailable(_EXITED)))

    def _receive(self) -> None:
        """Hand each response to its caller until the driver's socket closes, then fail the rest."""
        with contextlib.suppress(EOFError, OSError):
            while True:
                number, succeeded, value = self._connection.recv()
                self._received_count += 1
                response = self._pending_responses.get(number)
                if response is not None:  # else its caller has given up
                    response.put((succeeded, value))
                # After the connection, the driver uses the number 0 to say that a group has news.
                if number == 0 and succeeded:
                    self._wake()
        # Without its socket, the driver is useless even if it still runs.
        self._process.kill()
        self._process.wait()
        with self._send_lock:  # a sender may be in the middle of a long message
            self._connection.close()
        for response in list(self._pending_responses.values()):
            response.put((False, Unavailable(_EXITED)))
        if not self._closing:
            self._on_exit()
