"""Real PyTorch trainings whose curves look alarming get no alarm."""

from __future__ import annotations

import asyncio
import re
from itertools import pairwise
from pathlib import Path

import pytest

from keepstep.reasons import RECURRING
from tests.workers.local_agents import led_spec
from tests.workers.local_group import coordinated
from workers.contract.messages import Outcome
from workers.metrics.history import JobMetricReader
from workers.policy.model.group import CoordinatorState, Group

STEPS = 600
HEAD = f"""
import torch, keepstep
from torch import nn
from torch.nn.functional import softplus
run, STEPS = keepstep.start(), {STEPS}
torch.manual_seed(0)

def build(inputs, outputs, rate):
    net = nn.Sequential(nn.Linear(inputs, 32), nn.ReLU(), nn.Linear(32, outputs))
    return net, torch.optim.Adam(net.parameters(), rate)

def update(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
"""
GAN = """
(generator, first), (critic, second) = build(4, 2, 0.002), build(2, 1, 0.005)
run.restore(generator=generator, critic=critic, first=first, second=second)
while run.steps < STEPS:
    real, fake = torch.randint(2, (64, 2)) * 4 + 0.1 * torch.randn(64, 2), generator(torch.randn(64, 4))
    update(second, critic_loss := (softplus(-critic(real)) + softplus(critic(fake.detach()))).mean())
    update(first, loss := softplus(-critic(fake)).mean())
    run.step(loss=loss, critic_loss=critic_loss)
"""
# Q-learning in a corridor with a reward at its end. The loss jumps with each copy to the target network.
RL = """
(net, optimizer), (target, _) = build(12, 2, 0.003), build(12, 2, 0)
cells, places = torch.eye(12), torch.zeros(32, dtype=torch.long)
run.restore(model=net, target=target, optimizer=optimizer, places=places)
while run.steps < STEPS:
    values = net(cells[places])
    actions = torch.where(torch.rand(32) < max(0.1, 1 - run.steps / 300), torch.randint(2, (32,)), values.argmax(1))
    after = (places + 2 * actions - 1).clamp(0)
    wanted = torch.where(after == 11, 10.0, 0.95 * target(cells[after]).detach().amax(1))
    update(optimizer, loss := (values[range(32), actions] - wanted).square().mean())
    places.copy_(after % 11)
    if run.steps % 25 == 0:
        target.load_state_dict(net.state_dict())
    run.step(loss=loss, reward=(after == 11).float().mean())
"""
RESTARTS = """
net, optimizer = build(8, 8, 0.1)
schedule = torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 200)
run.restore(model=net, optimizer=optimizer, schedule=schedule)
while run.steps < STEPS:
    update(optimizer, loss := (net(x := torch.randn(32, 8)) - x).abs().mean())
    schedule.step()
    run.step(loss=loss)
"""
FLOAT16 = (Path(__file__).parents[1] / "keepstep/programs/train_mixed.py").read_text()
SCRIPTS = {"gan": HEAD + GAN, "rl": HEAD + RL, "restarts": HEAD + RESTARTS, "float16": FLOAT16}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("case", "ranks"), [("gan", 1), ("rl", 1), ("restarts", 1), ("float16", 2)])
def test_no_alarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str, ranks: int) -> None:
    env = {"ARGS": f"{STEPS} float16", "OMP_NUM_THREADS": "1"}
    spec = led_spec(tmp_path, processes_per_node=ranks, framework="pytorch", strategy="ddp", every_steps=100, env=env)

    async def train() -> Group:
        async with coordinated(spec, monkeypatch, SCRIPTS[case]) as local:
            await local.until(lambda: local.coordinator.group.stage is CoordinatorState.ENDED, 300)
            return local.coordinator.group

    group = asyncio.run(train())
    assert (group.result.outcome, group.history.incidents) == (Outcome.SUCCEEDED, ())
    assert [event.message for event in group.event_log.events if event.reason in {*RECURRING, "NonFinite"}] == []
    assert not any(checkpoint.ruined for checkpoint in group.inventory.checkpoints)
    assert [rank.finite_step for rank in group.ranks] == [STEPS] * ranks  # the checks have run
    assert len(JobMetricReader(str(tmp_path)).overview((), 0, STEPS, 999)["loss"]) == STEPS
    if case == "float16":
        scales = re.findall(r"torch.float16 (\S+)", next(tmp_path.rglob("rank-0.log")).read_text())
        assert sum(after < before for before, after in pairwise(map(float, scales))) > 50  # overflows
