"""Many clients submit while the server is killed."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from tests.cluster.conftest import Server
from tests.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]

CLIENTS = 8
JOBS = 2000
WAITING_SPEC = {"framework": "plain", "command": ["true"], "resources": {"node_labels": {"rack": "none"}}}


def test_no_acknowledged_job_is_lost_or_doubled_by_a_kill(own_server: Server) -> None:
    address = own_server.http.base_url
    acknowledged: dict[str, str] = {}
    broken_requests = []

    def try_to_submit(client: httpx.Client, name: str) -> httpx.Response | None:
        try:
            return client.post("/api/v1/jobs", json=WAITING_SPEC | {"name": name}, headers={"Idempotency-Key": name})
        except httpx.TransportError:
            broken_requests.append(name)
            return None

    def submit_share(first: int) -> None:
        with httpx.Client(base_url=address, headers=own_server.http.headers, timeout=60, trust_env=False) as client:
            for number in range(first, JOBS, CLIENTS):
                name = f"job{number}"
                answer = wait_for("the server answers", lambda name=name: try_to_submit(client, name), 120)  # type: ignore[misc]
                acknowledged[answer.raise_for_status().json()["id"]] = name

    with ThreadPoolExecutor(CLIENTS) as pool:
        shares = pool.map(submit_share, range(CLIENTS))
        wait_for("half of the jobs are in", lambda: len(acknowledged) >= JOBS // 2, 240)
        own_server.kill()
        own_server.up(port=address.port or 0)
        list(shares)

    stored = {}
    page: dict[str, Any] = {"next_cursor": ""}
    while page["next_cursor"] is not None:
        page = own_server.get("/jobs", limit=200, **({"cursor": page["next_cursor"]} if page["next_cursor"] else {}))
        stored |= {job["id"]: job["name"] for job in page["items"]}
    assert broken_requests
    assert len(acknowledged) == JOBS
    assert stored == acknowledged
