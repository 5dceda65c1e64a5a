"""Whatever interrupts the build of a runtime or the copy of an input, no rank ever sees half of one."""

from __future__ import annotations

import asyncio
import hashlib
import os
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import fsspec
import psutil
import pytest

from tests.cluster.conftest import Job, Server, running, wait_for
from tests.cluster.disturbing import kill_node
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
BYTES = 12 << 20
SCRIPT = """
import hashlib, pathlib, sys
print(hashlib.sha256(pathlib.Path("inputs/data/blob").read_bytes()).hexdigest(), pathlib.Path(sys.prefix, "steps").read_text().split())
"""


class Relay:
    """Passes S3's answers on. Until ``go`` is set, it stops in the middle of a large one, and notes the client's port in ``held``."""

    def __init__(self, port: int) -> None:
        self._port, self.go, self.held = port, threading.Event(), list[int]()
        self.loop = asyncio.new_event_loop()
        self.server = self.loop.run_until_complete(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    async def _serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        answers, store = await asyncio.open_connection("127.0.0.1", self._port)
        await asyncio.gather(self._pass(requests, store), self._pass(answers, client), return_exceptions=True)

    async def _pass(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        passed = 0
        while data := await source.read(1 << 16):
            if (passed := passed + len(data)) > BYTES / 4 and not self.go.is_set():
                self.held.append(target.get_extra_info("peername")[1])
                await asyncio.to_thread(self.go.wait)
            target.write(data)
            await target.drain()
        target.close()


@pytest.fixture
def relay(s3_url: str) -> Iterator[Relay]:
    yield (made := Relay(urlsplit(os.environ["AWS_ENDPOINT_URL"]).port or 0))
    made.go.set()
    made.loop.call_soon_threadsafe(made.server.close)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    (disk := tmp_path / "disk").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=300m,mode=700", "tmpfs", disk], check=False).returncode:
        pytest.skip("needs root, to mount a small disk")
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


def interrupt(server: Server, relay: Relay, folder: Path, disturb: Callable[[Job, int, Callable[[], None]], None]) -> None:
    """Call ``disturb`` in the middle of a build and of a copy, with the job, the agent's process id, and a call that lets it go on."""
    folder.mkdir()
    relay.go.clear()
    relay.held.clear()
    fsspec.filesystem("s3").pipe_file(f"bucket/{folder.name}/blob", data := os.urandom(BYTES))
    pid, go = folder / "pid", folder / "go"
    wait = f"echo $PPID > {pid}; until test -e {go}; do sleep 0.05; done"
    setup = f"cd $VIRTUAL_ENV; echo begun >> steps; {wait}; head -c 20M /dev/zero > built; echo ended >> steps"
    job = server.submit(
        {"train.py": SCRIPT}, framework="plain", resources={"nodes": 1}, runtime={"inherit": True, "setup": setup},
        inputs={"data": f"s3://bucket/{folder.name}"}, env={"AWS_ENDPOINT_URL": relay.url}, restart={"max_infrastructure": 50},
    )  # fmt: skip
    disturb(job, int(wait_for("it builds", lambda: pid.exists() and pid.read_text(), 120)), go.touch)
    port = wait_for("it copies", lambda: relay.held, 180)[0]
    disturb(job, next(one.pid for one in psutil.net_connections("tcp") if one.laddr.port == port and one.pid), relay.go.set)
    ended = job.wait(180)
    assert ended["state"] == "SUCCEEDED", ended["message"]
    assert job.log(0) == f"{hashlib.sha256(data).hexdigest()} ['begun', 'ended']\n"


def test_kills_and_a_full_disk_in_a_build_and_in_a_copy(relay: Relay, small_disk: Path, tmp_path: Path) -> None:
    def kill_server(job: Job, agent: int, go_on: Callable[[], None]) -> None:
        job.server.kill()
        go_on()
        job.server.up()

    def kill_its_node(job: Job, agent: int, go_on: Callable[[], None]) -> None:
        kill_node(agent)
        go_on()

    def fill_disk(job: Job, agent: int, go_on: Callable[[], None]) -> None:
        def complaints() -> int:
            return sum("is full" in event["message"] or "are free in" in event["message"] for event in job.items("events"))

        before = complaints()
        with suppress(OSError):
            (small_disk / "filler").write_bytes(bytes(300 << 20))
        go_on()
        wait_for("the job names the full disk", lambda: complaints() > before, 120)
        (small_disk / "filler").unlink()

    env = {"KEEPSTEP_NODE_CACHE": str(small_disk / "cache"), "FSSPEC_S3_ENDPOINT_URL": relay.url}
    with running(tmp_path / "state", nodes=3, **env) as server:
        for disturb in (fill_disk, kill_server, kill_its_node):  # later, the cache would make room
            interrupt(server, relay, tmp_path / disturb.__name__, disturb)
            server.reset()
