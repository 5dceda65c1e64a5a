"""``keepstep up`` whose process ends by SIGKILL at a named point: python crashing.py FOLDER up ...

FOLDER/armed holds "<moment> <point> <n>": the n-th time from then on that the server is before or after that call is its last moment. All
around it is the real server; the calls are those of SQLAlchemy and Ray that change or ask something outside of the process. Those of Ray
are made by the server's driver, python crashing.py FOLDER --driver FD, which takes the server along.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from functools import wraps
from pathlib import Path
from typing import Any

from sqlalchemy.engine.default import DefaultDialect

CALLS = ("commit", "placement_group", "actor", "report", "assign", "close", "kill", "remove_placement_group")
SERVER_CALLS = ("commit",)
CRASH_POINTS = [(moment, call) for call in CALLS for moment in ("before", "after")]


class CrashInjector:
    """Counts down to the end of the server, and of this process. ``calls``: those that are made here."""

    def __init__(self, folder: Path, calls: Sequence[str], server: int) -> None:
        self._armed, self._lock = folder / "armed", threading.Lock()
        self._calls, self._server = calls, server
        self._plan: tuple[str, str] | None = None
        self._left = 0
        self.has_patched_ray = False  # around Ray's calls

    def reach(self, moment: str, call: str) -> None:
        with self._lock:
            if self._armed.exists():
                words = self._armed.read_text().split()
                if words and words[1] in self._calls:
                    self._armed.unlink()
                    self._plan, self._left = (words[0], words[1]), int(words[2])
            if (moment, call) != self._plan:
                return
            self._left -= 1
            if self._left == 0:
                for pid in (self._server, os.getpid()):
                    os.kill(pid, signal.SIGKILL)

    def around(self, call: str, function: Callable[..., Any]) -> Callable[..., Any]:
        return self.around_named(lambda *_: call, function)

    def around_named(self, name: Callable[..., str], function: Callable[..., Any]) -> Callable[..., Any]:
        """``name``: of the call, from its arguments."""

        @wraps(function)
        def wrapped(*arguments: Any, **named: Any) -> Any:
            call = name(*arguments)
            self.reach("before", call)
            answer = function(*arguments, **named)
            self.reach("after", call)
            return answer

        return wrapped


def patch_ray_calls(fuse: CrashInjector) -> None:
    """Ray reads its settings when it is imported, which the driver does once it knows them."""
    from orchestrator.cluster import session

    connect = session.connect

    def connect_and_patch(*arguments: Any) -> None:
        connect(*arguments)
        import ray

        if fuse.has_patched_ray:
            return
        fuse.has_patched_ray = True
        ray.util.placement_group = fuse.around("placement_group", ray.util.placement_group)
        ray.util.remove_placement_group = fuse.around("remove_placement_group", ray.util.remove_placement_group)
        ray.actor.ActorClass._remote = fuse.around("actor", ray.actor.ActorClass._remote)
        ray.actor.ActorMethod._remote = fuse.around_named(lambda method, *_: method._method_name, ray.actor.ActorMethod._remote)
        ray.kill = fuse.around("kill", ray.kill)

    session.connect = connect_and_patch


def run_driver(folder: Path) -> None:
    from orchestrator.cluster.driver import program as driver

    patch_ray_calls(CrashInjector(folder, CALLS[len(SERVER_CALLS) :], os.getppid()))
    driver.main()


def run_server(folder: Path) -> None:
    from keepstep.cli.main import main
    from orchestrator.cluster.driver import client

    fuse = CrashInjector(folder, SERVER_CALLS, os.getpid())
    DefaultDialect.do_commit = fuse.around("commit", DefaultDialect.do_commit)  # type: ignore[method-assign]
    client.PROGRAM = [__file__, str(folder), "--driver"]
    main()


if __name__ == "__main__":
    program, folder, *rest = sys.argv
    sys.argv = [program, *rest]
    if rest[0] == "--driver":
        sys.argv = [program, *rest[1:]]
        run_driver(Path(folder))
    else:
        run_server(Path(folder))
