"""The pages of one job and one incident, from a real server."""

from __future__ import annotations

import html
import re
import threading
from dataclasses import replace

import numpy as np
import pytest

from api.pages.routes import job as routes
from keepstep.client import Client
from orchestrator.costs.rules.prices import Price
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.pace import SnapshotLag
from orchestrator.jobs.model.states import JobState
from tests.api.conftest import TOKEN, Running
from tests.api.pages.histories import incident, rank, trained
from tests.api.pages.page_text import missing, page_text
from tests.api.server_state import set_prices
from tests.browser import NARROW, browser
from workers.contract.messages import FollowUp
from workers.contract.protection import ProtectionState
from workers.metrics.history import SegmentStore
from workers.metrics.series import build_series
from workers.policy.diagnosis.protection import SNAPSHOTS

LISTS = ("/incidents", "/ranks", "/checkpoints", "/events")


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "FIRST_WAIT_S", 20)


def test_a_running_job_and_its_incident(server: Running) -> None:
    job = trained(server)
    assert "no price set" in page_text(server, job.id)
    set_prices(server, Price(gpu_hour=3))
    expected = ("Running at step 2,000 of 4,000", "in 2 h", "$600.00", "72.0%", "Rank 22 slows", "Rank 1 hung")
    assert not missing(page_text(server, job.id), *expected)
    assert not missing(page_text(server, f"{job.id}/goodput"), "Waiting for data took 14.0% of the cost", "Use more data loader workers")
    expected = ("back after 36 s and lost 3 steps", "$9.00", "26.5 s", "Total36 s", "Rank 1, blamed", "Rank 0, like 2 others")
    assert not missing(page_text(server, f"{job.id}/incidents/1/1"), *expected)
    assert server.http.get(f"/jobs/{job.id}/incidents/1/2").status_code == 404


def test_what_a_failure_would_cost(server: Running) -> None:
    job = trained(server, pace=replace(trained(server).pace, behind=SnapshotLag(0, 1)), protection=ProtectionState(SNAPSHOTS))
    expected = "If a rank fails now, the job repeats no finished step", "If a node fails, it repeats 1 step (about 4 s)"
    assert not missing(page_text(server, f"{job.id}/checkpoints"), *expected)


def test_rest_has_the_same_facts(server: Running) -> None:
    set_prices(server, Price(gpu_hour=3))
    path = f"/api/v1/jobs/{trained(server).id}"
    found = Client().incidents("gpu")[0]
    assert (found["cost"], found["blamed_node_name"]) == (pytest.approx(9), "gpu")
    assert server.http.get(f"{path}/events?newest_first=true").json()["items"] == server.http.get(f"{path}/events").json()["items"][::-1]


@pytest.mark.slow
def test_every_state_gives_its_reason(server: Running) -> None:
    for state in JobState:
        job = trained(server, 1, 1, state=state, reason="Other", message="the reason", metrics={"loss": float("nan")})
        assert not missing(page_text(server, job.id), f"{state.capitalize()} at step 1,000", "The reason.", "NaN")


@pytest.mark.slow
def test_a_failed_job_leads_to_its_last_incident(server: Running) -> None:
    now = server.control.clock.now()
    job = trained(server, state=JobState.FAILED, reason="UserError", message="the reason", ended_at=now)
    last = incident(now, job_id=job.id, cause="exception", action=FollowUp.STOP, recovered_at=None, recovery_seconds=None, phases_ms={})
    server.control.store.save_update(JobUpdate(job, None, incidents=(last,)), server.control.lease.require())
    assert not missing(page_text(server, job.id), "Rank 1 raised an exception. The job ended", "after 2 h", "See what failed")
    assert "This failure ended the job" in page_text(server, f"{job.id}/incidents/1/0")


def test_an_incident_names_slow_loading_and_invents_no_recovery_time(server: Running) -> None:
    job, phases = trained(server), {"launch": 1000, "load": 75_000, "first_step": 0}
    last = incident(server.control.clock.now(), job_id=job.id, recovery_seconds=None, lost_steps=None, phases_ms=phases)
    server.control.store.save_update(JobUpdate(job, None, incidents=(last,)), server.control.lease.require())
    text = page_text(server, f"{job.id}/incidents/1/0")
    assert not missing(text, "own loading took 1 min 15 s of 1 min 16 s", "Script loads")
    assert "back after" not in text
    assert "not yet" not in page_text(server, f"{job.id}/incidents")


def test_a_job_that_fits_nowhere_gets_a_next_step(server: Running) -> None:
    job = trained(server, 1, 1, state=JobState.PENDING, reason="WaitingForNodes", message="resources.nodes is 4")
    assert not missing(page_text(server, job.id), "too few suitable nodes", "resources.nodes is 4.", "Add or repair nodes")


def test_a_job_that_never_started(server: Running) -> None:
    job_id = server.submit()["id"]
    assert not missing(page_text(server, job_id), "Pending for", "Waiting for the scheduler", "Nothing has run")
    assert all(f"No {path[1:]}" in page_text(server, job_id + path) for path in LISTS[:-1])


@pytest.mark.slow
def test_hostile_text_stays_text(server: Running) -> None:
    hostile = "\"'><img src=x>{0}"
    job = trained(server, text=hostile, reason="Other", message=f"`{hostile}`", metrics={hostile: 1.0})
    for path in ("", f"?metric={hostile}", "/incidents/1/1", "/logs", "/goodput", "/spec", *LISTS):
        assert "<img" not in server.http.get(f"/jobs/{job.id}{path}").text
        assert hostile in page_text(server, job.id + path)


@pytest.mark.exhaustive
def test_a_huge_job_has_small_pages_that_lead_to_every_incident(server: Running) -> None:
    set_prices(server, Price(gpu_hour=3))
    path = f"/jobs/{trained(server, 300, 4096).id}"
    assert all(len(server.http.get(path + more).raise_for_status().content) < 100_000 for more in ("", *LISTS))
    seen, queries = [], [""]
    while queries:
        markup = server.http.get(f"{path}/incidents{queries[0]}").text
        seen += map(int, re.findall(r"/incidents/(\d+)/", markup))
        queries = re.findall(r"\?cursor=\d+", markup)
    assert seen == list(range(300, 0, -1))


@pytest.mark.exhaustive
def test_long_names_fit_on_a_phone(server: Running) -> None:
    job = trained(server, text="W" * 60)
    with browser(server.address, TOKEN) as page:
        page.set_viewport_size({"width": NARROW, "height": 900})
        for path in ("", "/incidents/1/1", *LISTS):
            page.goto(f"/jobs/{job.id}{path}")
            assert page.evaluate("document.documentElement.scrollWidth") == NARROW, path


def test_hanging_storage_costs_only_the_curve(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "FIRST_WAIT_S", 0.05)
    job, back = trained(server), threading.Event()
    monkeypatch.setattr(routes, "_read_curve", lambda *_: back.wait())
    try:
        assert not missing(page_text(server, job.id), "Running at step 2,000", "The curve is not available")
    finally:
        back.set()


@pytest.mark.slow
def test_many_long_metric_names_keep_the_page_small(server: Running) -> None:
    job, names = trained(server, 50), [f"{number:03}".ljust(255, "&") for number in range(498)]
    series = build_series(np.array([50_001.0]), np.array([server.control.clock.now()]), np.ones(1))
    SegmentStore(str(server.state_dir / "storage" / "jobs" / job.id)).write(1, 0, 2, dict.fromkeys(names, series))
    for name in ("loss", names[-1]):
        answer = server.http.get(f"/jobs/{job.id}", params={"metric": name})
        assert len(answer.content) < 100_000
        assert not missing(html.unescape(answer.text), f'"{name}" selected', "?metric=NAME")


def test_roles_and_two_incidents_of_one_generation_from_0_3(server: Running) -> None:
    job, control = trained(server, attempts=1), server.control
    attempt = replace(control.store.open_jobs()[1][job.id], ranks=(rank(0, role="chief"), rank(1, role="worker")))
    alone = incident(job_id=job.id, generation=1, number=1, action=FollowUp.RESTART_RANK)
    control.store.save_update(JobUpdate(job, attempt, incidents=(alone,)), control.lease.require())
    assert not missing(page_text(server, f"{job.id}/ranks"), "0 chief", "1 worker")
    assert "/incidents/1/1?number=1" in server.http.get(f"/jobs/{job.id}/incidents").text
    assert "Restart of one rank" in page_text(server, f"{job.id}/incidents/1/1?number=1")
    assert "Restart in place" in page_text(server, f"{job.id}/incidents/1/1")
