"""With real ranks: an incident agrees with the script's own log, and the server notices that checkpoints have stopped."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import GroupPresence, GroupView
from orchestrator.jobs.rules.lifecycle import overdue_saves
from orchestrator.notifications.rules.messages import build_job_notifications
from tests.orchestrator import make
from tests.orchestrator.decisions import look, running
from tests.workers.local_agents import led_spec

pytestmark = pytest.mark.slow
WAIT_S = 90.0
Allow = Callable[[str], int]
SCRIPT = """
import time
import numpy as np
import keepstep
run = keepstep.start()
state = run.restore(state=np.zeros(9)).state
while True:
    time.sleep(0.02)
    if run.steps < int(open("until").read() or 0):
        print(run.steps + 1, time.time(), file=open("log", "a"), flush=True)
        run.step(state=state, loss=1.0)
"""


@pytest.fixture
def allow(tmp_path: Path) -> Allow:
    """Return a function that sets the step at which the ranks wait."""
    (tmp_path / "work").mkdir()
    (path := tmp_path / "work" / "until").write_text("23")
    return path.write_text


@pytest.mark.exhaustive
def test_ranks_train_unseen_and_are_lost_with_their_agent(tmp_path: Path, allow: Allow, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.workers.local_group import coordinated

    async def story() -> None:
        spec = led_spec(tmp_path, 1, every_steps=1000, snapshot_every_steps=20)
        async with coordinated(spec, monkeypatch, SCRIPT) as local:
            await local.until(lambda: local.coordinator.group.progress.best_step == 23, WAIT_S)
            local.kill()
            allow("35")
            await local.until(lambda: "\n35 " in (tmp_path / "work" / "log").read_text(), WAIT_S)
            await local.kill_agent(0)
            allow("36")
            local.lead()
            await local.until(
                lambda: local.coordinator.group.progress.best_step == 36 and local.coordinator.group.generation.has_progressed, WAIT_S
            )
            (incident,) = local.coordinator.group.history.incidents
        log = (tmp_path / "work" / "log").read_text().splitlines()
        assert incident.lost_steps <= len(log) - 36
        assert incident.at_least

    asyncio.run(story())


def test_checkpoints_that_stop_send_a_notification(tmp_path: Path, allow: Allow, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.workers.local_group import coordinated

    monkeypatch.setattr(overdue_saves, "STORAGE_GRACE_S", 0.0)
    step = JobUpdate(running(spec=make.spec(checkpoint={"every_steps": 5})), make.attempt())

    async def story() -> None:
        async with coordinated(led_spec(tmp_path, 2, every_steps=5), monkeypatch, SCRIPT) as local:
            allow("5")
            await local.until(lambda: local.coordinator.group.checkpointing.read_back, WAIT_S)
            (tmp_path / "checkpoints").rename(tmp_path / "moved")
            (tmp_path / "checkpoints").touch()  # even root cannot write below a file
            allow("10")
            await local.until(lambda: local.coordinator.group.checkpointing.failures, WAIT_S)

            def is_reported() -> bool:
                nonlocal step
                report = local.coordinator.core.report(local.coordinator._observation(), time.time())
                step = look(step.job, step.attempt, GroupView(GroupPresence.PRESENT, report))
                return bool(build_job_notifications(step))

            allow("100000")
            await local.until(is_reported, WAIT_S)

    asyncio.run(story())
    assert build_job_notifications(step)[0].event == "SavingOverdue"
    assert re.search(r"Last error: step \d+: ", step.events[-1].message)
