"""The pages of one job and one incident, from a real server."""

import re
import threading
from dataclasses import replace

import pytest

from api.pages.routes import job as routes
from orchestrator.costs.rules.prices import Price
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.states import JobState
from tests.api.conftest import Running
from tests.api.pages.histories import incident, rank, store_trained_job
from tests.api.pages.page_text import missing_parts, page_text
from tests.api.server_state import set_prices
from workers.contract.messages import FollowUp

LIST_PAGES = ("/incidents", "/ranks", "/checkpoints", "/events")


@pytest.fixture(autouse=True)
def _wait_for_slow_curves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "FIRST_WAIT_S", 20)


def test_the_pages_show_progress_cost_and_incidents_of_a_running_job(server: Running) -> None:
    job = store_trained_job(server)
    assert "no price set" in page_text(server, job.id)
    set_prices(server, Price(gpu_hour=3))
    expected = ("Running at step 2,000 of 4,000", "in 2 h", "$600.00", "72.0%", "Rank 22 slows", "Rank 1 hung")
    assert not missing_parts(page_text(server, job.id), *expected)
    assert not missing_parts(
        page_text(server, f"{job.id}/goodput"), "Waiting for data took 14.0% of the cost", "Use more data loader workers"
    )
    expected = ("back after 36 s and lost 3 steps", "$9.00", "26.5 s", "Total36 s", "Rank 1, blamed", "Rank 0, like 2 others")
    assert not missing_parts(page_text(server, f"{job.id}/incidents/1/1"), *expected)
    assert server.http.get(f"/jobs/{job.id}/incidents/1/2").status_code == 404


@pytest.mark.slow
def test_a_failed_job_leads_to_its_last_incident(server: Running) -> None:
    now = server.control.clock.now()
    job = store_trained_job(server, state=JobState.FAILED, reason="UserError", message="the reason", ended_at=now)
    last = incident(now, job_id=job.id, cause="exception", action=FollowUp.STOP, recovered_at=None, recovery_seconds=None, phases_ms={})
    server.control.store.save_update(JobUpdate(job, None, incidents=(last,)), server.control.lease.require())
    assert not missing_parts(page_text(server, job.id), "Rank 1 raised an exception. The job ended", "after 2 h", "See what failed")
    assert "This failure ended the job" in page_text(server, f"{job.id}/incidents/1/0")


def test_a_job_that_never_started_says_that_nothing_has_run(server: Running) -> None:
    job_id = server.submit()["id"]
    assert not missing_parts(page_text(server, job_id), "Pending for", "Waiting for the scheduler", "Nothing has run")
    assert all(f"No {path[1:]}" in page_text(server, job_id + path) for path in LIST_PAGES[:-1])


@pytest.mark.slow
def test_hostile_text_stays_text(server: Running) -> None:
    hostile = "\"'><img src=x>{0}"
    job = store_trained_job(server, text=hostile, reason="Other", message=f"`{hostile}`", metrics={hostile: 1.0})
    for path in ("", f"?metric={hostile}", "/incidents/1/1", "/logs", "/goodput", "/spec", *LIST_PAGES):
        assert "<img" not in server.http.get(f"/jobs/{job.id}{path}").text
        assert hostile in page_text(server, job.id + path)


@pytest.mark.exhaustive
def test_a_huge_job_has_small_pages_that_lead_to_every_incident(server: Running) -> None:
    set_prices(server, Price(gpu_hour=3))
    path = f"/jobs/{store_trained_job(server, 300, 4096).id}"
    assert all(len(server.http.get(path + more).raise_for_status().content) < 100_000 for more in ("", *LIST_PAGES))
    seen, queries = [], [""]
    while queries:
        markup = server.http.get(f"{path}/incidents{queries[0]}").text
        seen += map(int, re.findall(r"/incidents/(\d+)/", markup.partition("<table")[2]))
        queries = re.findall(r"\?cursor=\d+", markup)
    assert seen == list(range(300, 0, -1))


def test_hanging_storage_costs_only_the_curve(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "FIRST_WAIT_S", 0.05)
    job, back = store_trained_job(server), threading.Event()
    monkeypatch.setattr(routes, "_read_curve", lambda *_: back.wait())
    try:
        assert not missing_parts(page_text(server, job.id), "Running at step 2,000", "The curve is not available")
    finally:
        back.set()


def test_a_job_of_0_3_shows_its_roles_and_both_incidents_of_a_generation(server: Running) -> None:
    job, control = store_trained_job(server, attempts=1), server.control
    attempt = replace(control.store.open_jobs()[1][job.id], ranks=(rank(0, role="chief"), rank(1, role="worker")))
    alone = incident(job_id=job.id, generation=1, number=1, action=FollowUp.RESTART_RANK)
    control.store.save_update(JobUpdate(job, attempt, incidents=(alone,)), control.lease.require())
    assert not missing_parts(page_text(server, f"{job.id}/ranks"), "0 chief", "1 worker")
    assert "/incidents/1/1?number=1" in server.http.get(f"/jobs/{job.id}/incidents").text
    assert "Restart of one rank" in page_text(server, f"{job.id}/incidents/1/1?number=1")
    assert "Restart in place" in page_text(server, f"{job.id}/incidents/1/1")
