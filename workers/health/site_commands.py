"""Runs the two shell commands that an operator may set on a machine: its check and its repair.

Both come only from the environment of the node's own processes. The server orders a repair, but
never says what to run.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Any, BinaryIO

from workers.contract.health import CHECK_COMMAND, REPAIR_COMMAND, RepairOrder, RepairResult
from workers.system.background import start_thread
from workers.system.private_files import make_private
from workers.system.processes import TMP

LINE_CHARS = 200
TAIL_BYTES = 4096
CANNOT_RUN = 126  # as in a shell
# The subshell outlives the monitor, which ends with the server. $0 is the command, $1 its folder.
_DETACHED = '(/bin/sh -c "$0" > "$1/output" 2>&1; echo $? > "$1/exit-code") &'


class SiteCheck:
    """Repeats the machine's own check in the background, with pauses of ``pause_s``.

    ``values``: those of the signal "check" after the last run; None before the first has ended.
    ``passed_at``, ``failed_at``: when the last run with that result began, on the server's clock.
    """

    def __init__(self, node: str, pause_s: float, timeout_s: float) -> None:
        self.command = os.environ.get(CHECK_COMMAND, "")
        self.values: dict[str, Any] | None = None
        self.passed_at = 0.0
        self.failed_at = 0.0
        self._node = node
        self._pause_s = pause_s
        self._timeout_s = timeout_s
        self._process: subprocess.Popen[bytes] | None = None
        self._run: Future[None] | None = None
        self._due_at = 0.0  # monotonic

    def poll(self, now: float) -> None:
        """Start the next run if it is due. ``now``: the server's time."""
        is_running = self._run is not None and not self._run.done()
        if self.command and not is_running and time.monotonic() >= self._due_at:
            self._run = start_thread(self._check, now)

    def _check(self, began_at: float) -> None:
        with tempfile.TemporaryFile() as output:
            process = self._process = subprocess.Popen(
                self.command,
                shell=True,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=os.environ | {"KEEPSTEP_NODE": self._node},
                start_new_session=True,
            )
            try:
                code = process.wait(self._timeout_s)
                code = 128 - code if code < 0 else code  # a signal, as in a shell
            except subprocess.TimeoutExpired:
                self.values = {"timed_out": True}
                self.close()
                process.wait()  # one that hangs in a dead mount must get no successors
            else:
                self.values = {"timed_out": False, "exit_code": code, "line": _last_line(output)}
                if code:
                    self.failed_at = began_at
                else:
                    self.passed_at = began_at
        self._due_at = time.monotonic() + self._pause_s

    def close(self) -> None:
        """Kill a run that has not ended."""
        if self._process is not None and self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)


class SiteRepair:
    """Runs the machine's repair command once for each order.

    An order's folder marks it as started, so a later monitor only reads its result. An order is for
    one start of the node, so it does not apply after a reboot has deleted that folder.
    """

    def __init__(self, node: str, node_id: str) -> None:
        self.command = os.environ.get(REPAIR_COMMAND, "")
        self._node = node
        self._node_id = node_id
        self._started: RepairOrder | None = None  # the command may delete its own folder

    def follow(self, order: RepairOrder | None) -> RepairResult | None:
        """Start the command unless it has run for this order. Return its result once it ends."""
        if order is None or order.node_id != self._node_id or not self.command:
            return None
        folder = TMP / f"repair-{self._node}" / f"{order.at:.3f}"
        try:
            if order != self._started and not folder.exists():
                self._start(order, folder)
        except OSError as error:
            return RepairResult(order.at, CANNOT_RUN, str(error))
        self._started = order
        try:
            code = int((folder / "exit-code").read_text())
            with (folder / "output").open("rb") as output:
                return RepairResult(order.at, code, _last_line(output))
        except OSError, ValueError:
            return None

    def _start(self, order: RepairOrder, folder: Path) -> None:
        make_private(TMP)
        shutil.rmtree(folder.parent, ignore_errors=True)  # the output of the last repair
        folder.mkdir(parents=True)
        subprocess.run(
            ["/bin/sh", "-c", _DETACHED, self.command, folder],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=os.environ | {"KEEPSTEP_NODE": self._node, "KEEPSTEP_REMEDY": order.remedy.value},
            start_new_session=True,
            check=False,
        )


def _last_line(output: BinaryIO) -> str:
    """Return the last line that is not blank, without control characters."""
    size = os.fstat(output.fileno()).st_size
    tail = os.pread(output.fileno(), TAIL_BYTES, max(0, size - TAIL_BYTES))
    lines = tail.decode(errors="replace").strip().splitlines() or ["no output"]
    return "".join(filter(str.isprintable, lines[-1].expandtabs(1)))[:LINE_CHARS]
