"""``keepstep.Client`` against a real server."""

from __future__ import annotations

from pathlib import Path

import pytest

import keepstep
from api import server_record
from keepstep.client import ApiError, BadInput, ServerDown, StillRunning
from tests.api.conftest import TOKEN, Running
from tests.api.server_state import job as job  # a fixture
from tests.docstrings import check_example


def test_the_example_in_the_docstring_works(server: Running) -> None:
    check_example(keepstep.Client)


def test_a_job_from_its_submit_to_its_end(server: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "train.py").write_text("print(1)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RATE", "0.1")
    spec = {"name": "a", "framework": "plain", "command": ["python", "train.py"], "working_dir": "code", "env": {"RATE": None}}
    with keepstep.Client() as client:
        assert (client.plan(spec)["fits"], client.list()) == (False, [])
        made = client.submit(spec)
        assert (made["state"], made["spec"]["env"]) == ("PENDING", {"RATE": "0.1"})
        assert (server.state_dir / "storage" / "bundles" / f"{made['spec']['bundle']}.zip").exists()
        assert "working_dir" in spec, "the caller's dictionary stays as it was"
        assert [found["id"] for found in client.list(state="PENDING", limit=1)] == [made["id"]]
        assert client.get("a") == made
        with pytest.raises(StillRunning, match="is still PENDING") as late:
            client.wait("a", timeout=0.1)
        assert late.value.job["id"] == made["id"]
        states = []
        client.suspend("a")
        server.control.reconciler.once()
        client.cancel("a", grace_s=0)
        server.control.reconciler.once()
        assert client.wait("a", on_change=lambda job: states.append(job["state"]))["state"] == "CANCELLED"
        assert states == ["CANCELLED"]
        assert client.events("a")[0]["reason"] == "Queued"
        assert [event.kind for event in client.follow_events("a")][-1] == "end"
        assert (client.attempts("a"), client.ranks("a"), client.incidents("a"), client.checkpoints("a")) == ([], [], [], [])
        again = client.retry("a", changes={"env.RATE": "0.2"}, command=["true"], working_dir="code")
        assert (again["parent"], again["spec"]["env"], again["spec"]["command"]) == (made["id"], {"RATE": "0.2"}, ["true"])
        client.delete(made["id"])
        with pytest.raises(ApiError) as gone:
            client.get(made["id"])
        assert (gone.value.code, gone.value.problem["status"]) == ("job_not_found", 404)


def test_errors_carry_their_fields_and_codes(server: Running, tmp_path: Path) -> None:
    client = keepstep.Client()
    with pytest.raises(ApiError) as refused:
        client.submit(server.spec(priority=101, colour="red"))
    assert sorted(error["field"] for error in refused.value.problem["errors"]) == ["colour", "priority"]
    with pytest.raises(BadInput) as bad:
        client.submit(server.spec(secrets={"NOT_SET": None}, env={"NEITHER": None}))
    assert [line.partition(":")[0] for line in bad.value.lines] == ["env.NEITHER", "secrets.NOT_SET"]
    with pytest.raises(BadInput, match="the request cannot be written as JSON"):
        client.submit(server.spec(labels={"a": {1, 2}}))
    with pytest.raises(ServerDown, match="start one with `keepstep up`") as down:
        keepstep.Client("http://127.0.0.1:9", "x").list()
    assert (down.value.nothing_listens, down.value.problem["code"]) == (True, "unavailable")


def test_a_server_that_moved_is_found_again(server: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KEEPSTEP_SERVER")
    client = keepstep.Client(state_dir=tmp_path)
    with server_record.publish_record(tmp_path, "http://127.0.0.1:9", TOKEN), pytest.raises(ServerDown):
        client.list()
    with server_record.publish_record(tmp_path, server.address, TOKEN):
        assert client.list() == []
