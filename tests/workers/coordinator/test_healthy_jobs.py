"""Real PyTorch trainings get no alarm, even if their gradients overflow."""

import asyncio
import re
from itertools import pairwise
from pathlib import Path

import pytest

from keepstep.protocol.reasons import RECURRING
from tests.workers.local_agents import local_spec
from tests.workers.local_group import coordinated
from workers.contract.messages import Outcome
from workers.metrics.history import JobMetricReader
from workers.policy.model.group import Group
from workers.policy.model.states import Ended

STEPS = 600
FLOAT16 = (Path(__file__).parents[2] / "keepstep/programs/train_mixed.py").read_text()


@pytest.mark.exhaustive
def test_overflowing_gradients_raise_no_alarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    env = {"ARGS": f"{STEPS} float16", "OMP_NUM_THREADS": "1"}
    spec = local_spec(tmp_path, processes_per_node=2, framework="pytorch", strategy="ddp", every_steps=100, env=env)

    async def train() -> Group:
        async with coordinated(spec, monkeypatch, FLOAT16) as local:
            await local.until(lambda: isinstance(local.coordinator.group.state, Ended), 300)
            return local.coordinator.group

    group = asyncio.run(train())
    assert (group.ending.outcome, group.history.incidents) == (Outcome.SUCCEEDED, ())
    assert [event.message for event in group.event_log.events if event.reason in {*RECURRING, "NonFinite"}] == []
    assert not any(checkpoint.ruined for checkpoint in group.inventory.checkpoints)
    assert [rank.finite_step for rank in group.ranks] == [STEPS] * 2  # the checks have run
    assert len(JobMetricReader(str(tmp_path)).overview((), 0, STEPS, 999)["loss"]) == STEPS
    scales = re.findall(r"torch.float16 (\S+)", next(tmp_path.rglob("rank-0.log")).read_text())
    assert sum(after < before for before, after in pairwise(map(float, scales))) > 50  # overflows
