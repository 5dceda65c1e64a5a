"""A fault of a GPU or of its network takes the shortest path back to training."""

import signal

import pytest

from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.nodes.model.records import NodeChange, ServerCondition
from orchestrator.nodes.rules.operator_requests import start_drill
from orchestrator.nodes.rules.plan import NodePlan
from tests.simulation.agents import BUG, ILLEGAL_ACCESS
from tests.simulation.driver import Run
from tests.simulation.group import SimGroup
from tests.simulation.scenarios import (
    active_node_ids,
    best_step,
    fault_free_run,
    held_nodes,
    incidents,
    job,
    lost_steps,
    rank_starts,
    recovers,
    start_training,
    stored_step,
    wait_for_recovery,
    wait_until,
    with_nodes,
)
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.storage import SLOWEST_S

pytestmark = pytest.mark.slow

HOUR = 3600
SOON_S = 90  # enough to poll a monitor, give up on a process, and start on another node


def training_on_gpus(run: Run, nodes: int = 2, spare_nodes: int = 0) -> SimGroup:
    run.cluster.labels = {node: {"gpu_type": "H100"} for node in run.cluster.node_ids}
    run.watch_health()
    return start_training(run, "sharded", nodes=nodes, spare_nodes=spare_nodes, gpus_per_node=4)


def gpu_dies(run: Run, node: str) -> None:
    run.cluster.flaws[node] = "dead gpu"
    run.monitors.xid(node)


def gpu_wedges(run: Run, group: SimGroup, position: int) -> None:
    """One rank stays in the driver, and a peer or a watchdog gives up on it."""
    group.rank_gets_stuck(position)
    group.ranks[0].end(run.clock.now(), signal=signal.SIGABRT)
    run.monitors.xid(group.agents[position].node_id)


def test_no_rank_starts_on_a_dead_gpu_whose_xid_comes_late(run: Run) -> None:
    training_on_gpus(run, spare_nodes=1)
    run.cluster.flaws["node1"] = "dead gpu"
    run.wait(6)
    run.monitors.xid("node1")
    wait_for_recovery(run)
    assert [start.nodes for start in rank_starts(run)[1:]] == [["node0", "node2"]]


def events_since(run: Run, at: float) -> list[JobEvent]:
    events, _ = run.store.events(run.jobs[0], 1000, None)
    return [event for event in events if event.at >= at]


@pytest.mark.parametrize("spare_nodes", [0, 1])
def test_a_dead_gpu_gives_three_short_events(run: Run, spare_nodes: int) -> None:
    training_on_gpus(run, spare_nodes=spare_nodes)
    failed_at = run.clock.now()
    gpu_dies(run, "node1")
    wait_for_recovery(run)
    run.wait(SOON_S)
    events = events_since(run, failed_at)
    assert [event.reason for event in events] == ["Failure", "NodesChanged", "Recovered"]
    assert "node1" in events[0].message
    assert "XID 48" in events[0].message
    assert sum(len(event.message.split()) for event in events) <= 60


@with_nodes(3)
def test_a_dead_gpu_without_a_free_node_gives_three_events(run: Run) -> None:
    training_on_gpus(run)
    run.cluster.down.add("node2")
    run.wait(SOON_S)
    failed_at = run.clock.now()
    gpu_dies(run, "node1")
    wait_until(run, lambda: job(run).reason == "WaitingForNodes")
    run.cluster.down.clear()
    wait_for_recovery(run)
    events = events_since(run, failed_at)
    assert [event.reason for event in events] == ["Failure", "WaitingForNodes", "Recovered"]
    assert sum(len(event.message.split()) for event in events) <= 60


def test_a_kill_gives_two_events(run: Run) -> None:
    group = training_on_gpus(run)
    failed_at = run.clock.now()
    group.ranks[0].end(failed_at, signal=signal.SIGKILL)
    wait_for_recovery(run)
    run.wait(SOON_S)
    assert [event.reason for event in events_since(run, failed_at)] == ["Failure", "Recovered"]


def test_a_fatal_xid_ends_a_hang_at_once(run: Run) -> None:
    for rank in training_on_gpus(run, spare_nodes=1).ranks:
        rank.hung = rank.spins = True
    gpu_dies(run, "node1")
    assert recovers(run, within_s=SOON_S)


def test_a_spare_replaces_a_node_whose_rank_survives_sigkill(run: Run) -> None:
    gpu_wedges(run, training_on_gpus(run, nodes=3, spare_nodes=1), 1)
    wait_for_recovery(run)
    assert rank_starts(run)[-1].source == "peer"
    assert active_node_ids(run) == ["node0", "node2", "node3"]
    assert lost_steps(run) <= 1


def test_a_job_on_one_node_keeps_the_steps_of_a_rank_that_survives_sigkill(run: Run) -> None:
    gpu_wedges(run, training_on_gpus(run, nodes=1, spare_nodes=1), 0)
    wait_for_recovery(run, within_s=HOUR)
    assert lost_steps(run) <= 1


def test_a_rank_that_survives_sigkill_does_not_delay_a_replacement(run: Run) -> None:
    training_on_gpus(run, spare_nodes=2).rank_gets_stuck(0)
    run.cluster.down.add("node1")
    assert recovers(run)


def test_a_spare_replaces_a_node_with_a_dead_port(run: Run) -> None:
    training_on_gpus(run, spare_nodes=1)
    run.cluster.flaws["node1"] = "dead port"
    run.monitors.port_down("node1")
    wait_until(run, lambda: run.store.nodes.records()["node1"].cordon)
    known = len(rank_starts(run))
    wait_until(run, lambda: "node1" not in active_node_ids(run), HOUR)
    assert len(rank_starts(run)) <= known + 1
    assert rank_starts(run)[-1].source == "peer"


@with_nodes(2)
def test_without_a_free_node_the_job_says_what_it_waits_for(run: Run) -> None:
    training_on_gpus(run)
    gpu_dies(run, "node1")
    assert run.wait(SOON_S, lambda: "waiting for a free node" in job(run).message)
    assert incidents(run)[0].action == "replace_node"


def test_steps_that_follow_an_xid_count_as_lost(run: Run) -> None:
    group = training_on_gpus(run, spare_nodes=1)
    group.orders = "late"
    run.monitors.xid("node1")
    wait_until(run, lambda: not any(agent.living for agent in group.agents))
    for agent in group.agents:
        agent.loses_memory()
    wait_for_recovery(run)
    assert incidents(run)[0].lost_steps == lost_steps(run)


@pytest.mark.exhaustive
@with_nodes(1)
def test_a_sick_node_is_drained_only_when_it_is_safe_to_reboot(run: Run) -> None:
    training_on_gpus(run, nodes=1)
    run.cluster.storage.write_s = 100
    gpu_dies(run, "node0")
    wait_until(run, lambda: not held_nodes(run), 3 * HOUR)
    assert stored_step(run) == best_step(run)


@pytest.mark.parametrize("flaw", ["no fabric", "dead port"], ids=["ranks hang", "ranks raise"])
def test_an_outage_that_outlasts_attempts_is_one_incident(run: Run, flaw: str) -> None:
    training_on_gpus(run)
    run.cluster.flaws |= dict.fromkeys(run.cluster.node_ids, flaw)
    began_at, step = run.clock.now(), best_step(run) + 1
    assert run.wait(2 * HOUR, lambda: job(run).attempt > 2, stride_s=20)
    run.cluster.flaws.clear()
    lasted_s = run.clock.now() - began_at
    wait_until(run, lambda: (job(run).step or 0) > step + 5, HOUR)
    (incident,) = incidents(run)
    assert incident.recovery_seconds > lasted_s - 60
    assert lost_steps(run) <= 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("flaw", ["no fabric", "dead port"], ids=["ranks hang", "ranks raise"])
def test_two_hours_without_a_step_suspend_the_job(run: Run, flaw: str) -> None:
    training_on_gpus(run)
    run.cluster.flaws |= dict.fromkeys(run.cluster.node_ids, flaw)
    run.wait(2.5 * HOUR, lambda: job(run).state in (JobState.FAILED, JobState.SUSPENDED), stride_s=20)
    assert job(run).state is JobState.SUSPENDED
    assert held_nodes(run) == []
    assert stored_step(run) >= best_step(run) - 1
    assert [incident.action for incident in incidents(run)] == ["stop"]


def test_a_node_with_repeated_crashes_gets_a_health_check(run: Run) -> None:
    training_on_gpus(run)
    run.monitors.checked.clear()
    run.cluster.flaws["node1"] = "crash"
    wait_until(run, lambda: "node1" not in held_nodes(run))
    assert run.wait(600, lambda: "node1" in run.monitors.checked)


@pytest.mark.parametrize("spare_nodes", [0, 1])
def test_the_second_try_after_an_illegal_memory_access_gets_another_node(run: Run, spare_nodes: int) -> None:
    training_on_gpus(run, spare_nodes=spare_nodes)
    run.cluster.flaws["node1"] = "bad address"
    assert recovers(run)
    assert [start.nodes for start in rank_starts(run)[1:]] == [["node0", "node2"]]


def test_a_node_gets_a_check_once_the_second_try_has_succeeded_elsewhere(run: Run) -> None:
    training_on_gpus(run)
    run.cluster.flaws["node1"] = "bad address"
    assert recovers(run)
    assert run.wait(600, lambda: "node1" in run.monitors.checked)
    assert [node.node_id for node in job(run).scheduling.node_history.avoided_nodes] == ["node1"]


def test_an_illegal_memory_access_before_the_first_step_gets_another_node_too(run: Run) -> None:
    run.cluster.flaws["node0"] = "bad address"
    training_on_gpus(run)
    assert [sorted(start.nodes) for start in rank_starts(run)] == [["node0", "node1"], ["node1", "node2"]]


def test_an_illegal_memory_access_on_every_node_fails_the_job_and_blames_no_node(run: Run) -> None:
    training_on_gpus(run)
    run.cluster.flaws |= dict.fromkeys(run.cluster.node_ids, "bad address")
    wait_until(run, lambda: job(run).state.final)
    assert job(run).reason == "UserError"
    assert len(rank_starts(run)) == 2
    assert not any(record.strikes for record in run.store.nodes.records().values())


@pytest.mark.exhaustive
@with_nodes(2)
def test_without_a_free_node_three_illegal_memory_accesses_make_the_node_suspect(run: Run) -> None:
    group = training_on_gpus(run)
    for _ in range(3):
        run.wait(30)
        group.agents[1].ranks[0].end(run.clock.now(), exit_code=1, error=ILLEGAL_ACCESS)
        assert recovers(run)
    assert run.wait(600, lambda: run.store.nodes.records()["node1"].has_condition(ServerCondition.SUSPECT))


@pytest.mark.exhaustive
@with_nodes(8)
def test_a_script_with_sporadic_illegal_memory_accesses_moves_only_three_times_a_day(run: Run) -> None:
    group = training_on_gpus(run, nodes=1)
    for _ in range(4):
        run.wait(30)
        group.agents[0].ranks[0].end(run.clock.now(), exit_code=1, error=ILLEGAL_ACCESS)
        assert recovers(run)
    assert [incident.action for incident in incidents(run)] == ["replace_node"] * 3 + ["restart_in_place"]


def test_a_job_avoids_a_node_whose_gpu_keeps_failing_without_an_xid(run: Run) -> None:
    training_on_gpus(run)
    run.cluster.flaws["node1"] = "dead gpu"
    assert recovers(run)


@with_nodes(2)
def test_a_dead_gpu_without_an_xid_does_not_fail_the_script_in_a_later_attempt(run: Run) -> None:
    training_on_gpus(run)
    run.cluster.flaws["node1"] = "dead gpu"
    wait_until(run, lambda: incidents(run))
    run.cluster.flaws["node1"] = "no data"  # an ordinary exception
    wait_until(run, lambda: job(run).attempt > 2 or job(run).state.final, HOUR)
    run.cluster.flaws.clear()
    assert recovers(run, within_s=HOUR)


@with_nodes(2)
def test_an_unrelated_error_restarts_beside_a_mild_fault(run: Run) -> None:
    group = training_on_gpus(run)
    run.monitors.port_down("node1")
    run.wait(20)
    group.agents[1].ranks[0].end(run.clock.now(), exit_code=1, error=BUG)
    assert recovers(run)


def test_another_jobs_drill_is_only_a_drain() -> None:
    run = fault_free_run(1)
    training_on_gpus(run, nodes=1)
    run.monitors.play_drill("node0")
    change = NodeChange(run.store.nodes.records()["node0"], run.clock.now())
    start_drill(change, "another job")
    run.store.nodes.save(NodePlan([change]), None)
    run.wait(SOON_S)
    assert run.store.nodes.records()["node0"].quarantine_state == "drill"
    assert (job(run).state, len(rank_starts(run))) == (JobState.RUNNING, 1)


def test_a_job_without_gpus_trains_on_beside_a_dead_gpu() -> None:
    run = fault_free_run(1)
    run.watch_health()
    start_training(run)
    run.monitors.xid("node0")
    run.wait(SOON_S)
    assert (job(run).state, len(rank_starts(run))) == (JobState.RUNNING, 1)


@with_nodes(8)
def test_a_job_that_breaks_each_node_is_suspended(run: Run) -> None:
    training_on_gpus(run, nodes=1)
    for _ in range(3):
        gpu_dies(run, active_node_ids(run)[0])
        wait_for_recovery(run)
    gpu_dies(run, active_node_ids(run)[0])
    wait_until(run, lambda: job(run).state is JobState.SUSPENDED)
    assert job(run).reason == "NeedsAction"


@with_nodes(12)
def test_a_job_that_breaks_all_its_nodes_at_once_gets_one_more_try(run: Run) -> None:
    training_on_gpus(run, nodes=4)
    for node in active_node_ids(run):
        gpu_dies(run, node)
    wait_for_recovery(run)
    for node in active_node_ids(run):
        gpu_dies(run, node)
    wait_until(run, lambda: job(run).state is JobState.SUSPENDED)
    assert job(run).reason == "NeedsAction"


@with_nodes(3)
def test_a_late_replacement_does_not_wait_for_the_save(run: Run) -> None:
    run.cluster.down.add("node2")
    training_on_gpus(run)
    run.cluster.storage.write_s = SLOWEST_S
    gpu_dies(run, "node1")
    run.wait(30)
    run.cluster.down.clear()
    assert recovers(run, within_s=SOON_S)


@with_nodes(2)
def test_a_stuck_process_that_ends_needs_no_server(run: Run) -> None:
    group = training_on_gpus(run)
    group.silent_until = run.clock.now() + HOUR
    group.rank_gets_stuck(1, until=run.clock.now() + 60)
    group.ranks[0].end(run.clock.now(), signal=signal.SIGKILL)
    step = best_step(run)
    assert run.wait(300, lambda: best_step(run) > step + 1)
