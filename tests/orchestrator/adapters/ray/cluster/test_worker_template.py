"""Ray's workers are forks of a template, but never stale and never dependent on it. The test process plays the raylet."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from orchestrator.adapters.ray.cluster import worker_template

WORKER = """
import os, sys, worker_template
worker_template.FORK_S = 0.05 if "impatient" in sys.argv else 60
if "stranger" in sys.argv:
    os.seteuid(65534)
worker_template.become_worker("\\0" + os.environ["ADDRESS"], "actors")
os.seteuid(os.getuid())
import actors, json
actors.SEEN += sys.argv[1:]
print(json.dumps([os.getpid(), actors.IMPORTER, actors.SEEN, os.environ["VALUE"]]), flush=True)
os.read(0, 1)
"""
ACTORS = "import os\nIMPORTER, SEEN = os.getpid(), []\ndef renew(): SEEN.append('renewed')\n"


class Worker(NamedTuple):
    pid: int
    importer: int
    seen: list[str]
    value: str


class Raylet:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "worker.py").write_text(WORKER)
        (folder / "actors.py").write_text(ACTORS)
        (folder / "worker_template.py").symlink_to(worker_template.__file__)
        self.env = os.environ | {"ADDRESS": uuid.uuid4().hex, "VALUE": "old", "PYTHONPATH": ""}
        self._input, self._output = os.pipe(), os.pipe()
        self._started: list[subprocess.Popen[bytes]] = []

    def start(self, *arguments: str) -> Worker:
        self.env = dict(reversed(self.env.items()))  # Ray keeps no order
        command = [sys.executable, "-B", "-S", str(self.folder / "worker.py"), *arguments]
        self._started.append(subprocess.Popen(command, env=self.env, stdin=self._input[0], stdout=self._output[1]))
        line = b""
        while not line.endswith(b"\n"):
            line += os.read(self._output[0], 1)
        return Worker(*json.loads(line))

    def close(self) -> bytes:
        """End all processes, and return what unexpected workers have written."""
        for process in self._started:
            process.kill()
            process.wait()
        for descriptor in (*self._input, self._output[1]):
            os.close(descriptor)
        with open(self._output[0], "rb") as output:
            return output.read()


@pytest.fixture
def raylet(tmp_path: Path) -> Iterator[Raylet]:
    started = Raylet(tmp_path)
    yield started
    assert started.close() == b""


def wait_for_exit(child: int) -> None:
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)


def test_workers_share_their_imports_and_nothing_else(raylet: Raylet) -> None:
    first, second = raylet.start("--id=1"), raylet.start("--id=2", "")
    assert first.importer == second.importer
    assert (first.seen, second.seen) == (["renewed", "--id=1"], ["renewed", "--id=2", ""])
    for worker in (first, second):
        assert os.getpgid(worker.pid) == worker.pid
        assert psutil.Process(worker.pid).num_fds() == 3


@pytest.mark.parametrize("change", ["module", "package", "variable"])
def test_an_outdated_template_is_replaced_and_ends_with_its_workers(raylet: Raylet, change: str) -> None:
    old = raylet.start()
    if change == "variable":
        raylet.env["VALUE"] = "new"
    else:
        (raylet.folder / ("actors.py" if change == "module" else "new.py")).write_text(ACTORS)
    new = raylet.start()
    assert old.importer != new.importer == raylet.start().importer
    assert new.value == raylet.env["VALUE"]
    assert psutil.Process(old.pid).ppid() == old.importer
    os.kill(old.pid, signal.SIGKILL)
    wait_for_exit(old.importer)


def test_a_module_that_changes_during_the_imports_is_imported_again(raylet: Raylet) -> None:
    upgrade = f"import pathlib, time; time.sleep(0.02); pathlib.Path(__file__).write_text({ACTORS!r})"
    (raylet.folder / "actors.py").write_text(ACTORS + upgrade)
    assert raylet.start().importer != raylet.start().importer == raylet.start().importer


def test_workers_survive_their_template(raylet: Raylet) -> None:
    old = raylet.start()
    os.kill(old.importer, signal.SIGKILL)
    wait_for_exit(old.importer)
    assert raylet.start().importer == raylet.start().importer
    assert psutil.Process(old.pid).status() != psutil.STATUS_ZOMBIE


def test_a_frozen_template_neither_blocks_nor_doubles_a_worker(raylet: Raylet) -> None:
    template = raylet.start().importer
    os.kill(template, signal.SIGSTOP)
    alone = raylet.start("impatient")
    assert alone.importer == alone.pid
    os.kill(template, signal.SIGCONT)
    assert raylet.start("later")[1:3] == (template, ["renewed", "later"])


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_user_gets_no_fork_and_cannot_end_the_template(raylet: Raylet) -> None:
    template = raylet.start().importer
    stranger = raylet.start("stranger")
    assert stranger.importer == stranger.pid
    connect = "import os, socket; os.seteuid(65534); s = socket.socket(socket.AF_UNIX); s.connect('\\0' + os.environ['ADDRESS'])"
    assert subprocess.check_output([sys.executable, "-c", f"{connect}; print(s.recv(1))"], env=raylet.env) == b"b''\n"
    assert raylet.start().importer == template


@pytest.mark.exhaustive
def test_forks_get_their_own_ids_and_the_newest_storage_settings(tmp_path: Path) -> None:
    program = f"""
import os, pathlib, fsspec, ray, {worker_template.PRELOAD}
for login in "12":
    pathlib.Path("s3.json").write_text('{{"s3": {{"key": %s}}}}' % login)
    if os.fork() == 0:
        {worker_template.PRELOAD}.renew()
        print(fsspec.config.conf["s3"]["key"], ray.WorkerID.from_random().hex(), flush=True)
        os._exit(0)
    os.wait()
"""
    words = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=os.environ | {"FSSPEC_CONFIG_DIR": "."}).split()
    assert words[::2] == [b"1", b"2"]
    assert words[1] != words[3]
