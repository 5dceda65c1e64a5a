"""Every input from a client is bounded and unambiguous. Otherwise the error names the field, the limit and the remedy."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from orchestrator.database import rows
from tests.api.conftest import NoCluster, Running, serving

REQUIRED_FIELDS = '"framework": "plain", "command": ["true"]'
TOO_LONG_NAME = "x" * 201

BAD_SPECS = {  # fields added to a valid spec -> (field, part of the message)
    '"name": "a", "name": "b"': ("name", "is given twice"),
    '"name": "a", "env": {"A": "1", "A": "1"}': ("env.A", "is given twice"),
    '"name": "a", "resources": {"cpus_per_node": NaN}': ("resources.cpus_per_node", "must be a number"),
    '"name": "a", "resources": {"memory_gb": Infinity}': ("resources.memory_gb", "must be a number"),
    '"name": "a", "resources": {"memory_gb": -Infinity}': ("resources.memory_gb", "must be a number"),
    '"name": "a", "timeouts": {"grace_s": 1e999}': ("timeouts.grace_s", "must be a number"),
    '"name": "a", "success": {"steps": 9223372036854775808}': ("success.steps", "1 to 10^12"),
    f'"name": "a", "priority": {10**40}': ("priority", "0 to 100"),
    f'"name": "a", "priority": {"9" * 5000}': ("priority", "0 to 100"),
    f'"name": "{TOO_LONG_NAME}"': ("name", "1 to 200 visible characters"),
    '"name": "a\\u0000"': ("name", "contains the invisible character U+0000"),
    '"name": "a", "labels": {"team": "\\u0000"}': ("labels.team", "contains the invisible character U+0000"),
    '"name": "a", "checkpoint": {"storage": "/x\\u0000"}': ("checkpoint.storage", "contains the invisible character U+0000"),
    '"name": "a", "success": {"files": ["\\u0000"]}': ("success.files.0", "does not have the right form"),
    '"name": "a", "env": {"A": "\\u0000"}': ("env", "must not contain NUL"),
    '"name": "a\\ud800"': ("", "not valid JSON in UTF-8"),
    '"name": "a", "env": {"A": "\\udfff"}': ("", "not valid JSON in UTF-8"),
    f'"name": {"[" * 300}{"]" * 300}': ("", "recursion limit"),
    f'"name": "a", "env": {{"A": "{"x" * 200_000}"}}': ("env", "put long text into a file"),
}  # fmt: skip


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory: pytest.TempPathFactory, upgraded: Path) -> Iterator[Running]:
    """One for many tests, with a job `a`. It must refuse all that they ask for."""
    with serving(tmp_path_factory.mktemp("shared_server"), upgraded, NoCluster()) as running:
        running.submit(name="a")
        yield running


@pytest.mark.parametrize("bad_fields", BAD_SPECS, ids=lambda text: text[:40])
def test_a_bad_value_in_a_spec_names_its_field_and_limit(shared_server: Running, bad_fields: str) -> None:
    field, message = BAD_SPECS[bad_fields]
    for path in ("jobs", "jobs/plan"):
        answer = shared_server.http.post(f"/api/v1/{path}", content=f"{{{bad_fields}, {REQUIRED_FIELDS}}}")
        assert (answer.status_code, answer.json()["code"]) == (422, "invalid_input")
        (problem,) = answer.json()["errors"]
        assert problem["field"] == field
        assert message in problem["message"]
    assert [job["name"] for job in shared_server.http.get("/api/v1/jobs").json()["items"]] == ["a"]


@pytest.mark.parametrize("body", [b"", b"null", b"[]", b'"x"', b"{}x", b"[" * 100_000, "{}".encode("utf-16"), b'{"name": "a\xed\xa0\x80"}'])
def test_bodies_that_are_not_mappings_are_refused(shared_server: Running, body: bytes) -> None:
    answer = shared_server.http.post("/api/v1/jobs", content=body)
    assert (answer.status_code, [problem["field"] for problem in answer.json()["errors"]]) == (422, ["spec"])


def test_other_bodies_have_limits_too(server: Running) -> None:
    job = server.submit()["id"]
    cases = [
        ("cancel", '{"grace_s": NaN}', "grace_s", "Seconds between SIGTERM and SIGKILL, 0 to 3600"),
        ("cancel", '{"grace_s": 3601}', "grace_s", "0 to 3600"),
        ("cancel", '{"grace_s": 1', "", "not valid JSON"),
        ("retry", '{"set": {"env.A": "\\ud800"}}', "", "lone surrogates"),
        ("drills", "", "", "is required"),
        ("cancel", '{"when": 1}', "when", "known here: grace_s"),
        ("drills", '{"fault": "kill", "rank": 9223372036854775808}', "rank", "at most 8191"),
        ("drills", '{"fault": "kill\\u0000"}', "fault", "is not one of the known values"),
    ]
    for verb, body, field, message in cases:
        answer = server.http.post(f"/api/v1/jobs/{job}/{verb}", content=body)
        assert answer.status_code == 422, body
        (problem,) = answer.json()["errors"]
        assert problem["field"] == field
        assert message in problem["message"]
    assert server.http.get(f"/api/v1/jobs/{job}").json()["state"] == "PENDING"


def test_a_chunked_body_above_the_size_limit_is_refused(server: Running) -> None:
    def endless() -> Iterator[bytes]:
        for _ in range(40):
            yield b" " * 65536

    for path in ("jobs", "jobs/plan", "jobs/a/cancel", "jobs/a/drills"):
        answer = server.http.post(f"/api/v1/{path}", content=endless())
        assert (answer.status_code, answer.json()["code"]) == (413, "body_too_large")
        assert "1048576 bytes" in answer.json()["detail"]


def test_at_most_a_hundred_bad_fields_are_reported(shared_server: Running) -> None:
    for bad, more in ((30, "11 others"), (4000, "more than 80 others")):  # command is missing too
        answer = shared_server.http.post("/api/v1/jobs", json={f"f{number}": 1 for number in range(bad)})
        assert len(answer.json()["errors"]) == min(bad + 1, 100)
        assert answer.json()["detail"].endswith(f" and {more}")


def test_a_body_is_not_awaited_without_a_token(server: Running, no_refusal_delay: None) -> None:
    with server.connection() as connection:
        connection.sendall(b"POST /api/v1/jobs/a/drills HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n")
        assert connection.recv(12) == b"HTTP/1.1 401"


def test_json_needs_no_content_type(server: Running) -> None:
    headers = {"Content-Type": "application/x-www-form-urlencoded"}  # of `curl -d`
    assert server.http.post("/api/v1/users", content='{"name": "ann", "role": "admin"}', headers=headers).status_code == 201


BAD_PARAMETERS = [
    ("jobs?limit=9223372036854775808", "limit", "1 to 200"),
    ("jobs?limit=1e3", "limit", "must be a whole number"),
    ("jobs?state=%00", "state", "'PENDING', 'STARTING'"),
    ("jobs?label=%00=x", "label", "name=value"),
    ("jobs?label=a=%00", "label", "name=value"),
    (f"jobs?label=a={TOO_LONG_NAME * 2}", "label", "264 characters"),
    ("jobs?label=a=1&label=a=2", "label", "only once"),
    ("jobs?" + "&".join(f"label=a{n}=1" for n in range(17)), "label", "Up to 16 labels"),
    ("jobs?cursor=%00", "cursor", "send next_cursor from the previous page"),
    ("jobs?cursor=" + "x" * 501, "cursor", "500 characters"),
    *((f"jobs?cursor={rows.encode_cursor('jobs', (at, name))}", "cursor", "leave it out")
      for at, name in [(float("nan"), "a"), (float("inf"), "a"), (1.0, "\ud800"), (1.0, "\0"), (1, "a"), ("1", "a")]),
    (f"jobs?cursor={rows.encode_cursor('events', (1,))}", "cursor", "not valid for the list of jobs"),
    (f"jobs/a/events?cursor={rows.encode_cursor('events', (2**63,))}", "cursor", "leave it out"),
    ("jobs/a/attempts?cursor=9999999999", "cursor", "next_cursor"),
    (f"jobs/{TOO_LONG_NAME}", "ref", "1 to 200 characters"),
    ("jobs/a/logs?rank=8192", "rank", "0 to 8191"),
    ("jobs/a/logs?generation=9223372036854775808", "generation", "0 to 10^9"),
    ("jobs/a/logs?tail=-1", "tail", "0 to 10000"),
    ("jobs/a/logs?follow=perhaps", "follow", "true or false"),
    ("jobs/a/checkpoints/9223372036854775808/download", "step", "0 to 2^63 - 1"),
    ("nodes/" + "x" * 256, "name", "1 to 255 characters"),
]  # fmt: skip


@pytest.mark.parametrize(("path", "field", "message"), BAD_PARAMETERS, ids=lambda text: text[:40])
def test_a_bad_parameter_names_its_limit(shared_server: Running, path: str, field: str, message: str) -> None:
    answer = shared_server.http.get(f"/api/v1/{path}")
    assert (answer.status_code, answer.json()["code"]) == (422, "invalid_input")
    (problem,) = answer.json()["errors"]
    assert problem["field"] == field
    assert message in problem["message"]


def test_parameters_that_no_route_takes_are_refused(server: Running) -> None:
    job = server.submit(name="a")["id"]
    both = server.http.get("/api/v1/jobs?stat=FAILED&limit=5&labels=a=b&stat=x").json()["errors"]
    assert both == [
        {"field": name, "message": "unknown parameter; known here: limit, cursor, state, label, q, project, active_first, user"}
        for name in ("stat", "labels")
    ]
    for method, path, known in [
        ("GET", f"jobs/{job}?limit=5", "none"),
        ("GET", f"jobs/{job}/logs?ranks=0", "rank, generation, tail, follow, timestamps, preparation"),
        ("GET", f"jobs/{job}/events?follow=true", "limit, cursor, newest_first"), ("POST", f"jobs/{job}/cancel?grace_s=0", "none"),
        ("DELETE", f"jobs/{job}?force=1", "none"), ("HEAD", f"bundles/{'0' * 64}?x", "none"),
    ]:  # fmt: skip
        answer = server.http.request(method, f"/api/v1/{path}")
        assert answer.status_code == 422, path
        assert method == "HEAD" or answer.json()["errors"][0]["message"] == f"unknown parameter; known here: {known}"
    assert server.http.get(f"/api/v1/jobs/{job}").json()["state"] == "PENDING"


@pytest.mark.parametrize(("name", "value", "path"), [
    ("Idempotency-Key", b"", "jobs"), ("Idempotency-Key", b"x" * 201, "jobs"), ("Idempotency-Key", b"a b", "jobs"),
    ("Idempotency-Key", "é".encode(), "jobs"), ("Last-Event-ID", b"9223372036854775808", "jobs/a/events"),
    ("Last-Event-ID", b"x", "jobs/a/events"), ("Last-Event-ID", b"x" * 50_000, "jobs/a/logs"),
])  # fmt: skip
def test_a_bad_header_is_named(shared_server: Running, name: str, value: bytes, path: str) -> None:
    body = json.dumps(shared_server.spec())
    headers = [(name.encode(), value), (b"Accept", b"text/event-stream")]
    answer = shared_server.http.request("POST" if path == "jobs" else "GET", f"/api/v1/{path}", headers=headers, content=body)
    assert (answer.status_code, [problem["field"] for problem in answer.json()["errors"]]) == (422, [name])


@pytest.mark.timeout(60)
def test_a_last_event_id_cannot_cause_regex_backtracking(shared_server: Running) -> None:
    headers = {"Last-Event-ID": "a1.g1:" + "1=a.1234567" * 100 + "!"}
    assert shared_server.http.get("/api/v1/jobs/a/logs", headers=headers).status_code == 422


@pytest.mark.parametrize("path", ["jobs/%00", "jobs/%ED%A0%80", "jobs/%ff", "jobs/a%2Fb", "jobs/%00/events", "jobs/%00/logs"])
def test_a_name_that_no_job_can_have_is_not_found(shared_server: Running, path: str) -> None:
    assert shared_server.http.get(f"/api/v1/{path}").status_code == 404
