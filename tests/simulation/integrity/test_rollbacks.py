"""No fault in the middle of a rollback brings the NaN back."""

import pytest

from orchestrator.jobs.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.scenarios import (
    rank_starts,
    start_training,
    wait_until,
)
from tests.simulation.scenarios import run as run  # a fixture

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("fault", ["rank", "agent", "coordinator", "node", "attempt", "suspend"])
def test_a_rollback_completes_despite_another_fault(run: Run, fault: str) -> None:
    group = start_training(run, nodes=2)
    job_id, storage = group.spec.job_id, group.storage
    group.reports_nan = False  # so that a checkpoint is abandoned too
    group.gets_nan()
    # Drop the coordinator's orders once it decides to roll back, so that the fault hits in the middle.
    group.watch = lambda group, acted: setattr(group, "orders", "lost" if group.report.protection.rollbacks else "done")
    wait_until(run, lambda: run.job(job_id).protection.rollbacks)
    if fault == "suspend":
        run.service.suspend(job_id)
        run.wait(2)
    group.watch, group.orders = lambda group, acted: None, "done"
    if fault == "rank":
        wait_until(run, lambda: group.agents[0].generation == 1)
        group.rank_fails("kill", run.clock.at)
    elif fault == "node":
        run.cluster.down.add(group.agents[0].node_id)
    elif fault == "attempt":
        run.cluster.vanish(group.key)
    elif fault == "suspend":
        wait_until(run, lambda: run.job(job_id).state is JobState.SUSPENDED)
        run.service.resume(job_id)
    else:
        group.process_dies(fault, run.clock.now())
    wait_until(run, lambda: [(c.step, c.ruined) for c in storage.found(job_id)] == [(40, False), (20, False)])
    assert [(each.good_step, each.is_done) for each in run.job(job_id).protection.rollbacks] == [(20, True)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("then", ["restores", "lasts", "kill", "agent"])
def test_nan_is_not_saved_while_the_script_may_restore_its_weights(run: Run, then: str) -> None:
    group = start_training(run, nodes=2)
    job_id, storage = group.spec.job_id, group.storage
    group.gets_nan()
    wait_until(run, lambda: group.ranks[0].step > 70)
    assert [c.step for c in storage.found(job_id)] == [20]
    assert len(rank_starts(run)) == 1
    if then == "restores":
        group.restores_weights()
    elif then == "kill":
        group.rank_fails("kill", run.clock.at)
    elif then == "agent":
        group.agent_dies(run.clock.at, 2.0)
    wait_until(run, lambda: storage.found(job_id)[0].step >= (160 if then == "restores" else 40))
    assert [each.good_step for each in run.job(job_id).protection.rollbacks] == ([] if then == "restores" else [20])
