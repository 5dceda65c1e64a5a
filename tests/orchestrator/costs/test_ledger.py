"""From timesheets to money: through the plan, into both databases, and back."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import StepTimes
from orchestrator.costs.model import HOUR
from orchestrator.costs.rules.booking import classify_extra_nodes
from orchestrator.costs.rules.prices import Price
from orchestrator.costs.rules.totals import FAILURES, share_failures
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import GroupView
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator import make
from tests.orchestrator.database.placed_jobs import DONE, START, PlacedJob, sheet
from tests.orchestrator.database.values import FENCE
from workers.contract.messages import Bucket, FailureClass, FollowUp, Incident, NodeReport, Outcome, RankReport, RankState


@pytest.fixture
def job(store: SqlStore) -> PlacedJob:
    return PlacedJob(store, labels={"team": "vision"})


def test_the_verdict_comes_from_the_last_attempt_that_trained(job: PlacedJob) -> None:
    for number, times in enumerate([StepTimes(100, 100, checkpoint=50), StepTimes(100, 100, data_wait=50), None], 1):
        ranks = (RankReport(0, 0, "n0", 0, 0, 1, RankState.RUNNING, recent_times=times),)
        job.store.save_update(JobUpdate(job.store.job(job.id), make.attempt(number=number, ranks=ranks)), FENCE)
    assert job.costs().ledger(job.store.job(job.id)).verdict.kind == "data"


@pytest.mark.parametrize(
    ("spent", "kind", "advice"),
    [
        ({"data_wait": 300, "between_steps": 200}, "data_wait", "Load the next batch in the background"),
        ({"data_wait": 200, "between_steps": 300}, "between_steps", "Evaluate less often"),
        ({"recovery": 300}, "recovery", "See what failed with `keepstep incidents job-a"),
    ],
)
def test_the_advice_is_about_the_largest_waste(job: PlacedJob, spent: dict[str, Any], kind: str, advice: str) -> None:
    ranks = (RankReport(0, 0, "n0", 0, 0, 1, RankState.RUNNING, recent_times=StepTimes(100, 100, data_wait=50)),)
    job.report(sheet(productive=500, steps=100, **spent), ranks=ranks)
    ledger = job.costs().ledger(job.store.job(job.id))
    assert (ledger.verdict.kind, ledger.largest_waste.kind, ledger.largest_waste.next_step[: len(advice)]) == ("data", kind, advice)


@pytest.mark.parametrize(("restored", "lost_hours"), [(0, 2.25), pytest.param(None, 0, id="the script saves its own state")])
def test_the_unsaved_steps_of_a_failed_job_are_written_off_over_several_hours(
    job: PlacedJob, restored: int | None, lost_hours: float
) -> None:
    ranks = (RankReport(0, 0, "n0", 0, 0, 1, RankState.EXITED, restored=restored),)
    facts = {"best_step": 400, "checkpoint_step": 100 if restored == 0 else None, "ranks": ranks}
    job.report(sheet(productive=2 * HOUR, data_wait=HOUR, steps=400), outcome=Outcome.FAILED, reason="UserError", **facts)
    job.run_pass(3 * HOUR + 1, make.ABSENT)
    totals = job.totals()
    assert (totals.held_s, totals.seconds.get(Bucket.REPEATED_STEPS, 0)) == pytest.approx((3 * HOUR, lost_hours * HOUR))
    assert totals.goodput() == pytest.approx(2 / 3 * (3 - lost_hours) / 3)


@pytest.mark.parametrize(
    ("spent", "state"),
    [
        ({"startup": 300, "steps": 100}, JobState.SUCCEEDED),
        ({"moving": 300, "steps": 100}, JobState.RUNNING),
        ({"between_steps": 300, "steps": 100}, JobState.FAILED),
        ({"between_steps": 300, "steps": 1}, JobState.RUNNING),
    ],
)
def test_no_advice_where_the_owner_cannot_act(job: PlacedJob, spent: dict[str, Any], state: JobState) -> None:
    job.report(sheet(productive=500, **spent))
    ledger = job.costs().ledger(replace(job.store.job(job.id), state=state))
    assert (ledger.largest_waste.next_step, ledger.verdict.next_step) == ("", "")


@pytest.mark.parametrize(
    ("outages", "expected"),
    [
        pytest.param([(100, 110), (200, 230)], [20, 60], id="outages share by their length"),
        pytest.param([(100, 140), (110, 140)], [20, 60], id="the next failure ends an outage"),
        pytest.param([(100, 130), (5000, None)], [30, 50], id="unsaved steps belong to the last incident"),
    ],
)
def test_incidents_divide_what_was_lost_to_failures(job: PlacedJob, outages: list[tuple[int, int | None]], expected: list[int]) -> None:
    job.report(sheet(productive=920, recovery=20, repeated_steps=60))
    hang = Incident(job.id, 1, 0, START, "hang", FailureClass.USER, "", FollowUp.RESTART, stacks={0: "main"}, lost_steps=5)
    incidents = tuple(replace(hang, generation=n, at=START + at, recovered_at=end and START + end) for n, (at, end) in enumerate(outages))
    job.store.save_update(JobUpdate(job.store.job(job.id), None, incidents=incidents), FENCE)
    assert (job.store.incident(job.id, 1, 0), job.store.brief_incidents(job.id)[0]) == (incidents[0], replace(incidents[0], stacks={}))
    assert [*job.costs(Price(gpu_hour=HOUR / 2)).price_incidents(job.id).values()] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        pytest.param({"idle": {2}}, {2: "spare"}, id="spare"),
        pytest.param({"next_index": 2}, {2: "spare"}, id="spare just granted"),
        pytest.param({"draining": {1}}, {2: "moving"}, id="planned drain"),
        pytest.param({"draining": {1}, "sick": {1: "XID"}}, {2: "recovery"}, id="warms up for a sick node"),
        pytest.param({"gone": {1}, "next_index": 2, "missing": 1}, {2: "recovery"}, id="just granted for a lost node"),
        pytest.param({"draining": {2}, "sick": {2: "XID"}}, {2: "recovery"}, id="the sick node hands over"),
        pytest.param({"gone": {2}, "sick": {2: "XID"}}, {}, id="the sick node has left"),
    ],
)
def test_a_node_that_does_not_train_is_billed_as_spare_moving_or_recovery(changes: dict[str, Any], expected: dict[int, str]) -> None:
    report = NodeReport(frozenset({0, 1, 2}), 3, lineup=frozenset({0, 1}))
    assert classify_extra_nodes({0, 1, 2}, replace(report, **changes)) == expected


def test_each_period_costs_the_price_that_was_valid_then(job: PlacedJob) -> None:
    job.report(sheet(productive=1810, steps=181))
    job.report(sheet(productive=5400, recovery=1800, steps=400), **DONE)
    old, new = Price(gpu_hour=2), Price(gpu_hour=10, valid_from="2027-01-16")
    totals = job.totals(old, new)
    assert (totals.cost(), totals.cost(FAILURES), totals.cost_per_1000_steps, totals.goodput()) == pytest.approx((32, 10, 80, 22 / 32))
    assert (job.totals(new).cost(), job.totals(new).missing_prices) == (pytest.approx(30), {"gpu_hour for H100"})
    days, _ = job.costs(old, new).usage("day")
    assert [(day.key, day.totals.held_s, day.totals.steps) for day in days] == [("2027-01-15", 1800, 180), ("2027-01-16", 5400, 220)]
    assert job.costs().usage("job", START + 1800, START + 5400)[1].held_s == HOUR


def test_usage_outlives_its_jobs(job: PlacedJob, store: SqlStore) -> None:
    job.report(sheet(productive=10), **DONE)
    PlacedJob(store, "job-b", labels={"team": "vision", "user": "b"}).report(sheet(productive=20))
    PlacedJob(store, "job-c").report(sheet(productive=40))
    store.delete_job(job.id)
    groups, whole = job.costs().usage("label:team")
    assert [(group.key, group.totals.held_s) for group in groups] == [(None, 40), ("vision", 30)]
    assert whole.held_s == job.costs().overall().held_s == 70


def test_a_large_job_weighs_more_in_goodput(job: PlacedJob, store: SqlStore) -> None:
    job.report(sheet(productive=100, steps=1), **DONE)
    PlacedJob(store, "job-b", resources={"nodes": 1, "gpus_per_node": 8}).report(sheet(productive=10, data_wait=90, steps=1), **DONE)
    assert job.costs().usage("job")[1].goodput() == pytest.approx((2 * 100 + 8 * 10) / 1000)


def test_a_wait_for_nodes_adds_nothing_to_an_incidents_share() -> None:
    attempts = [make.attempt(created_at=0, ended_at=110), make.attempt(created_at=5000)]
    hang = Incident("job-a", 1, 0, 50, "hang", FailureClass.USER, "", FollowUp.RESTART, recovered_at=60)
    assert share_failures([hang, replace(hang, at=100, recovered_at=5020)], attempts, lost_s=40) == [0.25, 0.75]


def test_a_silence_turns_out_to_be_a_hang_after_the_full_hour(job: PlacedJob) -> None:
    job.report(sheet(productive=1700, pending_s=200))
    job.report(sheet(productive=1700, recovery=300))
    job.report(sheet(productive=2700, recovery=300))
    assert job.totals().seconds == pytest.approx({"productive": 2700, "recovery": 300})


def test_a_timesheet_cannot_change_how_long_a_job_pays(job: PlacedJob) -> None:
    job.report(sheet(productive=3000, recovery=1000), late_s=-3600)
    assert job.totals().seconds == pytest.approx({"productive": 300, "recovery": 100})


@pytest.mark.parametrize(
    ("view", "held_s"),
    [
        pytest.param(make.group_view(version=2, timesheet=sheet(productive=9 * HOUR)), 9 * HOUR, id="the group still runs"),
        pytest.param(make.group_view(version=2, timesheet=sheet(productive=HOUR), **DONE), HOUR + 5, id="the group has ended"),
        pytest.param(make.absent(for_s=3), 105, id="the group has vanished"),
        pytest.param(make.SILENT, 105, id="the group has not answered yet"),
        pytest.param(replace(make.SILENT, in_state_s=30), 9 * HOUR, id="the group stays silent"),
    ],
)
def test_what_a_job_pays_after_an_outage_of_the_server(job: PlacedJob, view: GroupView, held_s: float) -> None:
    job.report(sheet(productive=100), late_s=5)
    job.run_pass(9 * HOUR, view)
    assert job.totals().held_s == pytest.approx(held_s)


def test_the_usage_of_a_deleted_job_stays_with_its_user(store: SqlStore) -> None:
    for job_id, user in {"job-a": "ada", "job-b": "ada", "job-c": "bob", "job-d": ""}.items():
        placed = PlacedJob(store, job_id, user=user, labels={"user": "a label"})
        placed.report(sheet(productive=100), **DONE)
    store.delete_job("job-a")
    groups, _ = placed.costs().usage("user")
    assert {group.key: group.totals.held_s for group in groups} == pytest.approx({"ada": 200, "bob": 100, None: 100})
