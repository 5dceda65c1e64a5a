"""Real coordinators, agents and ranks continue from the shared memory of a lost attempt."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.protocol.report import Source
from tests.workers.local_agents import led_spec
from workers.agent.state.inheritance import SnapshotInheritance
from workers.contract.agent_messages import SnapshotLineage
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import NodePlace
from workers.system.processes import SHM, clean_up_group

# A rank finishes no step unless its whole state is right, and waits at the step in the file "until".
SCRIPT = """
import os, time
import numpy as np
import keepstep
run = keepstep.start()
first = np.random.default_rng(run.rank).integers(0, 2**20, int(os.environ["SIZE"]))
weights = run.restore(state=first).state
while True:
    assert (weights == first + run.steps).all()
    while run.steps >= int(open("until").read() or 0):
        time.sleep(0.02)
    run.step(state=(weights := weights + 1))
"""


async def train_and_get_lost(spec: GroupSpec, patch: pytest.MonkeyPatch, step: int) -> tuple[Source, int]:
    """Return what the attempt has restored."""
    from tests.workers.local_group import coordinated

    async with coordinated(spec, patch, SCRIPT) as group:
        await asyncio.to_thread(Path(spec.storage_url, "work", "until").write_text, str(step))

        def is_safe() -> bool:
            agents = [actor.agent for actor in group.actors.values() if actor.agent.ranks.living]
            return [agent.snapshots.redundancy.safe_steps().on_peers for agent in agents] == [step] * len(spec.nodes)

        await group.until(is_safe, 90)
        group.kill()
        lost = group.coordinator.group
        agents = [group.actors.pop(index).agent for index in spec.active_indexes]
        await asyncio.gather(*(agent.parts.close(keep_snapshots=True) for agent in agents))
    assert clean_up_group(spec.key, keep_snapshots=True) == []
    assert lost.restore is not None
    assert lost.history.incidents == lost.inventory.checkpoints == ()
    return lost.restore.source, lost.restore.step


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, pytest.param(700_000, marks=pytest.mark.exhaustive)], ids=["copies", "parity"])
def test_a_node_stays_away_and_returns_stale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    first = led_spec(tmp_path, 2, env={"SIZE": str(size)})

    def run_attempt(number: int, names: str) -> tuple[Source, int]:
        nodes = tuple(NodePlace(index, f"{name}{number}", name) for index, name in enumerate(names))
        spec = replace(first, attempt=number, nodes=nodes, first_generation=number - 1, inherits=(1, 0))
        return asyncio.run(train_and_get_lost(spec, monkeypatch, step=number))

    try:
        assert run_attempt(1, "ab") == (Source.NONE, 0)
        assert run_attempt(2, "cb") == (Source.PEER, 1)
        assert run_attempt(3, "ba") == (Source.PEER, 2)
    finally:
        clean_up_group(first.job_id)
    assert not list(SHM.glob(f"{first.job_id}*"))


def test_only_plain_files_of_this_node_and_an_earlier_attempt_are_taken(tmp_path: Path) -> None:
    spec = led_spec(tmp_path, attempt=2, inherits=(1, 0))
    old, of_neighbor, later, own = (tmp_path / f"{spec.job_id}.{name}@us" for name in ("1.0", "1.1", "3.0", "2.0"))
    for generation, (folder, name) in enumerate([(old, "a"), (of_neighbor, "b"), (later, "a")]):
        folder.mkdir()
        SnapshotInheritance(folder, name).begin(1, generation, 0)
    for name in ("snap-0-0", "replica-0.json", "group.json", "restore-pending"):
        (old / name).touch()
    os.mkfifo(old / "snap-0-1")
    (old / "copies-3").symlink_to(of_neighbor)
    own.mkdir()
    heir = SnapshotInheritance(own, "a")
    assert heir.take_over(replace(spec, inherits=None)) is None
    assert heir.take_over(spec) == SnapshotLineage((1, 0))
    assert sorted(os.listdir(own)) == ["lineage.json", "replica-0.json", "snap-0-0"]
    heir.drop([0], None)
    assert os.listdir(own) == os.listdir(of_neighbor) == os.listdir(later) == ["lineage.json"]
