"""Another process holds the whole SQLite file: a backup, a shell that was left open."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import httpx
import pytest

from orchestrator.database import engine
from tests.api.conftest import Running

HOLDER = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("BEGIN EXCLUSIVE")
print("held", flush=True)
sys.stdin.read()
"""


@contextmanager
def database_locked(server: Running) -> Iterator[Callable[[], None]]:
    """Lock the file from another process until the test calls the yielded function."""
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, server.state_dir / "keepstep.db"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    with holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        assert holder.stdout.readline() == "held\n"
        yield holder.stdin.close


@pytest.fixture
def short_lock_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before ``server``: half a second is as long as any writer waits."""
    monkeypatch.setattr(engine, "WAIT_S", 0.5)


@pytest.fixture
def reconciling_server(server: Running) -> Iterator[Running]:
    server.control.reconciler.start()
    yield server
    server.control.reconciler.stop()


def submit(server: Running, name: str) -> httpx.Response:
    return server.http.post("/api/v1/jobs", json=server.spec(name=name), headers={"Idempotency-Key": name})


def wait_until_reconciled(server: Running, name: str) -> None:
    """The reconciler has saved its first decision about the job."""
    deadline = time.monotonic() + 20
    while server.http.get(f"/api/v1/jobs/{name}").json()["reason"] == "Queued":
        assert time.monotonic() < deadline, f"the control loop never looked at {name}"
        time.sleep(0.02)


@pytest.mark.slow
@pytest.mark.usefixtures("short_lock_timeout")
def test_a_lasting_lock_gives_503_and_the_loop_continues_after_it(reconciling_server: Running) -> None:
    assert submit(reconciling_server, "before").status_code == 201
    wait_until_reconciled(reconciling_server, "before")
    with database_locked(reconciling_server) as release:
        refused = [submit(reconciling_server, f"job-{number}") for number in range(2)]
        assert [(answer.status_code, answer.json()["code"]) for answer in refused] == [(503, "unavailable")] * 2
        assert all(int(answer.headers["Retry-After"]) > 0 for answer in refused)
        assert reconciling_server.http.get("/api/v1/jobs/before").status_code == 200  # reading goes on
        cancelled = reconciling_server.http.post("/api/v1/jobs/before/cancel")
        assert (cancelled.status_code, cancelled.json()["code"]) == (503, "unavailable")
        release()
    assert [answer.status_code for answer in (submit(reconciling_server, "job-0"), submit(reconciling_server, "job-1"))] == [201] * 2
    assert [job["name"] for job in reconciling_server.http.get("/api/v1/jobs").json()["items"]] == ["job-1", "job-0", "before"]
    wait_until_reconciled(reconciling_server, "job-1")
    assert reconciling_server.control.reconciler.errors == 0
