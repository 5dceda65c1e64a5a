"""An attempt compares a step of the attempt before it, with real coordinators, agents and ranks."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.protocol.verification import StepVerdict, Verification, read_verdict
from tests.workers.local_agents import led_spec
from tests.workers.local_group import Group, coordinated
from workers.checkpoint.catalog import list_checkpoints
from workers.contract.assignment import Assignment, EndOrder
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import Vacate
from workers.contract.secrets import Secrets
from workers.policy.model.states import Ended

pytestmark = pytest.mark.exhaustive

SCRIPT = """
import os, time
import numpy as np
import keepstep
run = keepstep.start()
state = run.restore(state={"w": np.zeros(500)}).state
drift = 0
while not run.should_stop:
    time.sleep(0.02)
    while os.path.exists(f"wait-{run.steps}"):
        time.sleep(0.01)
    drift += "FORGETS" in os.environ
    state = {"w": state["w"] + 1 + drift}
    run.step(state=state)
"""


def following(spec: GroupSpec, step: int) -> GroupSpec:
    return replace(spec, attempt=spec.attempt + 1, first_generation=spec.first_generation + 1, prior_best_step=step)


def bases(storage: Path) -> list[Path]:
    return list(storage.glob("checkpoints/base-*"))


async def stop(group: Group, *, preempts: bool = False) -> int:
    """Return the last step."""
    await group.until(lambda: (group.coordinator.group.progress.best_step or 0) > (group.spec.prior_best_step or 0) + 10)
    if preempts:
        await group.coordinator.assign(Assignment(vacate=Vacate("another job needs the nodes", whole=True)), Secrets(), 1)
    else:
        await group.coordinator.assign(Assignment(end=EndOrder(30, save=True, will_resume=True)), Secrets(), 1)
    await group.until(lambda: isinstance(group.coordinator.group.state, Ended))
    report = await group.coordinator.report()
    assert report.best_step == report.checkpoint_step == list_checkpoints(group.spec.storage_url)[0].step
    return report.best_step


async def last_ranks_verdict(group: Group) -> StepVerdict:
    await group.until(lambda: group.coordinator.group.generation.has_progressed)
    shm = group.actors[group.spec.active_indexes[-1]].agent.context.shm
    return await group.until(lambda: read_verdict(shm, group.spec.world_size - 1, group.spec.first_generation))


def test_only_the_first_preemption_repeats_a_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    spec = led_spec(tmp_path, snapshot_every_steps=10)

    async def run() -> None:
        async with coordinated(spec, monkeypatch, SCRIPT) as group:
            step = await stop(group, preempts=True)
        assert [found.step for found in list_checkpoints(str(tmp_path))] == [step]
        async with coordinated(following(spec, step), monkeypatch, SCRIPT) as group:
            verdict = await last_ranks_verdict(group)
            assert (verdict.verification, verdict.step) == (Verification.EXACT, step)
            await group.until(lambda: not bases(tmp_path))
            await stop(group, preempts=True)
        assert bases(tmp_path) == []

    asyncio.run(run())
