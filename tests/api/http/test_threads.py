"""Hanging requests of one kind do not block other kinds."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from api.http import threads
from orchestrator.scheduling.service import JobPlanner
from tests.api.conftest import Running

CLIENTS = 60  # more than all threads that Starlette would give to all routes together


@pytest.mark.slow
def test_hanging_requests_of_one_kind_block_no_others(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    begun, free, plan = threading.Semaphore(0), threading.Event(), JobPlanner.plan

    def hanging(*arguments: Any) -> Any:
        begun.release()
        free.wait()
        return plan(*arguments)

    monkeypatch.setattr(threads, "ANSWER_S", 1.0)
    monkeypatch.setattr(JobPlanner, "plan", hanging)
    with ThreadPoolExecutor(CLIENTS) as pool:
        asked = [pool.submit(server.http.post, "/api/v1/jobs/plan", json=server.spec()) for _ in range(CLIENTS)]
        try:
            for _ in range(threads.LANE_THREADS):
                begun.acquire()
            for path in ("/metrics", "/api/v1/jobs", f"/api/v1/jobs/{server.submit()['id']}/attempts"):
                assert server.http.get(path, timeout=10).status_code == 200
            while sum(each.done() for each in asked) < CLIENTS - threads.LANE_THREADS:
                assert server.http.get("/api/v1/jobs", timeout=10).status_code == 200
        finally:
            free.set()
    answers = [each.result() for each in asked]
    assert Counter(answer.status_code for answer in answers) == {200: threads.LANE_THREADS, 503: CLIENTS - threads.LANE_THREADS}
    assert {answer.json().get("detail") for answer in answers} == {
        None,
        "server: no answer within 1 s; try again",
    }
