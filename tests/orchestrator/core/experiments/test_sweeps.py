"""Sweeps over the real store and loops, with simulated groups."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Any

import numpy as np
import pytest

from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import JobState
from orchestrator.core.spec.errors import InvalidSpecError
from orchestrator.core.spec.experiments import SweepMetric
from orchestrator.errors import RefusedError
from orchestrator.services.jobs.experiments import ReportService
from tests.orchestrator.core.experiments.conftest import Lab
from workers.contract.messages import Origin
from workers.metrics.history import SegmentStore
from workers.metrics.series import build_series

S = JobState
LOSS = {"metric": {"name": "loss"}}
HALVING = LOSS | {"halving": {"min_steps": 10}}


def sweep(lab: Lab, size: int = 9, steps: int = 90, **fields: Any) -> Job:
    given = {"parameters": {"X": {"range": [0, size - 1]}}, "max_parallel": 4} | fields
    return lab.submit(command=["train", str(steps)], success={"steps": steps}, sweep=given)


@pytest.mark.exhaustive
def test_halving_stops_members_at_their_rungs_although_the_server_keeps_restarting(lab: Lab) -> None:
    passes = count()
    job = lab.until(sweep(lab, **HALVING), each=lambda: next(passes) % 4 or lab.restart())
    members = lab.members(job)
    assert [member.step for member in members] == [10, 10, 10, 10, 30, 90, 30, 10, 10]
    assert (job.state, job.results_id, lab.most_active) == (S.SUCCEEDED, members[5].id, 4)
    assert job.message == f"a-5 ({members[5].id}), with X=5 and loss 0.01111, is the best of 9"
    assert [(member.state, member.checkpoint_step) for member in members[3:6]] == [(S.CANCELLED, 10), (S.CANCELLED, 30), (S.SUCCEEDED, 90)]
    assert [listed.id for listed in lab.store.jobs(None, {}, 100, None)[0]] == [job.id]
    assert lab.notifications() == [("JobSucceeded", job.id)]
    assert lab.spent(job) == pytest.approx(sum(map(lab.spent, members)))
    assert [(group.key, group.name) for group in lab.costs.usage("job")[0]] == [(job.id, "a")]
    report = ReportService(lab.store, lab.costs, lab.measurements).report(job, 3)
    assert [row[:2] + row[3:5] for row in report["tables"][0]["rows"]] == [
        ["a-5", "5", "90", "SUCCEEDED"], ["a-4", "4", "30", "not promoted"], ["a-6", "6", "30", "not promoted"]
    ]  # fmt: skip
    assert report["data"]["steps"] == 9 * 10 + 3 * 20 + 60


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("fields", "state", "words"),
    [
        ({}, S.SUCCEEDED, "all 3 members succeeded"),
        ({"metric": {"name": "loss", "goal": "maximize"}}, S.SUCCEEDED, "with X=0 and loss 5.05"),
        ({"metric": {"name": "los"}}, S.FAILED, "no member reported the metric 'los'. Pass it"),
        (HALVING | {"metric": {"name": "los"}}, S.FAILED, "no member reported the metric 'los' by step 10"),
    ],
)
def test_how_it_ends(lab: Lab, fields: dict[str, Any], state: JobState, words: str) -> None:
    job = lab.until(sweep(lab, 3, 20, **fields))
    assert (job.state, words in job.message) == (state, True), job.message
    assert all(member.state.final for member in lab.members(job))


@pytest.mark.exhaustive
def test_a_suspended_sweep_loses_no_step_and_starts_nothing(lab: Lab) -> None:
    job = sweep(lab, 5, 200)
    lab.until(job, lambda _: all(member.step for member in lab.members(job) or [job]))
    lab.service.suspend(job.id)
    lab.until(job, lambda now: now.state is S.SUSPENDED)
    lab.look(5)
    members = lab.members(job)
    assert [(member.state, member.checkpoint_step) for member in members] == [(S.SUSPENDED, member.best_step) for member in members[:4]]
    with pytest.raises(RefusedError, match=f"run `keepstep resume {job.id}`"):
        lab.service.resume(members[0].id)
    lab.service.resume(job.id)
    assert lab.until(job).message == "all 5 members succeeded"


@pytest.mark.exhaustive
def test_an_array_fails_with_one_member_and_its_retry_runs_only_that_one(lab: Lab) -> None:
    job = sweep(lab, 3, 20)
    lab.look()
    lab.service.cancel(lab.members(job)[1].id)
    with pytest.raises(RefusedError, match="still needs"):
        lab.deletion.delete(lab.until(lab.members(job)[1]).id)
    assert lab.until(job).message.startswith("1 of 3 members failed or were cancelled")
    retry = lab.until(lab.submission.retry(job.id)[0])
    assert (retry.state, [member.name for member in lab.members(retry)]) == (S.SUCCEEDED, ["a-1"])


@pytest.mark.exhaustive
def test_a_broken_script_does_not_run_ten_thousand_times(lab: Lab) -> None:
    job = lab.submit(command=["train", "1"], success={"steps": 2}, sweep={"parameters": {"Y": {"range": [1, 10_000]}}})
    assert "members failed, so it starts no more" in lab.until(job).message
    assert 20 <= len(lab.members(job)) < 40


def test_a_retry_without_a_value_of_its_own_keeps_the_score_at_its_checkpoint(lab: Lab) -> None:
    first, steps = lab.submit(), np.array([5.0, 10.0, 15.0])
    SegmentStore(str(lab.folder / first.id)).write(1, 0, 1, {"val": build_series(steps, steps, 1 / steps)})
    retry = replace(first, id="job-aaaaaaaaaaaa", parent=first.id, origin=Origin(first.id, "/step-12", 12), stop_at=12)
    assert lab.measurements.read_score(retry, "val") == (10, 0.1)


@pytest.mark.parametrize(("loss", "score"), [(1.0, 0.5), (np.nan, None)])
def test_a_loss_of_nan_spoils_an_older_score(lab: Lab, loss: float, score: float | None) -> None:
    job, steps = lab.submit(), np.array([5.0, 10.0])
    curves = {"val": build_series(steps[:1], steps[:1], np.array([0.5])), "loss": build_series(steps, steps, np.array([2.0, loss]))}
    SegmentStore(str(lab.folder / job.id)).write(1, 0, 1, curves)
    assert lab.measurements.read_score(job, "val") == (5, score)


@pytest.mark.parametrize(("command", "value"), [(["train", "$Y" * 200], "b" * 1000), (["$Y"], "")])
def test_a_sweep_is_refused_if_any_member_would_be(lab: Lab, command: list[str], value: str) -> None:
    with pytest.raises(InvalidSpecError, match="command"):
        lab.submit(command=command, sweep={"parameters": {"Y": ["train", value]}})


@pytest.mark.slow
def test_it_waits_for_storage_and_says_so(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.loop.experiment_loop.IDLE_S", 0.0)
    job = sweep(lab, 1, 20, **LOSS)
    lab.look()
    [folder] = lab.folder.glob("*/metrics")
    kept = folder.rename(lab.folder / "kept")
    folder.symlink_to(folder)
    assert lab.until(job, lambda now: "waits for storage" in now.message).state is S.RUNNING
    folder.unlink()
    kept.rename(folder)
    assert lab.until(job).state is S.SUCCEEDED


def test_an_accuracy_is_not_minimized_by_default() -> None:
    with pytest.raises(ValueError, match="use maximize"):
        SweepMetric(name="val_acc")
    assert SweepMetric(name="val_acc", goal="minimize").goal == SweepMetric(name="access_time").goal
