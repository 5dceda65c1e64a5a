"""Processes that survive SIGKILL, like those that hang in a driver."""

import os
import time
from pathlib import Path


class Freezer:
    """A cgroup whose processes do not run. SIGKILL waits until they are thawed."""

    def __init__(self) -> None:
        self._folder = Path("/sys/fs/cgroup/freezer") / f"keepstep-test-{os.getpid()}"
        self._folder.mkdir()

    def freeze(self, pid: int) -> None:
        (self._folder / "cgroup.procs").write_text(str(pid))
        (self._folder / "freezer.state").write_text("FROZEN")
        self._await_text("freezer.state", "FROZEN\n")

    def thaw(self) -> None:
        (self._folder / "freezer.state").write_text("THAWED")

    def remove(self) -> None:
        self.thaw()
        self._await_text("cgroup.procs", "")
        self._folder.rmdir()

    def _await_text(self, name: str, text: str) -> None:
        deadline = time.monotonic() + 10
        while (self._folder / name).read_text() != text:
            assert time.monotonic() < deadline, f"{name} is not {text!r}"
            time.sleep(0.01)
