"""Nodes get SIGTERM, and go down as soon as no group needs them. That costs no step and no restart budget."""

import pytest

from tests.simulation.driver import Run
from tests.simulation.scenarios import (
    best_step,
    job,
    lost_steps,
    start_training,
    submit,
    wait_until,
)
from tests.simulation.scenarios import run as run  # a fixture

pytestmark = pytest.mark.slow
ALL = ("node0", "node1", "node2", "node3")


def shut_down(run: Run, *nodes: str, has_server: bool = True) -> None:
    for node in nodes:
        run.cluster.terminate(node)
    for _ in range(60):
        run.clock.at += 1
        run.cluster.advance()
        if run.cluster.shutdowns.keys() <= run.cluster.down:
            return
        if has_server:
            run.run_server_passes(asleep=1)
    raise AssertionError([group.report.message for group in run.cluster.groups.values()])


def assert_continues(run: Run) -> None:
    """Restart the nodes, and check that the job trains on from its best step."""
    run.wait(3)
    for node in list(run.cluster.shutdowns):
        run.cluster.restart(node)
    best = best_step(run)
    wait_until(run, lambda: (job(run).step or 0) > best)
    assert lost_steps(run) == 0
    assert job(run).failures == ()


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
def test_a_shutdown_moves_the_job_or_else_saves_it_for_a_new_attempt(
    run: Run, script: str, resources: dict[str, int], nodes: tuple[str, ...], has_server: bool, attempts: int
) -> None:
    start_training(run, script, **resources)
    shut_down(run, *nodes, has_server=has_server)
    assert_continues(run)
    assert job(run).attempt == attempts


@pytest.mark.parametrize("nodes", [("node1",), ("node3",), ("head", *ALL)])
@pytest.mark.parametrize("seconds", [pytest.param(n, marks=[pytest.mark.exhaustive] * (n != 9)) for n in range(1, 16)])
def test_no_step_is_lost_if_more_nodes_stop_during_a_move(run: Run, nodes: tuple[str, ...], seconds: int) -> None:
    start_training(run, "sharded", nodes=3)
    run.cluster.terminate("node0")
    run.wait(seconds)
    shut_down(run, *nodes)
    assert_continues(run)


@pytest.mark.parametrize("seconds", [1, 4, 7])
def test_a_job_that_still_starts_gets_no_blame(run: Run, seconds: int) -> None:
    submit(run, nodes=4)
    run.wait(seconds)
    shut_down(run, "node0")
    assert_continues(run)


def test_a_save_that_fails_is_tried_again(run: Run) -> None:
    start_training(run, "sharded", nodes=4)
    run.cluster.storage.away_until = run.clock.now() + 20
    shut_down(run, *ALL)
    assert_continues(run)


def test_a_new_coordinator_continues_the_drain(run: Run) -> None:
    group = start_training(run, "sharded", nodes=4)
    run.cluster.terminate("node0")
    wait_until(run, lambda: group.ranks[0].paused_at)
    group.coordinator.dies(run.clock.now(), back_in=2.0, forgets=True)
    shut_down(run, has_server=False)
    assert_continues(run)
