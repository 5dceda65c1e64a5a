"""A job pays for the time that it held nodes, despite faults of the job and the server."""

from dataclasses import replace

import pytest

from api.pages.views.incidents import name_incident
from api.rest.serializers import serialize_incident
from orchestrator.costs.model import HOUR
from orchestrator.costs.rules.prices import Price
from orchestrator.costs.rules.totals import FAILURES
from orchestrator.costs.service import CostService, JobLedger
from orchestrator.jobs.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.scenarios import held_nodes, incidents, start_training, submit, wait_for_recovery, wait_until
from tests.simulation.scenarios import run as run  # a fixture
from workers.contract.health import RECORDED_DRILL, GpuUsage, HealthReport, Usage
from workers.contract.messages import Bucket


def costs(run: Run) -> CostService:
    """A node costs 1 per second."""
    return CostService(run.store, run.clock, [Price(cpu_hour=HOUR / 4)])


def ledger(run: Run) -> JobLedger:
    return costs(run).ledger(run.job(run.jobs[0]))


def cancel(run: Run) -> None:
    run.service.cancel(run.jobs[0])
    wait_until(run, lambda: not run.unfinished())


def short_job(run: Run, cpus: float = 4) -> None:
    run.submit({"name": "short", "framework": "plain", "command": ["train", "15"], "resources": {"cpus_per_node": cpus}})


def test_waiting_and_being_suspended_cost_nothing(run: Run) -> None:
    submit(run, nodes=5)
    run.clock.at += 600
    assert ledger(run).waits.queued_s == 600
    run.service.suspend(run.jobs[0])
    wait_until(run, lambda: run.job(run.jobs[0]).state is JobState.SUSPENDED)
    run.clock.at += 99
    cancel(run)
    run.clock.at += HOUR
    found = ledger(run)
    assert (found.waits.queued_s, found.waits.suspended_s) == (601, 100)
    assert (found.totals.held_s, found.totals.cost(), found.totals.goodput()) == (0, 0, None)


@pytest.mark.exhaustive
def test_three_attempts_add_up_without_their_gaps(run: Run) -> None:
    submitted_at = run.clock.now()
    job_id, _ = start_training(run, nodes=2).key
    for number in (1, 2):
        run.cluster.vanish((job_id, number))
        run.cluster.cordoned = set(run.cluster.node_ids)
        run.wait(20)
        run.cluster.cordoned = set()
        run.wait(35)
    cancel(run)
    found = ledger(run)
    ends = [found.attempts[0][0].ended_at, found.attempts[1][0].ended_at, run.cluster.made[job_id, 3][0].over_at]
    lengths = [end - attempt.created_at for end, (attempt, _) in zip(ends, found.attempts, strict=True)]
    # A group that vanishes pays only up to its last report.
    assert [totals.held_s for _, totals in found.attempts] == pytest.approx(lengths, abs=1)
    assert found.totals.cost() == pytest.approx(2 * found.totals.held_s)
    assert sum(lengths) + found.waits.queued_s == pytest.approx(ends[-1] - submitted_at)
    assert found.totals.steps == run.job(job_id).best_step
    assert found.totals.seconds[Bucket.REPEATED_STEPS] > 0
    assert Bucket.STARTUP not in found.attempts[1][1].seconds
    parts = costs(run).price_incidents(job_id).values()
    assert min(parts) > 0
    assert sum(parts) == pytest.approx(found.totals.cost(FAILURES))


def test_a_spare_costs_from_the_moment_it_is_granted(run: Run) -> None:
    submit(run, nodes=1, spare_nodes=1)
    wait_until(run, lambda: len(held_nodes(run)) == 2)
    granted = run.clock.now()
    run.wait(60)
    ((attempt, totals),) = ledger(run).attempts
    assert totals.cost() == pytest.approx(2 * totals.held_s - (granted - attempt.created_at))
    assert totals.cost([Bucket.SPARE]) == pytest.approx(totals.held_s - (granted - attempt.created_at))


@pytest.mark.slow
def test_a_lost_node_costs_nothing_while_the_job_waits_for_another(run: Run) -> None:
    group = start_training(run, nodes=4)
    run.cluster.down = {"node1"}
    wait_until(run, lambda: group.report.nodes.gone)
    lost_at = run.clock.now()
    run.wait(40)
    cancel(run)
    ((attempt, totals),) = ledger(run).attempts
    assert totals.cost() == pytest.approx(3 * totals.held_s + lost_at - attempt.created_at, abs=1)


@pytest.mark.slow
def test_a_node_that_comes_back_costs_again(run: Run) -> None:
    group = start_training(run, nodes=4)
    run.cluster.unplugged["node1"] = run.clock.now()
    wait_until(run, lambda: group.report.nodes.gone)
    run.cluster.unplugged.clear()
    wait_for_recovery(run)
    before = ledger(run).totals
    run.wait(20)
    after = ledger(run).totals
    assert after.cost() - before.cost() == pytest.approx(4 * (after.held_s - before.held_s))


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_move_off_a_sick_node_is_an_incident_and_its_cost_counts_under_failures(run: Run, is_recorded: bool) -> None:
    run.watch_health()
    start_training(run, nodes=2)
    run.monitors.port_down("node1")
    run.monitors.faults["node1"] = replace(run.monitors.faults["node1"], drill=RECORDED_DRILL if is_recorded else None)
    wait_for_recovery(run)
    job, (incident,), totals = run.job(run.jobs[0]), incidents(run), ledger(run).totals
    assert (incident.cause, incident.blamed_node, incident.action, incident.lost_steps) == ("sick_node", "node1", "replace_node", 0)
    assert (incident.evidence, incident.hint) == ("node node1 has a fault: mlx5_0 is down", "")
    assert (job.failures, Bucket.MOVING in totals.seconds) == ((), False)
    third_node = totals.cost() - 2 * totals.held_s
    assert third_node > 0
    assert totals.cost(FAILURES) == pytest.approx(2 * totals.seconds[Bucket.RECOVERY] + third_node)
    assert costs(run).price_incidents(job.id)[incident.key] == pytest.approx(totals.cost(FAILURES))
    assert run.store.ledger.failures(0, run.clock.now())[0] == (0 if is_recorded else 1)
    assert job.pace.total.interrupted_s == pytest.approx(0 if is_recorded else totals.seconds[Bucket.RECOVERY], abs=1e-3)
    answer = serialize_incident(incident, [], None)
    assert name_incident(answer).startswith("Drill") == is_recorded


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("busy", "age_s", "wasted"), [(0, 0, True), (3, 0, False), (None, 0, False), (0, 600, False)], ids=["idle", "slow", "unread", "stale"]
)
def test_an_idle_gpu_is_waste(run: Run, busy: float | None, age_s: float, wasted: bool) -> None:
    def reports(*_: object) -> dict[str, HealthReport]:
        usage = Usage(gpus=tuple(GpuUsage(index, busy_percent=percent) for index, percent in enumerate(percents)))
        return {"node0": HealthReport((), "", run.clock.now() - age_s, usage)}

    def gpu_hours_of_next(seconds: float) -> tuple[float, ...]:
        before = ledger(run).totals.gpu_hours
        run.wait(seconds)
        after = ledger(run).totals.gpu_hours
        return tuple(after.get(bucket, 0) - before.get(bucket, 0) for bucket in (Bucket.IDLE_GPUS, Bucket.PRODUCTIVE))

    percents = [90.0] * 4
    run.cluster.labels = {"node0": {"gpu_type": "H100"}}
    run.monitors.reports = reports
    run.watch_health()
    start_training(run, gpus_per_node=4)
    percents[1] = busy
    assert gpu_hours_of_next(15)[0] == 0
    for _ in range(18):  # 3 minutes, with frequent samples
        run.wait(10, stride_s=5)
    idle, productive = gpu_hours_of_next(15)
    assert idle / (idle + productive) == pytest.approx(0.25 if wasted else 0, abs=0.02)
    percents[1] = 90
    run.wait(15)
    assert gpu_hours_of_next(10)[0] == pytest.approx(0)
    totals = ledger(run).totals
    assert totals.gpu_hours.get(Bucket.IDLE_GPUS, 0) * HOUR == pytest.approx(30 if wasted else 0, abs=7)
    assert sum(totals.gpu_hours.values()) == pytest.approx(4 * totals.held_s / HOUR)
    warnings = run.store.warnings(run.jobs)[run.jobs[0]]
    assert [(each.reason, "GPU 1 of node0" in each.message) for each in warnings] == ([("Misconfigured", True)] if wasted else [])


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["a killed rank", "a lost node", "two lost nodes"])
def test_steps_that_a_failed_job_could_not_save_count_as_lost(run: Run, ending: str) -> None:
    resources = {"nodes": 2, "cpus_per_node": 4}
    never_waits = {"trial": {"steps": 999}, "restart": {"max_infrastructure": 0}}
    run.submit({"name": "a", "framework": "plain", "command": ["train", "999"], "resources": resources} | never_waits)
    wait_until(run, lambda: (run.job(run.jobs[0]).step or 0) > 30)
    if ending == "a killed rank":
        run.cluster.groups[run.jobs[0], 1].rank_fails("kill", run.clock.now())
    else:
        run.cluster.down = {"node1"} if ending == "a lost node" else {"node0", "node1"}
    wait_until(run, lambda: not run.unfinished())
    job, (incident,), totals = run.job(run.jobs[0]), incidents(run), ledger(run).totals
    assert job.checkpoint_step == (20 if ending == "two lost nodes" else job.best_step)
    assert (incident.lost_steps, totals.steps) == (job.best_step - job.checkpoint_step, pytest.approx(job.checkpoint_step))
    assert (Bucket.REPEATED_STEPS in totals.seconds) == (ending == "two lost nodes")


@pytest.mark.slow
def test_a_cancel_while_unreachable_counts_until_the_group_is_removed(run: Run) -> None:
    silent_at = start_training(run).trained_at
    run.cluster.groups[run.jobs[0], 1].silent_until = silent_at + HOUR
    cancel(run)
    run.wait(60)
    ((attempt, totals),) = ledger(run).attempts
    assert totals.held_s == pytest.approx(attempt.ended_at - attempt.created_at)
    assert totals.seconds[Bucket.UNMEASURED] == pytest.approx(attempt.ended_at - silent_at)


@pytest.mark.slow
def test_a_job_that_ends_while_the_server_is_down_stops_counting(run: Run) -> None:
    short_job(run)
    run.wait(3)
    (group,) = run.cluster.groups.values()
    run.clock.at += 1000
    wait_until(run, lambda: not run.unfinished())
    assert 30 > ledger(run).totals.held_s == pytest.approx(group.over_at - group.made_at)


@pytest.mark.slow
@pytest.mark.parametrize("down", ["server", "ray"])
def test_a_cluster_that_vanished_unseen_invents_no_time(run: Run, down: str) -> None:
    run.cluster.vanish(start_training(run).key)
    before = run.clock.now() - run.store.attempts(run.jobs[0])[0].created_at
    if down == "server":
        run.clock.at += 5 * HOUR
    else:
        run.cluster.silent_until = run.clock.now() + 200
        for _ in range(200):  # a long stride would count as time in which the group may have run
            run.wait(1)
    wait_until(run, lambda: run.job(run.jobs[0]).attempt == 2)
    assert ledger(run).totals.held_s == pytest.approx(before, abs=1)


@pytest.mark.exhaustive
def test_a_hundred_jobs_add_up(run: Run) -> None:
    for _ in range(100):
        short_job(run, cpus=0.125)
    wait_until(run, lambda: not run.unfinished())
    parts = costs(run).sum_by_job(run.jobs).values()
    assert costs(run).usage("day")[1].cost() == pytest.approx(sum(part.held_s / 32 for part in parts))
