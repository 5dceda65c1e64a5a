"""The coordinator is lost with its keepers, and a former keeper still has a state from the middle of a rollback."""

from __future__ import annotations

import pytest

from tests.simulation.driver import Run
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import training, until
from workers.agent.coordinator_state import CoordinatorBackup

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("keepers", "has_stamp", "attempt"),
    [(2, False, 2), (2, True, 2), (3, False, 1)],
    ids=["no node knows better", "a stamp is newer", "the spare is still a keeper"],
)
def test_the_job_keeps_its_progress(run: Run, monkeypatch: pytest.MonkeyPatch, keepers: int, has_stamp: bool, attempt: int) -> None:
    monkeypatch.setattr("tests.simulation.group.KEEPERS", keepers)
    group = training(run, nodes=2, spare_nodes=1)
    job_id, spare = group.spec.job_id, group.everyone[2]

    def keep_rollback(*_: object) -> None:
        if group.group.is_rolling_back and spare.kept.state is None:
            spare.kept = spare.kept.after(group.shell.build_saved_state(run.clock.at))

    group.watch = keep_rollback
    group.gets_nan()
    until(run, lambda: run.job(job_id).checkpoint_step == 80)
    before = run.job(job_id)
    group.coordinator_dies(run.clock.at, 2.0)
    for agent in group.agents:
        stamp = agent.kept.stamp
        agent.vanishes(run.clock.at)
        agent.kept = CoordinatorBackup(stamp=stamp) if has_stamp else CoordinatorBackup()
    until(run, lambda: run.job(job_id).checkpoint_step == 100)
    after, successor = run.job(job_id), run.cluster.groups[job_id, run.job(job_id).attempt].group
    assert (successor.restore.step, after.attempt, after.generation) == (80, attempt, before.generation + 1)
    assert after.protection.rollbacks == before.protection.rollbacks


def test_the_server_refuses_a_state_that_no_node_knows_to_be_old(run: Run) -> None:
    group = training(run, nodes=2)
    job_id, old = group.spec.job_id, group.agents[0].kept
    group.gets_nan()
    until(run, lambda: run.job(job_id).checkpoint_step == 80 and group.ranks[0].step > 85)
    before, step = run.job(job_id), group.ranks[0].step
    group.coordinator_dies(run.clock.at, 2.0)
    for agent in group.agents:
        agent.dies(run.clock.at, 1.0)
        agent.kept = old
    until(run, lambda: run.job(job_id).checkpoint_step != 80)
    after = run.job(job_id)
    assert (after.checkpoint_step, after.attempt, after.protection.rollbacks) == (100, 2, before.protection.rollbacks)
    assert run.cluster.groups[job_id, 2].group.restore.reached_step == step
