"""Nodes get SIGTERM, and go down as soon as no group needs them. That costs no step and no restart budget."""

from __future__ import annotations

import pytest

from tests.simulation.driver import Run
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import submit, training, until
from workers.policy.model.group_phase import describe_phase

pytestmark = pytest.mark.slow
ALL = ("node0", "node1", "node2", "node3")


def pass_time(run: Run, seconds: float) -> None:
    at = run.clock.now() + seconds
    until(run, lambda: run.clock.now() >= at)


def shut_down(run: Run, *nodes: str, has_server: bool = True) -> None:
    for node in nodes:
        run.cluster.terminate(node)
    for _ in range(60):
        run.clock.at += 1
        run.cluster.advance()
        if run.cluster.shutdowns.keys() <= run.cluster.down:
            return
        if has_server:
            run.turn()
    raise AssertionError([describe_phase(group.group) for group in run.cluster.groups.values()])


def assert_continues(run: Run, failures: int = 0) -> None:
    """Restart the nodes, and check that the job trains on from its best step."""
    pass_time(run, 3)
    for node in list(run.cluster.shutdowns):
        run.cluster.restart(node)
    groups = [group.group for made in run.cluster.made.values() for group in made]
    best = max(group.progress.best_step or 0 for group in groups)
    assert groups[-1].result.outcome is None or max(group.checkpoint_step or 0 for group in groups) == best
    until(run, lambda: (run.job(run.jobs[0]).step or 0) > best)
    events = run.store.events(run.jobs[0], 200, None)[0]
    assert all("0 steps" in event.message for event in events if "training continues after" in event.message)
    assert len(run.job(run.jobs[0]).failures) == failures


@pytest.mark.parametrize(
    ("script", "resources", "nodes", "has_server", "attempts"),
    [
        ("replicated", {"nodes": 1}, ALL[:1], True, 1),
        ("replicated", {"nodes": 1}, ALL[:1], False, 2),
        ("sharded", {"nodes": 2}, ALL[:2], True, 1),
        ("sharded", {"nodes": 4}, ALL[:1], True, 2),
        ("sharded", {"nodes": 2, "spare_nodes": 1}, ALL[:1], False, 1),
        ("sharded", {"nodes": 2, "spare_nodes": 1}, ALL, True, 2),
        ("elastic", {"nodes": 4, "min_nodes": 2}, ALL[:1], False, 1),
        ("sharded", {"nodes": 2}, ("head",), False, 2),
        ("sharded", {"nodes": 4}, ("head", *ALL), False, 2),
    ],
)
def test_a_job_moves_or_else_saves(
    run: Run, script: str, resources: dict[str, int], nodes: tuple[str, ...], has_server: bool, attempts: int
) -> None:
    training(run, script, **resources)
    shut_down(run, *nodes, has_server=has_server)
    assert_continues(run)
    assert run.job(run.jobs[0]).attempt == attempts


@pytest.mark.parametrize("nodes", [("node1",), ("node3",), ("head", *ALL)])
@pytest.mark.parametrize("seconds", [pytest.param(n, marks=[pytest.mark.exhaustive] * (n != 9)) for n in range(1, 16)])
def test_more_nodes_stop_during_a_move(run: Run, nodes: tuple[str, ...], seconds: int) -> None:
    training(run, "sharded", nodes=3)
    run.cluster.terminate("node0")
    pass_time(run, seconds)
    shut_down(run, *nodes)
    assert_continues(run)


@pytest.mark.parametrize("seconds", [1, 4, 7])
def test_a_job_that_still_starts_gets_no_blame(run: Run, seconds: int) -> None:
    submit(run, nodes=4)
    pass_time(run, seconds)
    shut_down(run, "node0")
    assert_continues(run)


def test_a_new_attempt_first_saves_the_snapshots_that_it_inherits(run: Run) -> None:
    run.cluster.vanish(training(run, "sharded", nodes=4).key)
    until(run, lambda: (run.jobs[0], 2) in run.cluster.groups)
    shut_down(run, *ALL)
    assert_continues(run, failures=1)


def test_a_save_that_fails_is_tried_again(run: Run) -> None:
    training(run, "sharded", nodes=4)
    run.cluster.storage.away_until = run.clock.now() + 20
    shut_down(run, *ALL)
    assert_continues(run)


def test_a_new_coordinator_continues_the_drain(run: Run) -> None:
    group = training(run, "sharded", nodes=4)
    run.cluster.terminate("node0")
    until(run, lambda: group.group.generation.move)
    group.coordinator_dies(run.clock.now(), back_in=2.0, forgets=True)
    shut_down(run, has_server=False)
    assert_continues(run)


class RunWithShutdowns(Run):
    """Adds SIGTERM to the random faults, often with too little time."""

    def _trouble(self) -> None:
        super()._trouble()
        cluster, random = self.cluster, self.dice.random
        for node in sorted(cluster.shutdowns.keys() & cluster.down):
            if self.dice.fault(0.3):
                cluster.restart(node)
        if self.dice.fault(0.08):
            cluster.terminate(random.choice(cluster.node_ids), random.choice([5, 30, 200]))

    def _calm(self) -> None:
        self.cluster.shutdowns.clear()
        super()._calm()


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(30))
def test_everything_holds_with_shutdowns(seed: int) -> None:
    RunWithShutdowns(seed).whole()
