"""Levels of protection and KeepStep's own crashes, with real ranks, agents and coordinators."""

import asyncio
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.workers.local_agents import local_spec
from tests.workers.local_group import coordinated
from workers.contract.messages import GroupReport
from workers.policy.model.states import Ended

pytestmark = pytest.mark.slow

HELPERS = """
import os, signal, time, keepstep
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.step_down import leave_trainer, step_down
generation = int(os.environ["KEEPSTEP_GENERATION"])
def fall_back():
    step_down(ProtectionReport(ProtectionLevel.OWN_CHECKPOINTS, "The trainer is too old", "Upgrade it"))
def train_with_snapshots():
    run = keepstep.start()
    run.restore(state={"w": 0})
    while run.steps < 6:
        run.step(state={"w": run.steps})
        if (generation, run.steps) == (0, 4):
            os.kill(os.getpid(), signal.SIGKILL)
"""
TRAINER_WITHOUT_ROOM = """
import shutil, types, keepstep.run.start
shutil.disk_usage = lambda _: types.SimpleNamespace(free=0)
run = keepstep.run.start.current_or_start("plain")
for fold in range(2):
    run.restore(state={"w": 0})
    while run.steps < 6:
        run.step(state={"w": run.steps})
"""
UNSEEDED_SGD = """
import torch
if generation == 2:
    keepstep.start()
    fall_back()
model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.LayerNorm(4))
if generation == 3:
    model.load_state_dict(torch.load("weights.pt"))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(7 + generation):
    model(torch.randn(3)).exp().sum().backward()
    optimizer.step()
    torch.save(model.state_dict(), "weights.pt")
if generation < 3:
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def run_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    async def run(script: str, **fields: Any) -> GroupReport:
        spec = local_spec(tmp_path, processes_per_node=1, snapshot_every_steps=1, **fields)
        async with coordinated(spec, monkeypatch, HELPERS + script) as group:
            await group.until(lambda: isinstance(group.coordinator.group.state, Ended), within=240)
            return await group.coordinator.report()

    return lambda script, **fields: asyncio.run(run(script, **fields))


@pytest.mark.exhaustive
def test_a_plain_loop_is_refused_before_its_first_update(run_job: Any, tmp_path: Path) -> None:
    report = run_job(UNSEEDED_SGD, framework="pytorch", strategy="ddp", min_protection="own_checkpoints")
    assert (report.reason, list(tmp_path.rglob("weights.pt"))) == ("UserError", [])


@pytest.mark.exhaustive
def test_a_later_program_with_a_plain_loop_lowers_the_level(run_job: Any) -> None:
    plain_loop = "import torch; torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()"
    report = run_job("train_with_snapshots()", command=("sh", "-c", f"python train.py && python -c '{plain_loop}'"))
    assert (report.outcome, report.checkpoint_step, report.protection.report.level) == ("SUCCEEDED", 6, "none")


def test_a_later_program_that_steps_without_a_restore_lowers_the_level(run_job: Any) -> None:
    only_steps = "import keepstep; keepstep.start().step()"
    report = run_job("train_with_snapshots()", command=("sh", "-c", f"python train.py && python -c '{only_steps}'"))
    assert (report.outcome, report.protection.report.level) == ("SUCCEEDED", "none")


@pytest.mark.exhaustive
def test_a_protected_program_after_a_plain_loop_raises_the_level(run_job: Any) -> None:
    plain_loop = "import time, torch; torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step(); time.sleep(2)"
    report = run_job("train_with_snapshots()", command=("sh", "-c", f"python -c '{plain_loop}' && python train.py"))
    assert (report.outcome, report.protection.report.level) == ("SUCCEEDED", "snapshots")


@pytest.mark.exhaustive
def test_a_plain_loop_in_the_same_program_lowers_the_level(run_job: Any) -> None:
    plain_loop = "optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())\nfor _ in range(8):\n    optimizer.step()"
    report = run_job(f"import torch\ntrain_with_snapshots()\n{plain_loop}", framework="pytorch", strategy="ddp")
    assert (report.outcome, report.protection.report.level) == ("SUCCEEDED", "none")


def test_a_script_cannot_catch_the_refusal_of_too_little_protection(run_job: Any) -> None:
    report = run_job("try:\n    fall_back()\nexcept Exception:\n    time.sleep(600)", min_protection="snapshots", max_user_errors=3)
    assert (report.reason, report.generation) == ("UserError", 0)
    assert "is own_checkpoints. The trainer is too old. Upgrade it" in report.message


def test_stepping_down_never_ignores_a_saved_state(run_job: Any) -> None:
    report = run_job("fall_back() if generation else train_with_snapshots()")
    assert (report.outcome, report.checkpoint_step) == ("FAILED", 3)  # the restart went back a step, to verify itself
    assert "has saved step 3, but this training would ignore" in report.message


def test_the_saved_state_may_belong_to_a_later_stage(run_job: Any) -> None:
    report = run_job("keepstep.start()\nfall_back()\ntrain_with_snapshots()")
    assert (report.outcome, report.resumed_step, report.step, report.protection.report.level) == ("SUCCEEDED", 3, 6, "snapshots")


def test_a_trainer_goes_on_without_room_for_its_first_snapshot(run_job: Any) -> None:
    report = run_job(TRAINER_WITHOUT_ROOM, every_steps=2)
    assert (report.outcome, report.generation, report.step, report.protection.report.level) == ("SUCCEEDED", 0, 12, "none"), report.message


def test_sigterm_ends_a_script_that_has_stepped_down(run_job: Any) -> None:
    report = run_job("keepstep.start()\nfall_back()\nsignal.raise_signal(signal.SIGTERM)", max_infrastructure=0)
    assert [incident.signal for incident in report.incidents] == [signal.SIGTERM]


@pytest.mark.parametrize("command", [("python", "train.py"), ("sh", "-c", "python train.py; exit $?")])
def test_a_crash_of_keepstep_in_a_rank_is_an_internal_error(run_job: Any, command: tuple[str, ...]) -> None:
    report = run_job("run = keepstep.start()\ndel run._snapshots\nrun.step()", command=command, max_user_errors=3)
    (incident,) = report.incidents
    assert (report.reason, incident.kind, report.failures) == ("InternalError", "internal", ())
    assert ("(api.py:" in report.message, "keepstep/run/api.py" in incident.excerpt) == (True, True)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("broken", "place"), [("gc.freeze", "launcher.py"), ("os.chdir", "rank_process.py"), ("socket.create_server", "store_gate.py")]
)
def test_a_crash_of_keepstep_before_the_script_is_an_internal_error(run_job: Any, tmp_path: Path, broken: str, place: str) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"import gc, os, socket\ndel {broken}")
    fields = {"framework": "pytorch", "strategy": "ddp"} if place == "store_gate.py" else {}
    report = run_job("", env={"PYTHONPATH": str(tmp_path)}, **fields)
    (incident,) = report.incidents
    assert (report.reason, f"({place}:" in report.message, "Traceback" in incident.excerpt) == ("InternalError", True, True)


@pytest.mark.exhaustive
def test_a_store_that_cannot_listen_says_why(run_job: Any, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import socket\nsocket.create_server = lambda *_, **__: open('/no/port')")
    report = run_job("", env={"PYTHONPATH": str(tmp_path)}, framework="pytorch", strategy="ddp")
    assert (report.outcome, report.reason) == ("LOST", "CannotStart")
    assert "its rendezvous store exited at its start" in report.message
    assert "FileNotFoundError" in report.message


def test_a_sigterm_from_outside_does_not_finish_the_job(run_job: Any) -> None:
    script = """
run = keepstep.start()
run.restore(state={"w": 1})
while run.steps < 6 and not run.should_stop:
    if (generation, run.steps) == (0, 2):
        signal.raise_signal(signal.SIGTERM)
    run.step()
"""
    report = run_job(script)
    assert (report.outcome, report.best_step) == ("SUCCEEDED", 6)
    assert [(incident.signal, incident.lost_steps) for incident in report.incidents] == [(signal.SIGTERM, 0)]


@pytest.mark.exhaustive
def test_a_sigterm_that_lightning_catches_is_a_kill(run_job: Any) -> None:
    script = """
import lightning, torch
class Model(lightning.LightningModule):
    def training_step(self, dataloader_iter):  # it gets no snapshots
        next(dataloader_iter)
        signal.raise_signal(signal.SIGTERM)
    def configure_optimizers(self):
        return None
lightning.Trainer(max_epochs=1, logger=False).fit(Model(), torch.utils.data.DataLoader(range(9)))
"""
    assert [incident.signal for incident in run_job(script, max_infrastructure=0).incidents] == [signal.SIGTERM]
