"""Submitting and looking at jobs over HTTP."""

import json
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import pytest

from api.rest.routes.jobs import fingerprint_spec
from orchestrator.jobs.model.states import Stop, StopCause
from orchestrator.jobs.spec.job_spec import JobSpec
from tests.api.conftest import Running


def test_a_job_is_submitted_found_listed_and_cancelled(server: Running) -> None:
    job = server.submit(name="first", labels={"team": "vision"}, priority=70, resources={"nodes": 2, "processes_per_node": 3})
    assert (job["state"], job["reason"], job["world_size"], job["priority"]) == ("PENDING", "Queued", 6, 70)
    assert job["budgets"]["infrastructure"] == {"used": 0, "limit": 20}
    assert job["created_at"].endswith("Z")
    assert server.http.get(f"/api/v1/jobs/{job['id']}").json() == job
    assert server.http.get("/api/v1/jobs/first").json() == job
    assert server.http.get("/api/v1/jobs?state=PENDING&label=team=vision").json() == {"items": [job], "next_cursor": None}
    assert server.http.get("/api/v1/jobs?label=team=audio").json()["items"] == []
    for part in ("attempts", "ranks", "incidents", "checkpoints"):
        assert server.http.get(f"/api/v1/jobs/first/{part}").json() == {"items": [], "next_cursor": None}
    first, second = (server.http.post("/api/v1/jobs/first/cancel", json={"grace_s": 5}).json() for _ in range(2))
    assert first == second
    server.control.reconciler.once()
    assert server.http.get("/api/v1/jobs/first").json()["state"] == "CANCELLED"
    events = server.http.get("/api/v1/jobs/first/events").json()["items"]
    assert (events[0]["reason"], events[-1]["reason"]) == ("Queued", "Cancelled")
    assert len({event["id"] for event in events}) == len(events)


def test_an_unreadable_job_record_is_reported_and_affects_no_other_job(server: Running) -> None:
    bad, good = server.submit(name="bad")["id"], server.submit(name="good")["id"]
    with sqlite3.connect(server.state_dir / "keepstep.db") as connection:
        connection.execute("UPDATE jobs SET state = 'DREAMING' WHERE id = ?", (bad,))
    listed = server.http.get("/api/v1/jobs").json()
    assert ([job["id"] for job in listed["items"]], listed["next_cursor"]) == ([good], None)
    for method, path in (("GET", bad), ("GET", "bad/events"), ("POST", f"{bad}/cancel"), ("DELETE", bad)):
        response = server.http.request(method, f"/api/v1/jobs/{path}")
        assert (response.status_code, response.json()["code"]) == (500, "record_unreadable")
        assert response.json()["detail"].startswith(f"a record of job {bad} in the table jobs cannot be read; see the server's log")
    assert server.http.post("/api/v1/jobs/good/cancel").status_code == 200
    server.control.reconciler.once()
    assert server.http.delete(f"/api/v1/jobs/{good}").status_code == 204
    assert server.http.get("/metrics").status_code == 200


def test_a_retry_needs_an_ended_job_and_makes_one_child(server: Running) -> None:
    job = server.submit(name="again", labels={"team": "vision"})
    path = f"/api/v1/jobs/{job['id']}"
    refused = server.http.post(f"{path}/retry")
    assert (refused.status_code, refused.json()["code"]) == (409, "job_not_final")
    server.http.post(f"{path}/cancel")
    server.control.reconciler.once()
    bad = server.http.post(f"{path}/retry", json={"step": 0})
    assert (bad.status_code, [e["field"] for e in bad.json()["errors"]]) == (422, ["step"])
    lacking = server.http.post(f"{path}/retry", json={"step": 5})
    assert (lacking.status_code, lacking.json()["code"]) == (404, "checkpoint_not_found")
    made = server.http.post(f"{path}/retry")
    child = made.json()
    assert (made.status_code, made.headers["location"]) == (201, f"/api/v1/jobs/{child['id']}")
    assert (child["parent"], child["origin"], child["spec"], child["labels"]) == (job["id"], None, job["spec"], {"team": "vision"})
    again = server.http.post(f"{path}/retry", headers={"Idempotency-Key": "k"})
    assert (again.status_code, again.json()) == (200, child)
    reused = server.http.post("/api/v1/jobs", json=server.spec(), headers={"Idempotency-Key": "k"})
    assert (reused.status_code, reused.json()["code"]) == (409, "idempotency_key_reused")


def test_delete_removes_an_ended_job_and_all_its_data(server: Running) -> None:
    job = server.submit(name="gone")
    path = f"/api/v1/jobs/{job['id']}"
    folder = server.state_dir / "storage" / "jobs" / job["id"]
    (folder / "logs").mkdir(parents=True)
    refused = server.http.delete(path)
    assert (refused.status_code, refused.json()["code"]) == (409, "job_not_final")
    server.http.post(f"{path}/cancel")
    server.control.reconciler.once()
    by_name = server.http.delete("/api/v1/jobs/gone")
    assert (by_name.status_code, by_name.json()["code"]) == (409, "id_needed")
    assert server.http.delete(path).status_code == 204
    assert not folder.exists()
    assert server.http.get(path).status_code == 404
    assert server.http.delete(path).status_code == 404


def test_a_cancel_by_force_is_one_without_grace(server: Running) -> None:
    job = server.submit()["id"]
    both = server.http.post(f"/api/v1/jobs/{job}/cancel", json={"grace_s": 5, "force": True})
    assert (both.status_code, [e["field"] for e in both.json()["errors"]]) == (422, ["force"])
    assert "use either force or grace_s" in both.json()["errors"][0]["message"]
    assert server.control.services.jobs.job(job).stop is None
    assert server.http.post(f"/api/v1/jobs/{job}/cancel", json={"force": True}).status_code == 200
    forced = server.control.services.jobs.job(job)
    assert forced.stop == Stop(StopCause.CANCEL, grace_s=0, saves=False)


@pytest.mark.parametrize("name", ["训练🚀", "e\u0301", "-rf", "CON.", "a?b#c%d&e=f", "[bold]x", "x" * 200, "plan", "a\\b"])
def test_odd_names_are_kept_and_found(server: Running, name: str) -> None:
    job = server.submit(name=name)
    found = server.http.get(f"/api/v1/jobs/{quote(name, safe='')}")
    assert found.status_code == 200, found.text
    assert (found.json()["id"], found.json()["name"]) == (job["id"], name)


@pytest.mark.parametrize("name", ["", " ", "a/../../b", "x" * 300, "a\x00b", "..", "a\nb", "\ufeffx", " a", [7], None, "job-aaaaaaaaaaaa"])
def test_names_that_cannot_be_used_are_refused(server: Running, name: Any) -> None:
    answer = server.http.post("/api/v1/jobs", json=server.spec(name=name))
    assert answer.status_code == 422
    assert [error["field"] for error in answer.json()["errors"]] == ["name"]
    assert server.http.get("/api/v1/jobs").json()["items"] == []


def test_same_name_twice_is_two_jobs(server: Running) -> None:
    first, second = server.submit(name="twin"), server.submit(name="twin")
    assert first["id"] != second["id"]
    answer = server.http.post("/api/v1/jobs/twin/cancel")
    assert (answer.status_code, answer.json()["code"]) == (409, "ambiguous_name")
    assert first["id"] in answer.json()["detail"]
    assert second["id"] in answer.json()["detail"]


def test_the_idempotency_fingerprint_ignores_default_values() -> None:
    """So a field that a later version adds changes no key."""
    chosen = {"name": "a", "framework": "plain", "command": ["true"], "resources": {"nodes": 2}}
    written_out = {**chosen, "priority": 50, "secrets": {}, "resources": {"nodes": 2, "gpus_per_node": 0}}
    expected = sha256(json.dumps(chosen, sort_keys=True).encode()).hexdigest()
    assert {fingerprint_spec(JobSpec.model_validate(body)) for body in (chosen, written_out)} == {expected}


def test_the_same_idempotency_key_and_spec_return_the_same_job(server: Running) -> None:
    headers = {"Idempotency-Key": "k1"}
    first = server.http.post("/api/v1/jobs", json=server.spec(), headers=headers)
    # Another spelling of the same spec: defaults written out, other order.
    same = dict(reversed(server.spec(priority=50, resources={"nodes": 1}).items()))
    second = server.http.post("/api/v1/jobs", content=json.dumps(same, indent=3), headers=headers)
    other = server.http.post("/api/v1/jobs", json=server.spec(priority=51), headers=headers)
    assert (first.status_code, second.status_code, other.status_code) == (201, 200, 409)
    assert first.json()["id"] == second.json()["id"]
    assert first.headers["Location"] == f"/api/v1/jobs/{first.json()['id']}"
    assert other.json()["code"] == "idempotency_key_reused"
    assert len(server.http.get("/api/v1/jobs").json()["items"]) == 1


@pytest.mark.slow
def test_concurrent_submits_with_one_idempotency_key_create_one_job(server: Running) -> None:
    def post(_: int) -> httpx.Response:
        return httpx.post(
            f"{server.address}/api/v1/jobs", json=server.spec(), headers={**server.http.headers, "Idempotency-Key": "same"}, timeout=60
        )

    with ThreadPoolExecutor(20) as pool:
        answers = list(pool.map(post, range(20)))
    assert sorted(answer.status_code for answer in answers) == [200] * 19 + [201]
    assert len({answer.json()["id"] for answer in answers}) == 1


def test_the_pages_of_a_list_have_every_job_once(server: Running) -> None:
    ids = [server.submit(name=f"j{n}")["id"] for n in range(5)]
    found, cursor = [], None
    while True:
        page = server.http.get("/api/v1/jobs", params={"limit": 2, **({"cursor": cursor} if cursor else {})}).json()
        found += [job["id"] for job in page["items"]]
        cursor = page["next_cursor"]
        if cursor is None:
            break
    assert found == ids[::-1]


def test_missing_things_and_outages_have_their_codes(server: Running) -> None:
    for path in ("", "/ranks", "/attempts", "/events", "/incidents", "/checkpoints", "/logs"):
        answer = server.http.get(f"/api/v1/jobs/nobody{path}")
        assert (answer.status_code, answer.json()["code"]) == (404, "job_not_found")
    unavailable = server.http.get("/api/v1/nodes")
    assert (unavailable.status_code, unavailable.json()["code"]) == (503, "unavailable")
    assert int(unavailable.headers["Retry-After"]) > 0
    assert server.http.get("/api/v1/nowhere").json()["code"] == "no_such_route"
    assert server.http.put("/api/v1/jobs").json()["code"] == "method_not_allowed"


def test_unusable_checkpoint_storage_is_refused(server: Running, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    cases = {f"{tmp_path}/file/below": "is a file", "foo://bucket/x": "not known", "abfs://bucket/x": "adlfs"}
    for storage, says in cases.items():
        for path in ("/api/v1/jobs", "/api/v1/jobs/plan"):
            answer = server.http.post(path, json=server.spec(checkpoint={"storage": storage}))
            assert (answer.status_code, answer.json()["code"]) == (422, "storage_unusable"), answer.text
            (problem,) = answer.json()["errors"]
            assert problem["field"] == "checkpoint.storage"
            assert says in problem["message"]
    assert server.http.get("/api/v1/jobs").json()["items"] == []


def test_a_refused_change_changes_nothing(server: Running) -> None:
    job = server.submit()
    path = f"/api/v1/jobs/{job['id']}"
    without_prices = server.http.post(path, json={"set": {"priority": 99, "max_cost": 5, "preemptible": True}})
    assert without_prices.status_code == 422
    assert server.http.get(path).json() == job
