"""The server stays responsive while one client sends its most expensive requests, a hundred at a time.

Each server is a process of its own over a real database and storage. The machine may be busy with other things. So the time for a list
of jobs is compared with that of another server, which is asked at the same moments and has no such client. And a crowd that seemed to
delay others comes again: a machine that stands still for a moment does not do so each time.
"""

from __future__ import annotations

import http.client
import io
import json
import subprocess
import sys
import time
import zipfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.writing.writer import SnapshotWriter
from orchestrator.adapters.db.engine import open_engine
from orchestrator.adapters.db.store import SqlStore
from tests import simulated_server
from workers.checkpoint.writer import commit_checkpoint, write_share

CLIENTS, SECONDS, TRIES = 100, 5.0, 3
ANSWER_S, TIMES = 1.0, 3  # the longest that an answer may take, or so many times the longest of the other server
STEP = 10


class Target:
    """A server with a job that has a log of 20 MB and a checkpoint of 64 MB."""

    def __init__(self, port: int, token: str, job: str) -> None:
        self.port, self._token, self._job = port, token, job

    def request(self, method: str, path: str, body: bytes = b"", **headers: str) -> bytes:
        """With the token, unless ``headers`` have another."""
        lines = {"Host": "x", "Connection": "close", "Authorization": f"Bearer {self._token}", "Content-Length": str(len(body)), **headers}
        head = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in lines.items())
        return f"{method} {path.replace('JOB', f'/api/v1/jobs/{self._job}')} HTTP/1.1\r\n{head}\r\n".encode() + body

    def listed_s(self) -> float:
        """Seconds for a list of jobs."""
        began = time.monotonic()
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        connection.request("GET", "/api/v1/jobs", headers={"Authorization": f"Bearer {self._token}"})
        answer = connection.getresponse()
        assert (answer.status, len(json.loads(answer.read())["items"])) == (200, 50)
        connection.close()
        return time.monotonic() - began


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Target, Target]]:
    """One for the crowd, and another one."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setenv("TMPDIR", str(tmp_path_factory.mktemp("uploads")))  # where those stay that are under way at the end

        def started() -> Target:
            folder = tmp_path_factory.mktemp("server")
            url = f"sqlite:///{folder / 'keepstep.db'}"
            simulated_server.fill(url, ended=100, running=50, pending=50)
            server = stack.enter_context(simulated_server.serving(url, folder))
            return Target(server.port, simulated_server.TOKEN, _filled(url, folder))

        yield started(), started()


def _filled(url: str, folder: Path) -> str:
    """The id of a job that has all that can be asked for."""
    store = SqlStore(open_engine(url))
    (job,), _ = store.jobs("SUCCEEDED", {}, 1, None)
    home = folder / "jobs" / job.id
    logs = home / "logs" / "a1" / "g0"
    logs.mkdir(parents=True)
    (logs / "rank-0.log").write_bytes(b"".join(b"step %d: loss 0.25, and whatever else a script prints\n" % n for n in range(400_000)))
    shm = folder / "shm"
    shm.mkdir()
    SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0).write(STEP, {"w": np.arange(8_000_000)}, {}, pin=False)
    share = write_share(shm, str(home), STEP, 1, 0, 0, 1, [0])
    store.relist(job.id, [commit_checkpoint(str(home), job.id, 1, 0, STEP, 1, [share], 1.0, 2.0)], [])
    store.close()
    return job.id


def plan(**fields: Any) -> Callable[[Target], bytes]:
    body = {"name": "a", "framework": "plain", "command": ["true"], **fields}
    return lambda to: to.request("POST", "/api/v1/jobs/plan", json.dumps(body).encode())


def get(path: str, **headers: str) -> Callable[[Target], bytes]:
    return lambda to: to.request("GET", path, **headers)


def bomb(to: Target) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("zeros", bytes(100 * 1024**2))
    return to.request("PUT", f"/api/v1/bundles/{sha256(packed.getvalue()).hexdigest()}", packed.getvalue())


KINDS: dict[str, tuple[str, Callable[[Target], bytes]]] = {
    "plans": ("reads", plan()),
    "long environments": ("reads", plan(env={f"A{n}": "://:" * 20 for n in range(1000)})),
    "bad names": ("reads", plan(env={f"{n}": "" for n in range(70_000)})),
    "nested lists": ("reads", plan(x=[[[]] * 5] * 40_000)),
    "long pages": ("reads", get("/api/v1/jobs?limit=200")),
    "many parameters": ("reads", get("/api/v1/jobs?" + "a=&" * 15_000)),
    "metrics": ("reads", get("/metrics")),
    "logs": ("reads", get("JOB/logs")),
    "log events": ("reads", get("JOB/logs", Accept="text/event-stream")),
    "logs that are broken off": ("leaves", get("JOB/logs")),
    "odd event ids": ("reads", get("JOB/logs", Last_Event_ID="a1.g1:" + "1=a.1234567" * 1000 + "!")),
    "histories": ("reads", get("JOB/events", Accept="text/event-stream")),
    "downloads that are broken off": ("leaves", get(f"JOB/checkpoints/{STEP}/download")),
    "unread downloads": ("stays", get(f"JOB/checkpoints/{STEP}/download")),
    "bombs": ("leaves", bomb),
    "silence": ("stays", lambda to: b""),
    "half requests": ("stays", lambda to: b"GET / HTTP/1.1\r\nHost: "),
    "wrong tokens": ("reads", get("/api/v1/jobs", Authorization="Bearer guess")),
    "many headers without a token": ("reads", lambda to: b"GET / HTTP/1.1\r\nHost: x\r\n" + b"a:\r\n" * 15_000 + b"\r\n"),
    "many chunks without a token": (
        "reads",
        lambda to: b"POST /api/v1/jobs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 200_000,
    ),
    "descriptions": ("reads", lambda to: b"GET /openapi.json HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"),
}


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS)
def test_a_list_of_jobs_beside_a_hundred_expensive_requests(servers: tuple[Target, Target], kind: str) -> None:
    assert any(_answers_in_time(servers, kind) for _ in range(TRIES))


def _answers_in_time(servers: tuple[Target, Target], kind: str) -> bool:
    target, other = servers
    manner, made = KINDS[kind]
    program = [sys.executable, str(Path(__file__).with_name("crowd.py")), str(target.port), str(CLIENTS), str(SECONDS), manner]
    times = []
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as crowd:
        assert crowd.stdin is not None
        crowd.stdin.write(made(target))
        crowd.stdin.close()
        while crowd.poll() is None:
            times.append((target.listed_s(), other.listed_s()))
        assert crowd.stdout is not None
        seen = json.loads(crowd.stdout.read())
    crowded_s, alone_s = map(max, zip(*times, strict=True))
    print(f"{kind}: at most {crowded_s:.3f} s beside {seen}, {alone_s:.3f} s at the other server")
    assert sum(seen.values()) >= CLIENTS / 2
    return crowded_s < max(ANSWER_S, TIMES * alone_s)
