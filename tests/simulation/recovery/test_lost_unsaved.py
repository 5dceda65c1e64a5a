"""A job loses its whole attempt, and continues from the snapshots that its nodes have kept."""

from __future__ import annotations

import pytest

from orchestrator.core.model.states import JobState
from orchestrator.core.model.workloads import SchedulerConfig
from tests.simulation.checks import Violation
from tests.simulation.driver import Run
from tests.simulation.group import CHECKPOINT_EVERY, SimGroup
from tests.simulation.scenarios import run as run
from tests.simulation.scenarios import submit, training, until
from workers.contract.agent_messages import SnapshotLineage
from workers.policy.model.group import CoordinatorState
from workers.policy.recovery import restore_choice

pytestmark = pytest.mark.slow


def resumed(run: Run, attempt: int) -> tuple[str, int]:
    key = run.jobs[0], attempt
    until(run, lambda: key in run.cluster.groups and run.job(key[0]).state is JobState.RUNNING)
    restore = run.cluster.groups[key].group.restore
    assert restore is not None
    return restore.source, restore.reached_step


def lose(run: Run, group: SimGroup) -> int:
    run.cluster.vanish(group.key)
    return group.ranks[0].step


@pytest.mark.parametrize("script", ["replicated", "sharded"])
def test_one_node_does_not_come_back_in_time(run: Run, script: str) -> None:
    step = lose(run, training(run, script, nodes=3))
    run.cluster.down.add("node0")
    assert resumed(run, 2) == ("peer", step)
    assert [agent.node_id for agent in run.cluster.groups[run.jobs[0], 2].agents] == ["node3", "node1", "node2"]
    run.cluster.down.clear()
    run.clock.at += 600
    until(run, lambda: not run.cluster.kept.folders)


def test_the_network_is_down_for_an_hour_and_other_nodes_return_first(run: Run) -> None:
    step = training(run, "sharded", nodes=2).ranks[0].step
    run.cluster.unplugged = dict.fromkeys(run.cluster.node_ids, run.clock.now())
    until(run, lambda: run.job(run.jobs[0]).state is JobState.PENDING)
    run.clock.at += 3600
    for node in reversed(run.cluster.node_ids):
        later = run.clock.now() + 5
        until(run, lambda later=later: run.clock.now() > later)
        run.cluster.down.remove(node)
    assert resumed(run, 2) == ("memory", step)


def test_spares_do_not_replace_a_whole_lineup_that_is_cut_off(run: Run) -> None:
    group = training(run, nodes=2, spare_nodes=2)
    step = group.ranks[0].step
    run.cluster.unplugged = {agent.node_id: run.clock.now() for agent in group.agents}
    until(run, lambda: run.job(run.jobs[0]).state is JobState.PENDING)
    run.cluster.down, run.cluster.unplugged = set(), {}
    assert resumed(run, 2) == ("memory", step)


@pytest.mark.parametrize(("cut_s", "attempt", "source"), [(20, 1, "memory"), (45, 2, "memory"), (100, 2, "storage")])
def test_two_of_three_nodes_with_shards_are_cut_off(cut_s: int, attempt: int, source: str) -> None:
    run = Run(seed=1, nodes=5, cuts_off=True, rules=SchedulerConfig())
    run.dice.faults = False
    group = training(run, "sharded", nodes=3, spare_nodes=2)
    step, cut_at = group.ranks[0].step, run.clock.now()
    run.cluster.unplugged = {agent.node_id: cut_at for agent in group.agents[1:]}
    until(run, lambda: run.clock.now() > cut_at + cut_s)
    if source == "memory":
        run.cluster.down, run.cluster.unplugged = set(), {}
    assert resumed(run, attempt) == (source, step if source == "memory" else CHECKPOINT_EVERY)
    run.engine.dispose()


@pytest.mark.parametrize("launched", [False, True])
def test_a_second_loss_before_the_first_step(run: Run, launched: bool) -> None:
    step, key = lose(run, training(run, "sharded", nodes=2)), (run.jobs[0], 2)
    until(run, lambda: (second := run.cluster.groups.get(key)) and (second.ranks if launched else second.placed))
    run.cluster.vanish(key)
    assert resumed(run, 3) == ("memory", step)


def test_a_loss_during_a_suspend(run: Run) -> None:
    group, job_id = training(run, nodes=2), run.jobs[0]
    run.service.suspend(job_id)
    until(run, lambda: group.group.end_request)
    step = lose(run, group)
    until(run, lambda: run.job(job_id).state is JobState.SUSPENDED)
    run.service.resume(job_id)
    assert resumed(run, 2) == ("memory", step)
    assert not any(incident.lost_steps for incident in run.store.incidents(job_id, 10, None)[0])


def test_a_cancel_frees_the_memory_at_once(run: Run) -> None:
    lose(run, training(run, nodes=2))
    run.cluster.cordoned = set(run.cluster.node_ids)
    until(run, lambda: run.job(run.jobs[0]).state is JobState.PENDING)
    assert len(run.cluster.kept.folders) == 2
    run.service.cancel(run.jobs[0], None)
    until(run, lambda: run.job(run.jobs[0]).state.final)
    assert not run.cluster.kept.folders


def lose_with_a_stale_node(run: Run) -> int:
    group = training(run, nodes=2)
    step, stale = lose(run, group), group.agents[0]
    stale.lineage, stale.authors = SnapshotLineage((0, 0)), {step: (0, 0)}
    return step


def test_the_same_step_of_another_history_is_not_used(run: Run) -> None:
    step = lose_with_a_stale_node(run)
    assert resumed(run, 2) == ("peer", step)


def test_the_checker_finds_mixed_histories(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore_choice, "drop_stale_snapshots", lambda group, seen: ())
    lose_with_a_stale_node(run)
    with pytest.raises(Violation, match="one history"):
        resumed(run, 2)


@pytest.mark.parametrize(("why", "cut"), [("suspend", 2), ("suspend", 3), ("preemption", 2)])
def test_nodes_are_cut_off_while_the_job_leaves_them(why: str, cut: int) -> None:
    run = Run(seed=1, nodes=3, cuts_off=True, rules=SchedulerConfig(min_run_s=5.0))
    run.dice.faults = False
    group, job_id = training(run, "sharded", nodes=3), run.jobs[0]
    if why == "suspend":
        run.service.suspend(job_id)
    else:
        submit(run, nodes=3, priority=90)
    until(run, lambda: group.group.end_request or group.group.stage is CoordinatorState.SAVING)
    step = group.ranks[0].step
    run.cluster.unplugged = {agent.node_id: run.clock.now() for agent in group.agents[-cut:]}
    until(run, lambda: run.job(job_id).state in (JobState.SUSPENDED, JobState.PENDING))
    run.cluster.down, run.cluster.unplugged = set(), {}
    if why == "suspend":
        run.service.resume(job_id)
    else:
        run.service.cancel(run.jobs[1])
    assert resumed(run, 2) == ("memory", step)
    assert not any(incident.lost_steps for incident in run.store.incidents(job_id, 10, None)[0])
    run.engine.dispose()
