"""The server's log: JSON lines that say which job they are about."""

import json
import logging

import pytest

from api.server.serve import JsonLineFormatter
from tests.api.conftest import Running


def test_an_error_is_one_line() -> None:
    try:
        raise ValueError("first\nsecond")
    except ValueError as error:
        record = logging.LogRecord("a", logging.ERROR, "file.py", 1, "failed", (), (ValueError, error, error.__traceback__))
    text = JsonLineFormatter().format(record)
    assert "\n" not in text
    assert "ValueError: first\nsecond" in json.loads(text)["exc_info"]


def test_job_events_are_logged(server: Running, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "orchestrator.event_log")
    for _ in range(2):
        answer = server.http.post("/api/v1/jobs", json=server.spec(secrets={"A": "hunter2"}), headers={"Idempotency-Key": "k"})
    path = f"/api/v1/jobs/{answer.json()['id']}"
    server.control.reconciler.once()
    for verb in ("suspend", "resume", "cancel"):
        for _ in range(2):
            server.http.post(f"{path}/{verb}")
    server.control.reconciler.once()
    events = server.http.get(f"{path}/events").json()["items"]
    assert server.http.delete(path).status_code == 204
    logged = [json.loads(JsonLineFormatter().format(record)) for record in caplog.records if record.name == "orchestrator.event_log"]
    assert {line["job"] for line in logged} == {answer.json()["id"]}
    assert [(line["reason"], line["message"]) for line in logged[:-1]] == [(event["reason"], event["message"]) for event in events]
    assert {"Queued", "Requested", "Cancelled"} <= {event["reason"] for event in events}
    assert (logged[-1]["reason"], logged[-1]["message"]) == (
        "Requested",
        "a user deleted the job; its checkpoints, logs and history are gone",
    )
    assert "hunter2" not in caplog.text
