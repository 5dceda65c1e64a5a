"""What Prometheus and health checks read."""

import math
from contextlib import closing
from typing import Any

import httpx
import pytest
from sqlalchemy import event

from tests.api.conftest import Running
from tests.api.monitoring import scrape


def test_jobs_and_the_loop_are_counted(server: Running) -> None:
    before = scrape(server)
    assert before["keepstep_jobs", (("state", "PENDING"),)] == 0
    assert before["keepstep_reconciler_pass_age_seconds", ()] == math.inf
    server.submit()
    server.submit()
    server.control.reconciler.once()
    after = scrape(server)
    assert after["keepstep_jobs", (("state", "PENDING"),)] == 2
    assert after["keepstep_queue_wait_seconds_bucket", (("le", "+Inf"),)] == 0
    assert after["keepstep_reconciler_pass_age_seconds", ()] < 20
    assert after["keepstep_reconciler_errors_total", ()] == 0


def test_transactions_that_the_database_did_not_answer_are_counted(server: Running) -> None:
    server.control.reconciler.once()
    before = scrape(server)
    with server.without_database():
        assert server.http.get("/api/v1/jobs").status_code == 503
        away = scrape(server)
    assert away["keepstep_database_failures_total", ()] == before["keepstep_database_failures_total", ()] + 1
    assert away["keepstep_reconciler_passes_total", ()] == 1
    assert away["keepstep_reconciler_pass_age_seconds", ()] < 20
    assert {name for name, _ in away} < {name for name, _ in scrape(server)}  # what concerns jobs comes back with the database


def test_health_needs_no_token(server: Running) -> None:
    assert httpx.get(f"{server.address}/healthz", trust_env=False).json() == {"status": "ok"}
    assert httpx.get(f"{server.address}/readyz", trust_env=False).status_code == 503


@pytest.mark.parametrize("pragma", ["query_only = ON", "max_page_count = 1"], ids=["read-only", "full"])
def test_not_ready_while_the_database_cannot_be_written(server: Running, pragma: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLite's own settings give the errors of a read-only file and of a full disk, also to root."""
    engine = server.control.store._engine  # type: ignore[attr-defined]

    def restrict(connection: Any, _: object) -> None:
        connection.execute(f"PRAGMA {pragma}")

    server.control.reconciler.once()
    monkeypatch.setattr("orchestrator.database.engine.PROBE_VALID_S", 0.0)
    with closing(engine.raw_connection()) as connection:
        connection.execute("VACUUM")  # the tables that migrations have dropped leave free pages
    event.listen(engine, "connect", restrict)
    engine.dispose()
    assert server.http.get("/api/v1/jobs").status_code == 200
    refused = server.http.get("/readyz")
    assert (refused.status_code, refused.json()["detail"].partition(";")[0]) == (503, "the database cannot be written")
    event.remove(engine, "connect", restrict)
    engine.dispose()
    assert server.http.get("/readyz").status_code == 200
    monkeypatch.setattr("orchestrator.database.engine.PROBE_VALID_S", 3600.0)
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *call: statements.append(call[2].split()[0]))
    assert server.http.get("/readyz").status_code == 200
    assert set(statements) == {"BEGIN", "SELECT"}  # requests without a token cannot cause many writes


def test_ready_only_while_the_reconciler_works(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    first = server.http.get("/readyz")
    assert (first.status_code, first.json()["reconciler_pass_age_s"]) == (503, None)
    assert first.headers["Retry-After"]
    server.control.reconciler.once()
    ready = server.http.get("/readyz")
    assert ready.status_code == 200
    assert ready.json()["reconciler_pass_age_s"] < 20
    assert server.control.reconciler.last_pass_at is not None
    server.control.reconciler.last_pass_at -= 31
    late = server.http.get("/readyz")
    assert late.status_code == 503
    assert "has not finished a pass for 3" in late.json()["detail"]  # 31 s, or some more on a busy machine
