"""A crowded cluster in which one random thing changes at a time, so that most jobs rest when it does."""

from __future__ import annotations

from dataclasses import fields, replace
from random import Random
from typing import Any

import pytest

from benchmarks.busy_queue import NOW, full_cluster
from orchestrator.core.model.cost_limits import CostLimit
from orchestrator.core.model.entities import AwaitedJob, ClusterView, GroupPresence, GroupView, JobDependencies, Wish
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.core.placement import unchanged_jobs
from orchestrator.core.placement.unchanged_jobs import RestingJobs
from orchestrator.core.plan import plan_jobs
from tests.orchestrator.make import ROOTS, SILENT, job, spec
from tests.simulation.checks import Violation
from tests.simulation.shortcuts import checked_plan
from workers.contract.assignment import Assignment
from workers.contract.health import NodeFault
from workers.contract.messages import GroupPhase

SET, PARENT = "job-ssssssssssss", "job-pppppppppppp"


def crowd(seed: int) -> ClusterView:
    world = full_cluster(5, 14, quotas=seed % 3 > 0)
    jobs = [replace(one, member_of=SET * (n % 4 == 0), created_at=NOW - 800 + 40 * n) for n, one in enumerate(world.jobs)]
    jobs[-1] = replace(jobs[-1], spec=spec(after=[{"job": PARENT}]), chain=JobDependencies((PARENT,)))
    jobs[-2] = replace(jobs[-2], desired=DesiredJobState.SUSPEND)
    jobs[-3] = replace(jobs[-3], turn=replace(jobs[-3].turn, retry_at=NOW + 100))
    rules = replace(world.scheduler_config, order="least_run_time" if seed % 2 else "fifo", max_wait_s=2000.0)
    return replace(
        world,
        jobs=tuple(jobs),
        scheduler_config=rules,
        experiments={SET: job(id=SET)},
        awaited_jobs={PARENT: AwaitedJob("first", JobState.RUNNING)},
    )


def disturb(world: ClusterView, dice: Random, now: float) -> dict[str, Any]:
    """Return fields of the world that change for a while."""
    one, limit, rules = dice.choice(world.jobs), replace(CostLimit(5).in_month(now), reached=True), world.scheduler_config
    first, *others = world.nodes or ()
    key, view = dice.choice([(key, view) for key, view in world.groups.items() if view.report])
    assert view.report is not None
    assert view.report.nodes is not None
    reports: list[dict[str, Any]] = [
        {"message": "evaluating"}, {"phase": GroupPhase.RECOVERING}, {"waits_for_storage": True}, {"version": 0},
        {"nodes": replace(view.report.nodes, draining=frozenset({0}))}, {"nodes": replace(view.report.nodes, reserves=frozenset({9}))},
    ]  # fmt: skip
    choices: list[dict[str, Any]] = [
        {"experiments": {SET: job(id=SET, desired=DesiredJobState.SUSPEND)}},
        {"experiments": {SET: job(id=SET, cost_limit=limit)}},
        {
            "scheduler_config": replace(
                rules, projects={**rules.projects, one.project: replace(rules.project(one.project), cost_limit=limit)}
            )
        },
        {"scheduler_config": replace(rules, sets_run_s={SET: 5000.0})},
        {"awaited_jobs": dice.choice([{}, {PARENT: AwaitedJob("first", JobState.SUCCEEDED)}])},
        {"jobs": tuple(other for other in world.jobs if other is not one)},
        {"jobs": tuple(replace(one, desired=DesiredJobState.SUSPEND) if other is one else other for other in world.jobs)},
        {"secret_problems": {one.id: "no key"}},
        {"orphaned_groups": frozenset({(one.id, 7)})},
        {"nodes": dice.choice([None, tuple(others)])},
        {"nodes": (replace(first, wish=Wish.DRAINING), *others)},
        {"nodes": (first, *others, replace(first, id=f"new{now}", free_gpus=2))},
        {"fault_by_node": {first.id: NodeFault("hot")}},
        {"groups": world.groups | {key: dice.choice([SILENT, replace(view, invalid="odd")])}},
        {"groups": world.groups | {key: replace(view, report=replace(view.report, **dice.choice(reports)))}},
    ]
    return dice.choice(choices)


def run_passes(world: ClusterView, changes: dict[str, Any], now: float, memory: RestingJobs) -> ClusterView:
    for _ in range(3):
        saved = {step.job.id: step for step in checked_plan(replace(world, **changes), now, ROOTS, memory).updates if step.changed}
        attempts = world.attempts | {job_id: step.attempt for job_id, step in saved.items() if step.attempt}
        groups = {(one.job_id, one.number): GroupView(GroupPresence.UNKNOWN) for one in attempts.values()} | world.groups
        jobs = tuple(saved[one.id].job if one.id in saved else one for one in world.jobs)
        world = replace(world, jobs=jobs, attempts=attempts, groups=groups)
    return world


def run_seeds(seeds: range) -> None:
    for seed in seeds:
        world, dice, now, memory = crowd(seed), Random(seed), NOW, RestingJobs()
        for _ in range(12):
            world = run_passes(world, {}, now, memory)
            now += dice.choice([1, 1, 30, 300, 600, -200])
            world = run_passes(world, disturb(world, dice, now), now, memory)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 60), marks=pytest.mark.exhaustive)])
def test_resting_changes_no_decision(seeds: range) -> None:
    run_seeds(seeds)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "result"),
    [("list_hold_causes", ()), ("standing_changes_at", 1e99), ("_has_timer", False), ("_REPORT_INPUTS", 1), ("bisect_right", 0)],
)
def test_a_forgotten_input_is_found(name: str, result: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unchanged_jobs, name, lambda *_: result)
    with pytest.raises(Violation, match="shortcuts decide"):
        run_seeds(range(100))


def test_queued_suspended_and_awaiting_jobs_are_not_decided_again() -> None:
    memory = RestingJobs()
    world = run_passes(crowd(0), {}, NOW, memory)
    decided = {step.job.id for step in plan_jobs(world, NOW + 1, ROOTS, resting=memory).updates}
    assert decided == {one.id for one in world.jobs if one.attempt or one.turn.retry_at}
    assert memory.steady.keys() == world.attempts.keys()


def test_the_shortcut_for_grants_knows_all_their_fields() -> None:
    known = {"nodes", "reserves", "draining", "sick", "recalled", "vacate", "unwanted", "revision", "end"}
    advice = "teach the new field to grants._is_undisturbed and to disturb(), or most jobs will never get it"
    assert {field.name for field in fields(Assignment)} == known, advice
