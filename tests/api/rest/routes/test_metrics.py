"""What Prometheus reads."""

from __future__ import annotations

import math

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
