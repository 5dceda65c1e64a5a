"""``keepstep.Client`` against a real server."""

from pathlib import Path

import pytest

import keepstep
from api import server_record
from keepstep.client import ApiError, BadInput, ServerDown
from tests.api.conftest import TOKEN, Running
from tests.api.server_state import job_and_checkpoints as job_and_checkpoints  # a fixture
from tests.docstrings import check_example


def test_the_example_in_the_docstring_works(server: Running) -> None:
    check_example(keepstep.Client)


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
