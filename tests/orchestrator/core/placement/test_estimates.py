"""When jobs will end and start, and when KeepStep gives no number."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.core.ledger.cost_forecast import CostAllowance, estimate_stop_time, forecast_cost
from orchestrator.core.model.cost_limits import CostLimit, CurrentSpending
from orchestrator.core.model.entities import ClusterView, Job, Wish
from orchestrator.core.model.pace import HALF_LIFE_S, JobPace
from orchestrator.core.model.projects import Project
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.core.placement.estimates import estimated_end, estimated_start
from orchestrator.core.plan import plan_jobs
from tests.orchestrator.make import NOW, ROOTS, attempt, job, node, seen, spec
from workers.contract.messages import NodePlace
from workers.contract.timesheet import Bucket, Timesheet


def sheet(steps: int, **seconds: float) -> Timesheet:
    return Timesheet({Bucket(name): value for name, value in seconds.items()}, steps=steps + 1)


ONE_PER_SECOND = JobPace().after(1, 2, sheet(100, startup=500, first_step=60, productive=70, data_wait=20, between_steps=10))


def running(goal: int | None = 1000, name: str = "a", **changes: Any) -> Job:
    facts = {"spec": spec(success={"steps": goal}), "step": 100, "pace": ONE_PER_SECOND, "attempt": 1, "started_at": NOW} | changes
    return job(facts.pop("state", JobState.RUNNING), name, **facts)


@pytest.mark.parametrize(
    ("given", "seconds"),
    [
        (running(), 900),
        (running(pace=ONE_PER_SECOND.after(2, 2, sheet(100, productive=100, recovery=15, repeated_steps=5))), 990),
        (running(spec=spec(success={"steps": 1000}, timeouts={"run_hours": 0.1})), 360),
        (running(100_100, pace=ONE_PER_SECOND.after(2, 0, sheet(0, recovery=600))), 106_000),
        (running(None), None),
        (running(50), None),
        (running(10**9), None),
        (running(pace=JobPace().after(1, 2, sheet(2, productive=2))), None),
        (running(unreachable_since=NOW), None),
        (running(desired=DesiredJobState.CANCEL), None),
        (running(state=JobState.SUSPENDED), None),
    ],
)
def test_the_end(given: Job, seconds: float | None) -> None:
    at = estimated_end(given, NOW)
    assert (at and round(at - NOW)) == seconds


SWEEP = CostAllowance(job(id="set"), CostLimit(50), CurrentSpending(40, 360))
NEXT_MONTH = CostAllowance(Project("vision"), CostLimit(50).in_month(NOW), CurrentSpending(40, 0.001))


@pytest.mark.parametrize(
    ("given", "shared", "seconds", "stop"),
    [
        (running(cost_limit=CostLimit(6)), [], 140, (240, 28)),
        (running(cost_limit=CostLimit(26)), [], 900, None),
        (running(cost_limit=CostLimit(6)), [SWEEP], 100, (200, None)),
        (running(10**8), [NEXT_MONTH], 10**8 - 100, None),
        (running(cost_limit=CostLimit(6), spec=spec(success={"steps": 1000}, timeouts={"run_hours": 0.01})), [], 36, None),
        (running(cost_limit=CostLimit(2.6, reached=True), state=JobState.SUSPENDED, reason="CostLimitReached"), [], None, (100, 28)),
        (running(None, cost_limit=CostLimit(6)), [], None, None),
    ],
)
def test_the_end_at_a_cost_limit(
    given: Job, shared: list[CostAllowance], seconds: int | None, stop: tuple[int, float | None] | None
) -> None:
    forecast = forecast_cost(given, CurrentSpending(2.5, 90), shared, "USD", NOW)  # 1,000 steps cost 25
    at = estimate_stop_time(given, forecast, NOW)
    assert (at and round(at - NOW)) == seconds
    assert (forecast.stop and (forecast.stop.step, forecast.stop.enough)) == stop


def test_the_smallest_limit_has_a_forecast() -> None:
    stop = forecast_cost(running(cost_limit=CostLimit(5e-324, reached=True)), CurrentSpending(0.0), [], "USD", NOW).stop
    assert stop is not None
    assert stop.enough == 5e-324


def test_the_pace_follows_a_change_of_speed_or_size() -> None:
    fast = JobPace().after(1, 2, sheet(10**6, productive=10**6))
    hours = int(20 * HALF_LIFE_S)
    assert fast.after(1, 2, sheet(10**6 + hours // 2, productive=10**6 + hours)).seconds_for(1) == pytest.approx(2, rel=0.01)
    short = JobPace().after(1, 2, sheet(100, productive=100))
    assert short.after(1, 1, sheet(150, productive=200)).seconds_for(1) == pytest.approx(2, rel=0.02)
    assert fast.after(1, 2, sheet(10**6 + 1, productive=10**6 + 1, between_steps=7200)).seconds_for(1) == pytest.approx(1.0072)


def test_an_older_timesheet_changes_nothing() -> None:
    assert ONE_PER_SECOND.after(1, 2, sheet(10, productive=10)) == ONE_PER_SECOND


def waiting(name: str, nodes: int, hours: float | None = None, **changes: Any) -> Job:
    return job(id=name, spec=spec(resources={"nodes": nodes}, success={"steps": 150}, timeouts={"run_hours": hours}), **changes)


def starts(goals: list[int | None], queue: list[Job], cordoned: str = "") -> list[int | None]:
    """Each goal is a running job that fills a node."""
    holders = [running(goal, f"n{n}") for n, goal in enumerate(goals)]
    nodes = tuple(node(j.id, cpus=1, free_cpus=0, wish=Wish.CORDONED if j.id == cordoned else Wish.SCHEDULABLE) for j in holders)
    attempts = {j.id: attempt(job_id=j.id, nodes=(NodePlace(0, j.id),)) for j in holders}
    decided = plan_jobs(ClusterView((*holders, *queue), attempts, {(j.id, 1): seen() for j in holders}, nodes), NOW, ROOTS)
    found = {step.job.id: estimated_start(step.job, NOW) for step in decided.updates}
    return [(at := found[j.id]) and round(at - NOW) for j in queue]


@pytest.mark.parametrize(
    ("goals", "queue", "expected"),
    [
        ([400, 200], [waiting("x", 1), waiting("y", 1), waiting("z", 1)], [100, 300, None]),
        ([400, 200], [waiting("x", 2)], [300]),
        ([None, 200], [waiting("x", 2), waiting("y", 1)], [None, None]),
        ([200], [waiting("x", 3), waiting("y", 1)], [None, 100]),
        ([200], [waiting("x", 1, step=100, pace=ONE_PER_SECOND), waiting("y", 1)], [100, 150]),
        ([200], [waiting("x", 1, 0.01, step=100, pace=ONE_PER_SECOND), waiting("y", 1)], [100, 136]),
        ([200], [waiting("x", 1, 1), waiting("y", 1)], [100, 3700]),
        ([200], [waiting("x", 1, 1, started_at=NOW - 600), waiting("y", 1)], [100, 3000]),
        ([200], [waiting("x", 1, estimated_start_at=NOW + 95)], [95]),
        ([200], [waiting("x", 1, estimated_start_at=NOW + 50)], [100]),
    ],
)
def test_the_start(goals: list[int | None], queue: list[Job], expected: list[int | None]) -> None:
    assert starts(goals, queue) == expected


def test_a_cordoned_node_and_an_overdue_estimate_promise_nothing() -> None:
    assert starts([400, 200], [waiting("x", 1)], cordoned="n1") == [300]
    assert estimated_start(replace(waiting("x", 1), reason="WaitingForRoom", estimated_start_at=NOW - 60), NOW) is None
