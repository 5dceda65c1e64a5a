"""Runs probes and checks in child processes.

A broken driver or file system can hang or crash them, but not the monitor.
"""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from typing import Any

from workers.health.signals import ProbeReading

EXIT_S = 1.0  # a killed process that takes longer probably hangs in the kernel


class ChildCallError(Exception):
    """The function raised an error in the child."""


class ProbeProcess:
    """A process that calls functions of this package, one at a time.

    It ends with its parent. Raises OSError if it cannot start.
    """

    def __init__(self, env: Mapping[str, str] | None = None) -> None:
        # -P keeps the current folder out of the child's module path. With its own session,
        # ``close`` can kill the child together with all that it has started.
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "workers.health.child"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, **(env or {})},
            start_new_session=True,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._calls = self._process.stdin
        self._answers = self._process.stdout
        self._received = b""  # the part of the answer that has arrived

    def send(self, function: str, *arguments: Any) -> None:
        """Start ``function``, named as <module>.<name>."""
        with contextlib.suppress(BrokenPipeError):  # ``result`` reports the exit
            self._calls.write(json.dumps([function, arguments]).encode() + b"\n")
            self._calls.flush()

    def result(self, wait_s: float) -> Any:
        """Return the result of the call.

        Raises ChildCallError, ChildProcessError, or TimeoutError, after which you may ask again.
        """
        deadline = time.monotonic() + wait_s
        readable = select.poll()
        readable.register(self._answers, select.POLLIN)
        while not self._received.endswith(b"\n"):
            if not readable.poll(max(0.0, deadline - time.monotonic()) * 1000):
                raise TimeoutError(f"no result within {wait_s:g} s")
            data = os.read(self._answers.fileno(), 1 << 16)
            if not data:
                self.close()
                raise ChildProcessError(
                    f"its process ended with exit code {self._process.returncode}"
                )
            self._received += data
        answer = json.loads(self._received)
        self._received = b""
        if "error" in answer:
            raise ChildCallError(answer["error"])
        return answer["result"]

    @property
    def alive(self) -> bool:
        return self._process.poll() is None

    def close(self) -> None:
        """Kill the process and its group, and close the pipes.

        We wait at most EXIT_S, because a process that hangs in the kernel survives SIGKILL.
        """
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self._process.pid, signal.SIGKILL)
                self._process.wait(EXIT_S)
        for pipe in (self._calls, self._answers):
            with contextlib.suppress(BrokenPipeError):
                pipe.close()


class IsolatedProbe:
    """Takes readings in a child process.

    A slow reading arrives at a later poll. After ``timeout_s``, we kill the child.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._child: ProbeProcess | None = None
        self._killed_child: ProbeProcess | None = None
        self._asked_at: float | None = None  # monotonic; None: no call is open
        # Failures and timeouts in a row, and the last error; empty before the first outcome.
        self.status: dict[str, Any] = {}

    def read(self, wait_s: float, function: str, *arguments: Any) -> ProbeReading:
        """Return a new reading; empty if there is none within ``wait_s`` seconds.

        A call without an answer stays open, and the next ``read`` looks for its answer instead of
        making a new call. It counts as failed only after ``timeout_s``.
        """
        try:
            if self._asked_at is None:
                self._start_call(function, arguments)
            else:  # an earlier call is still open, so only look whether it has answered
                wait_s = 0.0
            if self._child is None:  # the last child still hangs, so we have started no new one
                raise TimeoutError
            reading: ProbeReading = self._child.result(wait_s)
        except TimeoutError:
            if time.monotonic() - (self._asked_at or 0.0) >= self._timeout_s:
                self._record_failure(
                    f"no answer within {self._timeout_s:g} s",
                    timeouts=self.status.get("timeouts", 0) + 1,
                )
            return {}
        except (OSError, ChildCallError) as error:
            self._record_failure(str(error), timeouts=0)
            return {}
        self._asked_at = None
        self.status = {"failures": 0, "timeouts": 0, "error": ""}
        return reading

    def _start_call(self, function: str, arguments: tuple[Any, ...]) -> None:
        """Send the call to our child. Start none while the one that we killed still exists."""
        self._asked_at = time.monotonic()
        # Otherwise processes that hang in the kernel would pile up.
        if self._killed_child is None or not self._killed_child.alive:
            self._child = self._child or ProbeProcess()
            self._child.send(function, *arguments)

    def _record_failure(self, error: str, timeouts: int) -> None:
        self.status = {
            "failures": self.status.get("failures", 0) + 1,
            "timeouts": timeouts,
            "error": error,
        }
        self.close()

    def close(self) -> None:
        if self._child is not None:
            self._child.close()
            # It may still hang in the kernel. We start no new child until it is gone.
            self._killed_child = self._child
        self._child = None
        self._asked_at = None
