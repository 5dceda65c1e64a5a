"""No fault in the middle of a rollback brings the NaN back, and retention never takes the way back."""

from __future__ import annotations

import pytest

from orchestrator.core.model.states import JobState
from tests.simulation.checks import Violation
from tests.simulation.driver import Run
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import training, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("fault", ["rank", "agent", "coordinator", "node", "attempt", "suspend"])
def test_a_rollback_survives(run: Run, fault: str) -> None:
    group = training(run, nodes=2)
    job_id, storage = group.spec.job_id, group.storage
    group.reports_nan = False  # so that a checkpoint is abandoned too
    group.gets_nan()
    group.watch = lambda group, acted: setattr(group, "orders", "lost" if group.group.is_rolling_back else "done")
    until(run, lambda: run.job(job_id).protection.rollbacks)
    if fault == "suspend":
        run.service.suspend(job_id)
        until(run, lambda: group.group.end_request)
    group.watch, group.orders = lambda group, acted: None, "done"
    if fault == "rank":
        until(run, lambda: group.agents[0].generation == 1)
        group.rank_fails("kill", run.clock.at)
    elif fault == "node":
        run.cluster.down.add(group.agents[0].node_id)
    elif fault == "attempt":
        run.cluster.vanish(group.key)
    elif fault == "suspend":
        until(run, lambda: run.job(job_id).state is JobState.SUSPENDED)
        run.service.resume(job_id)
    else:
        (group.agent_dies if fault == "agent" else group.coordinator_dies)(run.clock.at, 2.0)
    until(run, lambda: [(c.step, c.ruined) for c in storage.found(job_id)] == [(40, False), (20, False)])
    assert [(each.good_step, each.is_done) for each in run.job(job_id).protection.rollbacks] == [(20, True)]


def test_the_checker_finds_a_deleted_state_from_before_a_rise(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.policy.integrity.divergence.keep_good_checkpoint", lambda group, step: group)
    monkeypatch.setattr("workers.policy.checkpoints.retention.OLDER", (0, 0, 0))
    training(run, nodes=1).loss_rises()
    with pytest.raises(Violation, match="the last good state"):
        until(run, lambda: False)


def test_the_checker_finds_a_deleted_good_state(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.policy.restart.handle_divergence", lambda *_: None)
    group = training(run, nodes=1)
    group.reports_nan = False  # so that it is saved
    group.gets_nan()
    until(run, lambda: len(group.group.inventory.pruned) >= 2)
    monkeypatch.setattr("workers.policy.checkpoints.retention._find_ways_back", lambda *_: ())
    with pytest.raises(Violation, match="the last good state"):
        until(run, lambda: False)


@pytest.mark.parametrize("then", ["restores", "lasts", "kill", "agent"])
def test_nan_is_not_saved_while_the_script_may_restore_its_weights(run: Run, then: str) -> None:
    group = training(run, nodes=2)
    job_id, storage = group.spec.job_id, group.storage
    group.gets_nan()
    until(run, lambda: group.ranks[0].step > 70)
    assert ([c.step for c in storage.found(job_id)], group.group.generation.number) == ([20], 0)
    if then == "restores":
        group.restores_weights()
    elif then == "kill":
        group.rank_fails("kill", run.clock.at)
    elif then == "agent":
        group.agent_dies(run.clock.at, 2.0)
    until(run, lambda: storage.found(job_id)[0].step >= (160 if then == "restores" else 40))
    assert [each.good_step for each in run.job(job_id).protection.rollbacks] == ([] if then == "restores" else [20])
