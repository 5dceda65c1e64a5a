"""Nodes with shared memory, snapshots, a real port and the agent's fetch, without Ray and without processes."""

import asyncio
import contextlib
import os
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.slots import OWN_ONLY, SectionKind, SlotHeader, copy_path, list_snapshots, read_header, slot_path
from keepstep.snapshot.writing.writer import SnapshotWriter
from tests.keepstep.restored import read_snapshot
from tests.workers.make import NOW, group, observe, spec, status
from tests.workers.replication.ports import listening
from workers.agent.state.state_fetch import StateFetch
from workers.contract.agent_messages import AgentStatus, RestoreOrder
from workers.contract.group_spec import GroupSpec
from workers.policy.model.group import Group
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.model.states import Restoring
from workers.policy.restore_plan import find_state_in_memory, plan_fetches
from workers.replication.sources import list_copies

PER_NODE = 2
GENERATION = 3


def shared(step: int) -> dict[str, Any]:
    return {
        "model": {f"w{i}": np.arange(500 * (i + 1), dtype=np.float32) * step for i in range(5)},
        "odd": np.ones(3, np.uint8),
        "lr": step / 7,
    }


def own(step: int, rank: int) -> dict[str, Any]:
    return {"parts": {"data": {"sample": step}}, "random": np.arange(300) * step + rank}


class Node:
    """``verifies``: it verifies its snapshots when ranks stop, as for small ones."""

    def __init__(self, index: int, shm: Path, given: GroupSpec, port: PeerAddress) -> None:
        self.index, self.shm, self.port, self.verifies = index, shm, port, True
        self.adopt(given)
        self.writers: list[SnapshotWriter] = []

    def adopt(self, given: GroupSpec) -> None:
        self.spec, self.ranks = given, given.ranks_on(self.index)
        self.fetch = StateFetch(self.shm, given, lambda: None)

    def train_from(self, step: int) -> None:
        places = [RankPosition(rank, self.spec.world_size, rank % PER_NODE, PER_NODE, GENERATION) for rank in self.ranks]
        self.writers = [SnapshotWriter(self.shm, place, step) for place in places]

    def step(self, step: int, pin: bool = False) -> None:
        for rank, writer in zip(self.ranks, self.writers, strict=True):
            writer.write(step, shared(step), own(step, rank), pin)

    def status(self, **changes: Any) -> AgentStatus:
        held = tuple(list_snapshots(self.shm, self.ranks, self.verifies))
        return status(
            self.index, own_snapshots=held, copies=list_copies(self.shm), peer_address=self.port, fetch=self.fetch.status, **changes
        )

    def slot(self, rank: int, step: int) -> tuple[Path, SlotHeader]:
        found = [(slot_path(self.shm, rank, n), read_header(slot_path(self.shm, rank, n))) for n in range(3)]
        return next((path, header) for path, header in found if header is not None and header.step == step)

    def damage(self, rank: int, step: int, part: SectionKind, path: Path | None = None) -> None:
        slot, header = self.slot(rank, step) if path is None else (path, read_header(path))
        assert header is not None
        flip(slot, header.sections(part)[0].stop - 40)

    def wipe(self) -> None:
        shutil.rmtree(self.shm)
        self.shm.mkdir()

    def check(self, step: int) -> None:
        """Every rank of this node reads what it had at ``step``."""
        for rank in self.ranks:
            found = read_snapshot(self.shm, rank, self.ranks, step)
            assert found.step == step
            assert found.shared["lr"] == step / 7
            assert found.own["parts"] == own(step, rank)["parts"]
            assert found.own["random"].tobytes() == own(step, rank)["random"].tobytes()
            for name, value in shared(step)["model"].items():
                assert found.shared["model"][name].tobytes() == value.tobytes()


def flip(path: Path, at: int) -> None:
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1]), at)


@contextlib.contextmanager
def connected(shm: Path, count: int) -> Iterator[list[Node]]:
    """Yield nodes with whatever their folders hold."""
    given, folders = spec(count, processes_per_node=PER_NODE), [shm / f"node{index}" for index in range(count)]
    with contextlib.ExitStack() as ports:
        for folder in folders:
            folder.mkdir(exist_ok=True)
        yield [Node(index, folder, given, ports.enter_context(listening(folder)).address) for index, folder in enumerate(folders)]


@contextlib.contextmanager
def trained(shm: Path, count: int) -> Iterator[list[Node]]:
    """Yield nodes whose slots hold steps 39 and 40. The next node has received their own state of step 39."""
    with connected(shm, count) as nodes:
        for node in nodes:
            node.train_from(0)
            node.step(39)
            node.step(40)
        send_own(nodes, 39)
        yield nodes


def send_own(nodes: Sequence[Node], step: int) -> None:
    """Give the next node a copy of each rank's own part, as a resize may leave it."""
    for node, following in zip(nodes, [*nodes[1:], nodes[0]], strict=True):
        for path, header in (node.slot(rank, step) for rank in node.ranks):
            (copy := copy_path(following.shm, header.rank, step)).parent.mkdir(mode=0o700, exist_ok=True)
            with copy.open("wb") as file:
                file.write(replace(header, state=OWN_ONLY).pack())
                for section in header.own_sections():
                    file.seek(section.start)
                    file.write(path.read_bytes()[section])


def seen_in(nodes: Sequence[Node], state: Group) -> GroupObservation:
    agents = {node.index: AgentObservation(node.index, node.status()) for node in nodes}
    return observe(*map(agents.pop, state.spec.active_indexes), inactive_agents=tuple(agents.values()))


async def fetch(nodes: Sequence[Node], state: Group) -> list[str]:
    """Let the nodes fetch ``state.restore`` as planned, and return their problems."""
    lineup = {node.index: node for node in nodes if node.index in state.spec.active_indexes}
    assert state.restore is not None
    for node in lineup.values():
        node.fetch.hold_ranks()
    for index, fetches in plan_fetches(state, seen_in(nodes, state)).items():
        lineup[index].fetch.start(state.restore, fetches)
    await asyncio.wait_for(asyncio.gather(*(node.fetch._task for node in lineup.values())), 60)
    problems = [node.fetch.status.problem for node in lineup.values() if not node.fetch.status.done]
    for node in lineup.values():
        node.fetch.release_ranks()
    return problems


def recover(nodes: Sequence[Node], state: Group | None = None) -> tuple[RestoreOrder | None, list[str]]:
    """Try the steps in the order of the rules. Return the one that all nodes have in the end, and why others failed."""
    state, problems = state or group(Restoring(NOW - 10), given=nodes[0].spec), []
    while (restore := find_state_in_memory(state, seen_in(nodes, state))) and restore.pending:
        if not (failed := asyncio.run(fetch(nodes, replace(state, restore=restore)))):
            break
        assert restore.step not in state.unfetchable_steps
        state, problems = replace(state, unfetchable_steps=(*state.unfetchable_steps, restore.step)), problems + failed
    return restore, problems
