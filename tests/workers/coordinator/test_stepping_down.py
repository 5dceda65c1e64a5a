"""Concurrent trainers, with real ranks, agents and coordinators."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.workers.local_agents import local_spec
from tests.workers.local_group import coordinated
from workers.contract.messages import GroupReport
from workers.policy.model.states import Ended

pytestmark = pytest.mark.exhaustive

# Trainers "a" and "b" take turns through files. "a" starts first and takes snapshots. "b" joins it, and "a" kills both.
# After the restart, "b" starts first, so it could get the state of "a".
TURNS = """
import os, sys, time, pathlib
name, generation = sys.argv[-1], int(os.environ["KEEPSTEP_GENERATION"])
def wait_for(file):
    while not os.path.exists(file):
        time.sleep(0.01)
def before_step(step):
    print(step, file=open(f"steps-{name}-{generation}", "a"), flush=True)
    if (name, step, generation) == ("a", 3, 0):
        pathlib.Path("a-has-trained").touch()
        wait_for("b-has-trained")
        os.killpg(0, 9)
    if (name, step, generation) == ("b", 3, 0):
        pathlib.Path("b-has-trained").touch()
        wait_for("never")
if (name, generation) == ("b", 0):
    wait_for("a-has-trained")
if (name, generation) == ("a", 1):
    wait_for("steps-b-1")
"""
SMALL_TRAINER = """
import keepstep.run.start
from keepstep.protocol.rank_config import read_environment
from keepstep.run.claim import CONCURRENT_TRAININGS, claim_for_trainer
from keepstep.run.step_down import step_down
if claim_for_trainer(read_environment()) and (got := (run := keepstep.run.start.current_or_start("plain")).restore(state={"of": name})):
    assert got.state["of"] == name
    while run.steps < 5:
        before_step(run.steps)
        run.step()
else:
    step_down(CONCURRENT_TRAININGS)
    list(map(before_step, range(5)))
"""
HUGGING_FACE = """
import torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x):
        before_step(trainer.state.global_step)
        return {"loss": super().forward(x).square().sum()}
arguments = transformers.TrainingArguments(name, max_steps=5, save_steps=2, use_cpu=True, report_to=[])
trainer = transformers.Trainer(Model(2, 1), arguments, train_dataset=[{"x": torch.ones(2)}] * 99)
trainer.train()
"""
START_BOTH_TRAINERS = "python train.py --name a & python train.py --name b & wait"
FIRST_START, RESTART = 0, 1  # generations
ALL_STEPS = [0, 1, 2, 3, 4]

StepsByTrainerAndGeneration = dict[tuple[str, int], list[int]]


def read_steps(folder: Path) -> StepsByTrainerAndGeneration:
    steps = {}
    for path in folder.rglob("steps-*"):
        _, trainer, generation = path.name.split("-")
        steps[trainer, int(generation)] = [int(line) for line in path.read_text().splitlines()]
    return steps


@pytest.fixture
def run_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    async def run(script: str, command: str, **fields: Any) -> tuple[GroupReport, StepsByTrainerAndGeneration]:
        spec = local_spec(tmp_path, processes_per_node=1, snapshot_every_steps=1, command=("sh", "-c", command), **fields)
        async with coordinated(spec, monkeypatch, script) as group:
            await group.until(lambda: isinstance(group.coordinator.group.state, Ended), within=240)
            return await group.coordinator.report(), read_steps(tmp_path)

    return lambda *args, **fields: asyncio.run(run(*args, **fields))


@pytest.mark.parametrize("script", [SMALL_TRAINER, HUGGING_FACE], ids=["small", "transformers"])
def test_concurrent_trainers_all_start_over_and_say_so(run_job: Any, script: str) -> None:
    report, steps = run_job(TURNS + script, START_BOTH_TRAINERS)
    assert report.outcome == "SUCCEEDED", report.message
    assert steps["a", RESTART] == ALL_STEPS
    assert steps["b", RESTART] == ALL_STEPS
    assert "at the same time" in report.protection.report.reason
    assert any(event.reason == "StartedOver" for event in report.events)


def test_a_second_trainer_is_refused_if_the_job_demands_snapshots(run_job: Any) -> None:
    report, steps = run_job(TURNS + SMALL_TRAINER, START_BOTH_TRAINERS, min_protection="snapshots")
    assert report.reason == "UserError"
    assert list(steps) == [("a", FIRST_START)]
