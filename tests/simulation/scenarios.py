"""A simulation without random faults, for tests that choose what happens."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from orchestrator.core.model.workloads import SchedulerConfig
from tests.simulation.driver import ENDLESS, Run
from tests.simulation.group import CHECKPOINT_EVERY, SimGroup


@pytest.fixture
def run() -> Iterator[Run]:
    run = Run(seed=1, nodes=4, cuts_off=True, rules=SchedulerConfig())
    run.dice.faults = False
    yield run
    run.engine.dispose()


def until(run: Run, holds: Callable[[], Any]) -> None:
    for _ in range(300):
        run.clock.at += 1
        run.cluster.advance()
        run.turn()
        run.check_now()
        if holds():
            return
    raise AssertionError([run.job(job_id).message for job_id in run.jobs])


def submit(
    run: Run, script: str = "replicated", priority: int = 50, preemptible: object = "auto", project: str | None = None, **resources: Any
) -> None:
    command = ["train", str(ENDLESS), script]
    spec = {"framework": "plain", "command": command, "resources": {"cpus_per_node": 4} | resources, "timeouts": {"replace_s": 60}}
    run.submit({"name": f"job {len(run.jobs)}", "priority": priority, "preemptible": preemptible, "project": project} | spec)


def training(run: Run, script: str = "replicated", **resources: Any) -> SimGroup:
    submit(run, script, **resources)
    until(run, lambda: (run.job(run.jobs[-1]).step or 0) > CHECKPOINT_EVERY + 10)
    return run.cluster.groups[run.jobs[-1], 1]


def trains_again(run: Run, group: SimGroup) -> None:
    generation = group.group.generation.number
    until(run, lambda: group.group.generation.number > generation and group.group.generation.has_progressed)
