"""One fact has one figure in pages, commands, REST and Prometheus. The expected figures are counted by hand."""

import re
from dataclasses import replace

import pytest

from orchestrator.costs.model import HOUR, AttemptMeter, CostLimit, HardwareShare, LedgerPeriod
from orchestrator.costs.rules.prices import Price
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.pace import JobPace, ProgressTotals
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.api.pages.histories import incident
from tests.api.server_state import set_prices
from tests.orchestrator import make
from workers.contract.messages import Bucket, FollowUp

JOB = "job-aaaaaaaaaaaa"
USAGE = "/usage?first=2027-01-01&last=2027-01-31&group_by=job"


@pytest.fixture(autouse=True)
def moved_job(server: Running) -> None:
    """A GPU costs 0.10 per second. Of 100 USD, 60 are new steps, 20 unmeasured, 10 a spare and 3 the start.

    The fault costs 7: 4 while the replacement warms up, and 3 during the move."""
    set_prices(server, Price(gpu_hour=HOUR / 10))
    start = make.NOW
    training = HardwareShare(2, 0)
    replacing = (training, HardwareShare(1, 0, booked_as=Bucket.RECOVERY))
    periods = (
        LedgerPeriod(0, start, (training,), 275, {Bucket.STARTUP: 15, Bucket.UNMEASURED: 100, Bucket.PRODUCTIVE: 160}, 160),
        LedgerPeriod(1, start + 275, (training, HardwareShare(1, 0, booked_as=Bucket.SPARE)), 100, {Bucket.PRODUCTIVE: 100}, 100),
        LedgerPeriod(2, start + 375, replacing, 40, {Bucket.PRODUCTIVE: 40}, 40),
        LedgerPeriod(3, start + 415, replacing, 10, {Bucket.RECOVERY: 10}),
    )
    pace = JobPace(ProgressTotals(300, 300), ProgressTotals(300, 300))
    spec = make.spec(success={"steps": 1000})
    job = make.job(JobState.RUNNING, JOB, spec=spec, attempt=1, step=300, pace=pace, started_at=start, cost_limit=CostLimit(120.1))
    meter = AttemptMeter(periods[-1:])
    attempt = make.attempt(job_id=JOB, created_at=start, meter=meter)
    fault = replace(incident(start + 416, job_id=JOB, action=FollowUp.REPLACE), recovered_at=start + 425)
    server.control.store.add_job(job, JobEvent(JOB, start, "Queued", ""), None, "")
    server.control.store.save_update(JobUpdate(job, attempt, incidents=(fault,), periods=periods), server.control.lease.require())


def read_page(visitor: Visitor, path: str) -> str:
    return " ".join(re.sub("<[^>]+>", " ", visitor.get(path).raise_for_status().text).split())


def read_output(*words: str) -> str:
    return " ".join(keepstep(*words).stdout.split())


def test_rest_and_prometheus_have_the_counted_figures(server: Running) -> None:
    for totals in (server.http.get(f"/api/v1/jobs/{JOB}/ledger").json(), server.http.get("/api/v1/usage").json()["total"]):
        assert [totals[name] for name in ("cost", "goodput", "cost_of_failures", "held_seconds")] == pytest.approx([100, 0.6, 7, 425])
    assert server.http.get(f"/api/v1/jobs/{JOB}/incidents").json()["items"][0]["cost"] == pytest.approx(7)
    costs = dict(re.findall(r'keepstep_cost\{bucket="(\w+)".* (.+)', server.http.get("/metrics").text))
    assert [float(costs[name]) for name in ("productive", "recovery", "spare")] == pytest.approx([60, 7, 10])


@pytest.mark.parametrize("command", [("usage", JOB), ("usage",)])
def test_commands_have_the_counted_figures(command: tuple[str, ...]) -> None:
    text = read_output(*command)
    assert "goodput 60.0 % of the cost went into new steps lost to failures 7.0 % (7.00 USD) other overhead 13.0 %" in text
    assert "training new steps 5 min 60.00 60.0 %" in text
    assert "spare nodes - 10.00 10.0 % recovering from failures 10 s 7.00 7.0 %" in text


@pytest.mark.parametrize(
    ("path", "figures"),
    [
        (f"/jobs/{JOB}/goodput", ["Goodput 60.0%", "Training new steps 60.0% 5 min", "Lost to failures $7.00", "Spare nodes 10.0%"]),
        (f"/jobs/{JOB}/incidents", ["36 s $7.00"]),
        (f"/jobs/{JOB}/incidents/1/0", ["Cost $7.00"]),
        ("/jobs", ["60.0% 0 $100.00"]),
        (USAGE, ["Goodput 60.0%", "Training new steps 60.0% 5 min", "Failures wasted $7.00", "7.0% 13.0% 60.0%"]),
    ],
)
def test_pages_have_the_counted_figures(visitor: Visitor, path: str, figures: list[str]) -> None:
    text = read_page(visitor, path)
    assert [figure for figure in figures if figure not in text] == []


def test_the_page_exports_what_the_command_does(visitor: Visitor) -> None:
    assert "csv=true" in visitor.get(USAGE).text
    assert visitor.get(f"{USAGE}&csv=true").text == keepstep("usage", "--csv").stdout


def test_the_page_raises_the_limit(server: Running, visitor: Visitor) -> None:
    path = f"/jobs/{JOB}/limit"
    assert 'value="120.1"' in visitor.get(path).text
    assert [visitor.submit(path, max_cost=amount).status_code for amount in ("", "-1", "nan", "270")] == [422, 422, 422, 303]
    assert visitor.submit(path, preemptible="true").status_code == 422
    job = server.http.get(f"/api/v1/jobs/{JOB}").json()
    assert job["max_cost"] == 270
