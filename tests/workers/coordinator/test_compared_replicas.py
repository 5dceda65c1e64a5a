"""A real coordinator, agents and DDP ranks find replicas that differ."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import keepstep
from keepstep.protocol.reasons import EventReason
from keepstep.snapshot.checkpoint_format import MANIFEST, parse_manifest
from keepstep.snapshot.checkpoints.local_reader import CheckpointWarning
from tests.workers.local_agents import local_spec
from workers.contract.messages import Origin, Outcome
from workers.policy.model.group import Group
from workers.policy.model.states import Ended

pytestmark = pytest.mark.exhaustive

# Each rank first trains without KeepStep and without an accident, and writes down the result.
SCRIPT = """
import contextlib, glob, os, time, torch, keepstep
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
run, case, is_first = keepstep.start(), os.environ["CASE"], os.environ["KEEPSTEP_GENERATION"] == "0"

def build():
    torch.manual_seed(run.rank)
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 4))
    net.unused = torch.nn.Parameter(torch.ones(2))
    group = torch.distributed.new_subgroups(1)[0] if case == "subgroups" else None
    ddp = torch.nn.parallel.DistributedDataParallel(net, find_unused_parameters=True, process_group=group)
    if case == "post_local":
        ddp.register_comm_hook(PostLocalSGDState(None, None, 11, post_local_gradient_allreduce=False), post_localSGD_hook)
    optimizer = torch.optim.SGD(net.parameters(), 0.1, 0.9)
    return ddp, PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(7)) if case == "post_local" else optimizer

def train(ddp, optimizer, step):
    accumulates = case == "accumulation" and step % 2
    with ddp.no_sync() if accumulates or case == "no_sync" else contextlib.nullcontext():
        (ddp.module if case == "inner" else ddp)(torch.randn(8, 4)).square().mean().backward()
    if not accumulates:
        optimizer.step()
        optimizer.zero_grad()

def wait_for(pattern):
    while not glob.glob(pattern):
        time.sleep(0.01)

ddp, optimizer = build()
for step in range(1, 21):
    train(ddp, optimizer, step)
torch.save(dict(ddp.module.named_parameters()), f"undisturbed-{run.rank}")
ddp, optimizer = build()
run.restore(model=ddp.module if case == "no_sync" else ddp, optimizer=optimizer, elastic=True)
while (step := run.steps + 1) <= 20:
    if step == 14:
        wait_for("../checkpoints/step-*/manifest.json")
    train(ddp, optimizer, step)
    if is_first and (step, run.rank) == (15, 1):
        if case == "flip":
            ddp.module[2].weight.data.view(torch.int32)[0, 0] ^= 1 << 20
        if case == "no_sync":
            os.kill(os.getpid(), 9)
    if case in ("inner", "no_sync"):
        torch.distributed.barrier()
    run.step()
if case == "ema" and run.rank == 0:
    for weight in ddp.parameters():
        weight.data.mul_(0.5)
"""
RESIZED = """
saved = torch.load(f"../../work/undisturbed-{run.rank % 2}")
assert all(weight.equal(saved[name]) for name, weight in ddp.module.named_parameters())
train(ddp, optimizer, 21)
run.step()
"""
Train = Callable[..., Group]


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Train:
    """Return a function that runs a job, and checks that its final checkpoint has the undisturbed weights of each rank."""
    import torch

    from tests.workers.local_group import coordinated

    async def main(case: str, nodes: int = 1, ranks: int = 2) -> Group:
        fields: dict[str, Any] = {"framework": "pytorch", "strategy": "ddp", "every_steps": 12, "env": {"CASE": case}}
        async with coordinated(local_spec(tmp_path, nodes, processes_per_node=ranks // nodes, **fields), monkeypatch, SCRIPT) as local:
            await local.until(lambda: isinstance(local.coordinator.group.state, Ended), 240)
            group = local.coordinator.group
        if case == "inner":
            return group
        assert (group.ending.outcome, group.checkpoint_step) == (Outcome.SUCCEEDED, 20), [event.message for event in group.event_log.events]
        assert read_format(group) == (3 if case == "post_local" else 2)
        for rank in range(ranks):
            saved = keepstep.load(group.inventory.checkpoints[-1].url, rank=rank).read()
            assert all(saved[name].equal(weight) for name, weight in torch.load(tmp_path / "work" / f"undisturbed-{rank}").items())
        return group

    return lambda *args: asyncio.run(main(*args))


def read_format(group: Group) -> int:
    return parse_manifest(Path(group.inventory.checkpoints[-1].url, MANIFEST).read_bytes()).format


def list_alarms(group: Group) -> list[str]:
    return [event.message for event in group.event_log.events if event.reason == EventReason.REPLICAS_DIFFER]


@pytest.mark.parametrize(("nodes", "ranks", "blamed"), [(2, 2, None), (1, 3, 1)])
def test_a_flipped_bit_is_repaired(train: Train, nodes: int, ranks: int, blamed: int | None) -> None:
    group = train("flip", nodes, ranks)
    (alarm,) = list_alarms(group)
    assert "rank 1 differs from that of rank 0 in model/2.weight" in alarm
    assert [(i.cause, i.blamed_rank, i.resumed_step) for i in group.history.incidents] == [("replicas_differ", blamed, 12)]


def test_a_script_that_bypasses_ddp_is_stopped_after_one_rollback(train: Train) -> None:
    group = train("inner")
    assert (group.ending.reason, [incident.action for incident in group.history.incidents]) == ("NeedsAction", ["restart_in_place", "stop"])
    assert "model/0.weight" in group.ending.message


def test_local_sgd_resumes_exactly_if_it_passes_its_module(train: Train) -> None:
    assert [incident.cause for incident in train("no_sync").history.incidents] == ["signal"]


def test_an_export_says_that_replicas_differ(train: Train, tmp_path: Path) -> None:
    url = train("post_local").inventory.checkpoints[-1].url
    with pytest.warns(CheckpointWarning, match="differ between the ranks"):
        exported = keepstep.load(url).export(tmp_path / "any.safetensors").read_bytes()
    by_rank = [keepstep.load(url, rank=rank).export(tmp_path / f"{rank}.safetensors").read_bytes() for rank in (0, 1)]
    assert exported == by_rank[0] != by_rank[1]


@pytest.mark.parametrize(("case", "ranks"), [("post_local", 1), ("post_local", 3)])
def test_a_resize_gives_each_rank_one_replica(train: Train, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str, ranks: int) -> None:
    from tests.workers.local_group import coordinated

    source = train(case)
    origin = Origin(source.spec.job_id, source.inventory.checkpoints[-1].url, 20)
    fields: dict[str, Any] = {"framework": "pytorch", "strategy": "ddp", "origin": origin, "env": {"CASE": case}}

    async def main() -> Group:
        async with coordinated(
            local_spec(tmp_path / "resized", processes_per_node=ranks, **fields), monkeypatch, SCRIPT + RESIZED
        ) as local:
            await local.until(lambda: isinstance(local.coordinator.group.state, Ended), 240)
            return local.coordinator.group

    group = asyncio.run(main())
    assert (group.ending.outcome, group.checkpoint_step) == (Outcome.SUCCEEDED, 21), group.ending.message
    assert any("replicas of the ranks from 1 on" in event.message for event in group.event_log.events) == (ranks == 1)


@pytest.mark.parametrize("case", ["ema", "accumulation", "post_local", "subgroups"])
def test_state_that_differs_on_purpose_gives_no_alarm(train: Train, case: str) -> None:
    group = train(case)
    assert (list_alarms(group), group.history.incidents) == ([], ())
    assert any(event.reason == EventReason.MISCONFIGURED for event in group.event_log.events) == (case == "subgroups")
