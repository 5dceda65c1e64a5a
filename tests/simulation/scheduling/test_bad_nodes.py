"""Server and coordinator together move a job off a node that is slow or keeps failing."""

import pytest

from tests.simulation.driver import Run
from tests.simulation.scenarios import (
    active_node_ids,
    event_messages,
    job,
    lost_steps,
    rank_starts,
    start_training,
    wait_for_recovery,
    wait_until,
)
from tests.simulation.scenarios import run as run  # a fixture

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize(("nodes", "where", "flaw"), [(1, "node0", "crash"), (2, "node1", "slow")])
def test_a_job_leaves_a_bad_node_which_becomes_suspect(run: Run, nodes: int, where: str, flaw: str) -> None:
    run.watch_health()
    group = start_training(run, "sharded", nodes=nodes)
    group.rate = 1  # each step gets a snapshot
    run.cluster.flaws[where] = flaw
    wait_until(run, lambda: job(run).scheduling.node_history.avoided, 900)
    run.wait(60)
    assert where not in active_node_ids(run)
    records = run.store.nodes.records()
    assert [name for name, record in records.items() if record.suspicion] == [name for name in records if name == where]
    assert not any(record.cordon for record in records.values())
    assert (len(group.everyone), len(group.reserved)) == (nodes + 1, nodes)
    assert lost_steps(run) == (flaw == "crash")  # the step that verifies the first resume
    assert event_messages(run, 0, "WorkSkipped") == []


def test_a_rank_that_crashes_on_every_node_cordons_none(run: Run) -> None:
    run.watch_health()
    group = start_training(run, "sharded", nodes=2)
    group.rate = 1
    run.cluster.flaws[1] = "crash"
    wait_until(run, lambda: len(job(run).scheduling.node_history.avoided) == 2, 900)
    run.wait(1)
    assert not any(record.cordon for record in run.store.nodes.records().values())


def test_without_a_free_node_the_job_trains_on_and_disturbs_no_other(run: Run) -> None:
    group = start_training(run, "elastic", nodes=2, min_nodes=1, priority=90)
    start_training(run, nodes=2, preemptible=True)
    run.cluster.flaws["node1"] = "slow"
    wait_until(run, lambda: job(run).scheduling.node_history.avoided)
    group.coordinator.dies(run.clock.now(), back_in=1, forgets=True)
    run.wait(400)
    assert len(rank_starts(run)) == 1
    assert event_messages(run, 0, "Preempting") == []
    run.service.cancel(run.jobs[1], 0.0)
    wait_for_recovery(run)
    assert active_node_ids(run) == ["node0", "node2"]
