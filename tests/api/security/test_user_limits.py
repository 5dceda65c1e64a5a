"""One user cannot fill the server's connections, queue or storage."""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy import update

from orchestrator.database.engine import write_transaction
from orchestrator.database.tables import JOBS
from tests.api.conftest import TOKEN, Running
from tests.api.security.conftest import Team
from workers.contract.messages import CheckpointRecord


def set_limits(server: Running, **limits: Any) -> None:
    server.control.services.submission.user_limits = replace(server.control.user_limits, **limits)


def set_state(server: Running, job_id: str, state: str) -> None:
    with write_transaction(server.control.store._engine) as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == job_id).values(state=state))


class HeldConnections:
    """Connections that stay open after their request."""

    def __init__(self, server: Running, stack: ExitStack) -> None:
        self._server = server
        self._stack = stack
        self._events = f"/api/v1/jobs/{server.submit()['id']}/events"
        self.sockets: list[socket.socket] = []

    def send(self, text: str) -> socket.socket:
        client = self._stack.enter_context(self._server.connection())
        self.sockets.append(client)
        client.sendall(text.encode())
        return client

    def get(self, token: str, path: str) -> int | None:
        """Return the status; None if the server closes the connection."""
        try:
            client = self.send(f"GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\nAccept: text/event-stream\r\n\r\n")
            return int(client.recv(12)[-3:])
        except ConnectionError, ValueError:
            return None

    def follow(self, token: str) -> int | None:
        return self.get(token, self._events)


@pytest.fixture
def open_connections(server: Running) -> Iterator[HeldConnections]:
    with ExitStack() as stack:
        yield HeldConnections(server, stack)


def test_connections_count_across_tokens_until_they_close(server: Running, team: Team, open_connections: HeldConnections) -> None:
    set_limits(server, connections=2)
    ann = team.add("ann", "viewer", "default")
    second_token = ann.post("/tokens", json={"name": "second"}).json()["token"]
    assert [open_connections.follow(token) for token in (team.tokens["ann"], second_token, TOKEN, TOKEN, TOKEN)] == [200] * 5
    refusal = ann.get("/jobs").json()
    assert (refusal["status"], refusal["code"]) == (429, "too_many_connections")
    assert "user_connections" in refusal["detail"]
    open_connections.sockets[0].close()
    while ann.get("/jobs").status_code != 200:
        time.sleep(0.01)


@pytest.mark.slow
def test_waiting_jobs_are_limited(server: Running, team: Team) -> None:
    set_limits(server, waiting_jobs=1)
    ann = team.add("ann", "submitter", "default")
    key = {"Idempotency-Key": "first"}
    first = ann.post("/jobs", json=server.spec(), headers=key).json()["id"]
    assert "would have 2 waiting jobs, and the limit is 1" in ann.post("/jobs", json=server.spec()).json()["detail"]
    assert ann.post("/jobs", json=server.spec(), headers=key).json()["id"] == first
    assert team.add("bob", "submitter", "default").post("/jobs", json=server.spec()).status_code == 201
    server.submit()
    server.submit()
    set_state(server, first, "SUSPENDED")
    assert ann.post("/jobs", json=server.spec()).json()["code"] == "too_many_jobs"
    set_state(server, first, "RUNNING")
    assert ann.post("/jobs", json=server.spec()).status_code == 201
    set_state(server, first, "FAILED")
    assert ann.post(f"/jobs/{first}/retry").json()["code"] == "too_many_jobs"


def test_checkpoints_above_the_limit_refuse_only_new_work(server: Running, team: Team) -> None:
    ann = team.add("ann", "submitter", "default")
    job_id = ann.post("/jobs", json=server.spec()).json()["id"]
    records = [
        CheckpointRecord(
            job_id=job_id, attempt=1, generation=0, step=step, url=f"/c/{step}", bytes=6 * 10**12, files=1, world_size=1,
            committed_at=1.0, write_seconds=1.0,
        )
        for step in (1, 2)
    ]  # fmt: skip
    server.control.store.relist(job_id, records, [])
    assert ann.post("/jobs", json=server.spec()).status_code == 409
    assert "12000 GB" in ann.post("/jobs", json=server.spec()).json()["detail"]
    assert ann.get(f"/jobs/{job_id}").json()["state"] == "PENDING"
    server.control.store.relist(job_id, [], [records[0].url])
    assert ann.post("/jobs", json=server.spec()).status_code == 201
