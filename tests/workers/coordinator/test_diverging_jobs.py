"""Real ranks whose weights go wrong. As in a pipeline, only the last one reports the loss."""

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import keepstep
from tests.workers.local_agents import local_spec
from tests.workers.local_group import coordinated
from workers.checkpoint.catalog import list_checkpoints, mark_abandoned
from workers.contract.messages import GroupReport, Outcome
from workers.contract.protection import Rollback
from workers.metrics.history import JobMetricReader
from workers.policy.integrity.divergence import handle_divergence
from workers.policy.model.group import Group, Transition
from workers.policy.model.states import Ended

pytestmark = pytest.mark.slow
SCRIPT = """
import os, time
import numpy as np
import keepstep
from keepstep.snapshot.slots import pinned_steps
run = keepstep.start()
state = run.restore(state={"w": np.ones(5000), "unset": np.full(100, np.nan), "mask": np.full(100, -np.inf)}).state
factor = float(os.environ["FACTOR"]) if not run.steps else 1
while run.steps < 250:
    metrics = {"loss": state["w"][0]} if run.rank == run.world_size - 1 else {}
    state = state | {"w": state["w"] * 0.99 * (factor if run.steps + 1 == int(os.environ["AT"]) else 1)}
    run.step(state=state, rank=run.rank, **metrics)
    while run.steps % 100 == 0 and any(pinned_steps(run.config.shm, [run.rank]).values()):
        time.sleep(0.01)
"""


def train(storage: Path, patch: pytest.MonkeyPatch, factor: str, at: int, script: str = SCRIPT, **changes: Any) -> GroupReport:
    env = {"FACTOR": factor, "AT": str(at)}

    async def run() -> GroupReport:
        async with coordinated(local_spec(storage, env=env, **{"every_steps": 100} | changes), patch, script) as group:
            await group.until(lambda: isinstance(group.coordinator.group.state, Ended), 120)
            return await group.coordinator.report()

    return asyncio.run(run())


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("factor", "at", "changes", "resumed"),
    [
        pytest.param("nan", 101, {"nodes": 2}, 100, id="NaN right after a checkpoint"),
        pytest.param(
            "nan", 250, {"verification": "skip", "snapshot_every_steps": 20}, 200, id="NaN in the last step, without verification"
        ),
    ],
)
def test_a_rollback_recovers_from_weights_that_turn_nan_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, factor: str, at: int, changes: Any, resumed: int
) -> None:
    report = train(tmp_path, monkeypatch, factor, at, **changes)
    reasons = [event.reason for event in report.events]
    assert (report.outcome, report.failures, reasons.count("Diverged"), "ResumeDiffers" in reasons) == (Outcome.SUCCEEDED, (), 1, False)
    assert [incident.resumed_step for incident in report.incidents] == [resumed]
    stored = [found for found in list_checkpoints(str(tmp_path)) if found.record]
    assert [(found.step, found.record.ruined) for found in stored] == [(250, False), (200, False), (100, False)]
    np.testing.assert_allclose(keepstep.load(stored[0].url).read("state")["w"], 0.99**250)
    assert any(tmp_path.glob(f"checkpoints/abandoned-after-{resumed}-a1-g0"))
    mark_abandoned(str(tmp_path), Rollback("non_finite", 1, 1, 200, 201))
    assert [found.step for found in list_checkpoints(str(tmp_path)) if found.record and found.record.ruined] == [250]


def test_a_metric_that_only_the_last_rank_reports_has_a_curve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train(tmp_path, monkeypatch, "1", 0, nodes=2)
    history = JobMetricReader(str(tmp_path))
    for curves in (history.overview((), 0, 999, 999), history.page((), 0)[0]):
        assert (len(curves["loss"]), curves["rank"][-1, 2]) == (250, 0)


RECOVERS_FROM_NAN = """
import os, time
import numpy as np
import keepstep
run, case = keepstep.start(), os.environ["FACTOR"]
state = run.restore(state={"w": np.ones(5000)}).state
while (step := run.steps + 1) <= 20:
    state = {"w": state["w"] * (np.nan if step == 5 else 0.5)}
    run.step(state=state, loss=state["w"][0])
    time.sleep(0.01)
if case != "in place":
    state = run.restore(state={"w": state["w"] if case == "keeps" else np.ones(5000), "frozen": np.ones(5000)}).state
while run.steps < 130:
    state = state | {"w": state["w"] if case == "keeps" else np.full(5000, run.steps + 1.0)}
    run.step(state=state, loss=1.0)
    if (case, run.steps, os.environ["KEEPSTEP_GENERATION"]) == ("stage", 125, "0"):
        os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize(
    ("case", "changes"),
    [
        ("in place", {"every_steps": 1000}),
        ("stage", {"every_steps": 100}),
        pytest.param("in place", {"verification": "skip", "every_steps": 10}, marks=pytest.mark.exhaustive),
    ],
)
def test_a_script_may_recover_from_nan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str, changes: Any) -> None:
    report = train(tmp_path, monkeypatch, case, 0, script=RECOVERS_FROM_NAN, **changes)
    has_stages = case == "stage"
    assert (report.outcome, [incident.cause for incident in report.incidents]) == (Outcome.SUCCEEDED, ["signal"] * has_stages)
    assert [event.reason for event in report.events].count("Diverged") == has_stages
    assert {event.generation for event in report.events if event.reason == "NonFinite"} == {0}
    assert not report.checkpoints[-1].ruined
    np.testing.assert_array_equal(keepstep.load(report.checkpoints[-1].url).read("state")["w"], 130)


@pytest.mark.exhaustive
def test_a_new_stage_does_not_hide_nan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert train(tmp_path, monkeypatch, "keeps", 0, script=RECOVERS_FROM_NAN).reason == "NonFinite"


@pytest.mark.exhaustive
@pytest.mark.parametrize("killed_at", [140, 250])
def test_nan_that_no_coordinator_saw_shows_after_the_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, killed_at: int) -> None:
    def miss_the_first(group: Group, *arguments: Any) -> Transition | None:
        return handle_divergence(group, *arguments) if group.generation.number else None

    monkeypatch.setattr("workers.policy.machine.handle_divergence", miss_the_first)
    kill = f"    if (run.steps, os.environ['KEEPSTEP_GENERATION']) == ({killed_at}, '0'): os.kill(os.getpid(), 9)"
    report = train(tmp_path, monkeypatch, "nan", 130, script=SCRIPT + kill)
    assert (report.outcome, report.incidents[-1].resumed_step) == (Outcome.SUCCEEDED, 100)
    assert "since step 130" in report.incidents[-1].message
    np.testing.assert_allclose(keepstep.load(report.checkpoints[-1].url).read("state")["w"], 0.99**250)
