"""A simulation without random faults, for tests that choose what happens. Unless they get a job's number, these ask about the first job."""

from collections.abc import Callable
from typing import Any

import pytest

from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.simulation.driver import ENDLESS, Run
from tests.simulation.group import CHECKPOINT_EVERY, SimGroup
from tests.simulation.step_logs import Start
from workers.contract.messages import Incident


def fault_free_run(nodes: int = 4, seed: int = 1) -> Run:
    run = Run(seed, nodes, cuts_off=True)
    run.dice.faults = False
    return run


@pytest.fixture
def run(request: pytest.FixtureRequest) -> Run:
    return fault_free_run(getattr(request, "param", 4))


def with_nodes(count: int) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("run", [count], indirect=True, ids=[f"{count} nodes"])


# what happens


def wait_until(run: Run, holds: Callable[[], object], within_s: float = 300) -> None:
    if not run.wait(within_s, holds):
        raise TimeoutError([f"{each.state}/{each.reason}: {each.message}" for each in map(run.job, run.jobs)])


def submit(
    run: Run, script: str = "replicated", priority: int = 50, preemptible: object = "auto", project: str | None = None, **resources: Any
) -> None:
    spec = {"framework": "plain", "command": ["train", str(ENDLESS), script], "resources": {"cpus_per_node": 4} | resources}
    run.submit({"name": f"job {len(run.jobs)}", "priority": priority, "preemptible": preemptible, "project": project} | spec)


def start_training(run: Run, script: str = "replicated", **resources: Any) -> SimGroup:
    """Submit a job, and return when it has one checkpoint and some steps beyond."""
    submit(run, script, **resources)
    run.wait(300, lambda: best_step(run, -1) > CHECKPOINT_EVERY, stride_s=3)
    wait_until(run, lambda: (job(run, -1).step or 0) > CHECKPOINT_EVERY + 10)
    return run.cluster.groups[run.jobs[-1], 1]


def recovers(run: Run, number: int = 0, within_s: float = 300) -> bool:
    """Return whether the job starts its ranks again in time, and makes a step that it has never made before."""
    known = len(rank_starts(run, number))

    def has_new_step() -> bool:
        *earlier, newest = rank_starts(run, number)
        is_further = len(earlier) >= known and newest.reached > max(start.reached for start in earlier)
        return is_further and job(run, number).state is JobState.RUNNING

    return run.wait(within_s, has_new_step)


def wait_for_recovery(run: Run, number: int = 0, within_s: float = 300) -> None:
    if not recovers(run, number, within_s):
        raise TimeoutError(job(run, number).message)


def suspend(run: Run, within_s: float = 300) -> None:
    run.service.suspend(run.jobs[0])
    wait_until(run, lambda: job(run).state is JobState.SUSPENDED, within_s)


# what a user sees


def job(run: Run, number: int = 0) -> Job:
    return run.job(run.jobs[number])


def incidents(run: Run, number: int = 0) -> list[Incident]:
    return run.store.incidents(run.jobs[number], 1000, None)[0]


def event_messages(run: Run, number: int, reason: str) -> list[str]:
    return [event.message for event in run.store.events(run.jobs[number], 1000, None)[0] if event.reason == reason]


def held_nodes(run: Run, number: int = 0) -> list[str]:
    """Return the nodes that the job takes from others, including spares."""
    return sorted(agent.node_id for key, group in run.cluster.groups.items() if key[0] == run.jobs[number] for agent in group.reserved)


# what really happened


def rank_starts(run: Run, number: int = 0) -> list[Start]:
    return run.cluster.storage.logs.starts(run.jobs[number])


def active_node_ids(run: Run, number: int = 0) -> list[str]:
    """Return the nodes on which the job's ranks have started last."""
    return sorted(node for start in rank_starts(run, number)[-1:] for node in start.nodes)


def best_step(run: Run, number: int = 0) -> int:
    return run.cluster.storage.logs.best_step(run.jobs[number])


def lost_steps(run: Run, number: int = 0) -> int:
    return run.cluster.storage.logs.lost_steps(run.jobs[number])


def stored_step(run: Run, number: int = 0) -> int:
    return run.cluster.storage.newest(run.jobs[number])
