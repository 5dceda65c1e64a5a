"""Simulated nodes of a group: agents, ranks and the snapshots in their shared memory.

Ranks step together; one that ended or hangs holds up the others, and those that wait for an ended one fail in consequence.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.report import ErrorReport, RankPhase, Source, StepTimes
from keepstep.protocol.verification import ReplicaDigest, SketchHeader, StepVerdict, Verification
from keepstep.snapshot.slots import StoredSnapshot
from tests.simulation.storage import AWAY, Storage
from workers.contract.agent_messages import (
    AgentStatus,
    BrokenLink,
    FetchPlan,
    FetchStatus,
    HeldParity,
    KernelWait,
    LocalStateSource,
    MergedVerdict,
    ParityMember,
    ProcessStack,
    RankStacks,
    RebuildPlan,
    RestoreOrder,
    SnapshotCopy,
    SnapshotHolder,
    StorageStatus,
)
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import RankReport, RankState, SaveProgress

GLOO = ErrorReport("RuntimeError", "Connection closed by peer", "", "train.py:3 in step")
BUG = ErrorReport("ValueError", "a bug", "", "train.py:9 in step")
LEAK = ErrorReport("MemoryError", "", "", "train.py:7 in step")
CUDA = ErrorReport("RuntimeError", "CUDA error: unspecified launch failure", "", "train.py:5 in step")
ILLEGAL_ACCESS = ErrorReport("RuntimeError", "CUDA error: an illegal memory access was encountered", "", "train.py:5 in step")
NCCL = ErrorReport("DistBackendError", "NCCL error: unhandled system error", "", "train.py:3 in step")

WAITS = ("all_reduce (torch/distributed/distributed_c10d.py:3252)", "step (train.py:20)")
NODE_LOST_S = 5.0  # Ray has noticed by then that the machine went away
LEADERLESS_S = 19.0  # an agent that is cut off has ended itself by then
STUCK = ("wait (threading.py:324)", "step (train.py:18)")


@dataclass
class SimRank:
    rank: int
    local: int
    started_at: float
    step: int
    await_step: int
    new_step_at: float | None = None
    step_at: float | None = None
    restored: int | None = None  # known from its first step on
    first_step_at: float | None = None
    hung: bool = False
    spins: bool = False  # it waits busily, as for a GPU, so no stack proves a hang
    step_s: float = 0.5
    recent_times: StepTimes | None = None
    nan_step: int | None = None
    finite_step: int | None = None
    paused_at: float | None = None
    exit_code: int | None = None
    signal: int | None = None
    signaled_by_us: bool = False
    error: ErrorReport | None = None
    ended_at: float | None = None

    def end(
        self,
        now: float,
        exit_code: int | None = None,
        signal: int | None = None,
        signaled_by_us: bool = False,
        error: ErrorReport | None = None,
    ) -> None:
        if self.ended_at is None:
            self.exit_code, self.signal, self.signaled_by_us, self.error, self.ended_at = exit_code, signal, signaled_by_us, error, now

    def reach(self, step: int, now: float) -> None:
        if step > self.step:
            if self.first_step_at is None:
                self.restored, self.first_step_at = self.step, now
            self.step, self.step_at = step, now
        if self.new_step_at is None and self.step >= self.await_step:
            self.new_step_at = now


@dataclass
class SimAgent:
    """Snapshots and copies outlive the agent's process, because they are in shared memory."""

    index: int
    node_id: str
    spec: GroupSpec  # with the active nodes that it has adopted
    storage: Storage
    ready_at: float
    made_at: float | None = None  # when it first answers
    network_s: float = 2.5
    elastic: bool = False  # its script allows another number of ranks
    incarnation: int = 0
    back_at: float | None = None  # its process is dead until then
    died_at: float = 0.0
    unreachable_since: float | None = None  # its node is down
    unplugged_since: float | None = None  # its node runs, but has no network
    lost_at: float | None = None  # when Ray has lost its node
    ghosts_until: float = 0.0  # ranks still run on a node that is down
    stuck_until: float = 0.0  # a process is in the GPU driver, where it survives SIGKILL but runs no code
    killed_at: float | None = None  # when it last had to kill ranks
    is_prepared: bool = False  # it has fetched the job from storage
    released: bool = False
    is_reserve: bool = False  # its node has no placement group of the job
    neighbors: dict[PeerAddress, SimAgent] = field(default_factory=dict)
    silent_since: dict[PeerAddress, float] = field(default_factory=dict)
    severed: BrokenLink | None = None
    generation: int = -1
    fenced: int = -1  # newest generation that was ended: it is not launched any more
    ranks: list[SimRank] = field(default_factory=list)
    snapshot: int | None = None
    older: set[int] = field(default_factory=set)  # steps in the other slots
    sketch: SketchHeader | None = None
    verdict: MergedVerdict | None = None
    last_verification: Verification | None = None
    pinned: int | None = None  # a step that is kept until it is in storage
    flipped_at: int | None = None  # from this step on, its replica differs
    digests: dict[int, ReplicaDigest] = field(default_factory=dict)  # by step
    damaged: bool = False  # the part of the snapshot that all nodes share
    large: bool = False  # its snapshots are not verified when ranks stop
    restore: RestoreOrder | None = None
    copies: set[SnapshotCopy] = field(default_factory=set)
    parity_group: tuple[ParityMember, ...] = ()
    parity: HeldParity | None = None
    authors: dict[int, int] = field(default_factory=dict)  # for the checkers: the generation that has computed each step here
    gathered: int | None = None
    wiped: bool = False  # its memory was harmed since the last launch, perhaps after the coordinator chose a state
    fetching: FetchStatus | None = None
    reads: dict[str, float] = field(default_factory=dict)  # when it began to stage each checkpoint
    saving: SaveProgress | None = None
    moved_at: float = -math.inf  # when it last read or wrote bytes of a checkpoint
    stacks_of: float | None = None  # the request for stacks that it has answered

    @property
    def answers(self) -> bool:
        return not self.released and {self.made_at, self.back_at, self.unreachable_since, self.unplugged_since, self.lost_at} == {None}

    @property
    def living(self) -> bool:
        return any(rank.ended_at is None for rank in self.ranks)

    @property
    def has_processes(self) -> bool:
        return self.living or bool(self.stuck_until)

    @property
    def numbers(self) -> tuple[int, ...]:
        return self.spec.ranks_on(self.index)

    @property
    def steps(self) -> set[int]:
        return set() if self.snapshot is None else {self.snapshot, *self.older}

    @property
    def address(self) -> PeerAddress:
        return PeerAddress(self.node_id, self.incarnation, str(self.index))

    def dies(self, now: float, back_in: float) -> None:
        self.died_at, self.back_at = self.died_at if self.back_at else now, now + back_in
        self.ranks, self.reads, self.fetching, self.generation = [], {}, None, -1
        self.neighbors, self.silent_since, self.severed = {}, {}, None

    def vanishes(self, now: float) -> None:
        """It ends, and nothing is left on its node."""
        self.loses_memory()
        self.dies(now, 0.0)
        self.stuck_until = 0.0

    def loses_memory(self) -> None:
        """Its machine went away, or its shared memory was lost for good."""
        self.snapshot = self.pinned = self.gathered = self.parity = self.sketch = None
        self.copies, self.older, self.wiped = set(), set(), True
        self.authors = {}

    def release(self) -> None:
        if self.answers or self.lost_at is not None:
            self.released, self.ranks = True, []

    def take_snapshot(self, step: int) -> None:
        self.snapshot, self.older = step, {step - 1, self.pinned or 0} - {0}
        self.authors[step] = self.generation
        self.sketch = SketchHeader(step - 1, step, self.generation, self.spec.world_size, 0.5, self.last_verification)

    def replica_at(self, step: int) -> int:
        return self.index + 1 if self.flipped_at is not None and step >= self.flipped_at else 0

    def publish_digest(self, step: int) -> None:
        digest = self.digests.get(step) or ReplicaDigest(self.generation, step, self.replica_at(step))
        self.digests = dict([*self.digests.items(), (step, digest)][-3:])

    def compare(self, result: Verification) -> None:
        """Give the verdict of this generation's first step."""
        if self.verdict or self.restore is None or self.restore.source is Source.NONE:
            return
        step = self.sketch.step if self.sketch and self.sketch.base_step == self.restore.step else None
        self.last_verification = result if step else self.last_verification
        verdict = StepVerdict(self.generation, result if step else Verification.UNVERIFIED, step, "As simulated")
        self.verdict = MergedVerdict(verdict, self.numbers[0], len(self.numbers), len(self.numbers) if step else 0)

    def protect(self, step: int) -> None:
        covers = tuple(zip_longest(*(member.ranks for member in self.parity_group)))
        self.parity = HeldParity(step, self.spec.world_size, covers) if covers else None

    def regroup(self, spec: GroupSpec) -> None:
        if self.living or spec.nodes == self.spec.nodes:
            return
        if self.snapshot is not None and (spec.ranks_on(self.index), spec.world_size) != (self.numbers, self.spec.world_size):
            self.copies |= {SnapshotCopy(rank, self.snapshot, not self.damaged, self.spec.world_size) for rank in self.numbers}
            self.snapshot, self.older, self.sketch = None, set(), None
        self.spec, self.fetching, self.reads, self.gathered = spec, None, {}, None

    def fetch(self, generation: int, fetches: tuple[FetchPlan, ...], agents: Mapping[int, SimAgent]) -> None:
        """Take what is missing or damaged from the nodes that the order names, if they still have it."""
        if not (self.generation == generation > self.fenced and self.fetching == FetchStatus() and self.restore):
            return
        step, gather, has_own = self.restore.step, self.restore.world_size is not None, self.restore.step in self.steps
        if has_own and not self.damaged and not gather:
            self.fetching = FetchStatus(done=True)
            return
        if any(not node.answers for f in fetches for source in (*f.own, *f.shared)[:1] for node in _nodes(source, agents)):
            return  # it tries again, until an order names other sources
        own = has_own or all(_has(f.own, step, agents, False) or _rebuilds(f, step, agents) for f in fetches)
        if not (own and all(_has(f.shared, step, agents, True) for f in fetches if f.shared or not gather)):
            self.fetching = FetchStatus(problem="it is gone")
            return
        if gather:
            self.copies |= {SnapshotCopy(f.rank, step, bool(f.shared), self.restore.world_size or 0) for f in fetches}
            self.gathered = step
        else:
            self.snapshot, self.older, self.damaged = max(step, self.snapshot or 0), self.older | {step}, False
        self.fetching = FetchStatus(done=True, from_peers=True)

    @property
    def has_state(self) -> bool:
        """Whether its ranks would find the state that they are to restore."""
        if self.restore is None or self.restore.source not in (Source.MEMORY, Source.PEER) or self.wiped:
            return True
        if self.restore.world_size:
            return self.restore.step == self.gathered
        return not self.damaged and self.restore.step in self.steps

    def allow_restore(self) -> None:
        restore = self.restore
        assert restore is not None
        restored = restore.step if restore.source in (Source.MEMORY, Source.PEER) else 0
        self.authors = {step: author for step, author in self.authors.items() if step <= restored}
        self.snapshot = restore.step if restore.source in (Source.MEMORY, Source.PEER) and restore.world_size is None else None
        self.older, self.pinned = {step for step in self.older if step < (self.snapshot or 0)}, None
        self.copies, self.fetching = {copy for copy in self.copies if copy.step <= restore.step}, None
        if self.parity and (self.parity.step, self.parity.world_size) != (self.snapshot, self.spec.world_size):
            self.parity = None

    def advance(self, now: float) -> None:
        self.is_prepared |= now >= max(self.ready_at, self.storage.away_until)
        self.stuck_until = self.stuck_until if now < self.stuck_until else 0.0
        if self.made_at is not None and now >= self.made_at:
            self.made_at = None
        if self.unreachable_since is not None and self.lost_at is None and now - self.unreachable_since > NODE_LOST_S:
            self.lost_at = now
        if self.unplugged_since is not None and now - self.unplugged_since > LEADERLESS_S:
            self.dies(now, 0.0)
        if self.back_at is not None and now >= self.back_at and self.unreachable_since is None and self.unplugged_since is None:
            self.back_at, self.incarnation, self.ready_at = None, self.incarnation + 1, now + 0.5
        silent = [to for to, other in self.neighbors.items() if not (self.answers and other.answers and other.address == to)]
        self.silent_since = {to: self.silent_since.get(to, now) for to in silent}
        if self.living and (broken := self._broken(now)):
            self.severed = broken[0]
            self.stop(self.generation, now)

    def _broken(self, now: float) -> tuple[BrokenLink, ...]:
        return tuple(BrokenLink(to, now - since) for to, since in self.silent_since.items() if now - since >= self.network_s)

    def may_launch(self, generation: int, now: float) -> bool:
        return (
            generation > max(self.generation, self.fenced) and now >= max(self.ready_at, self.storage.away_until) and not self.has_processes
        )

    def launch(self, generation: int, restore: RestoreOrder, await_step: int, neighbors: list[SimAgent], now: float) -> None:
        self.generation, self.neighbors = generation, {other.address: other for other in neighbors if other is not self}
        self.restore, self.fetching = restore, FetchStatus()
        self.digests = {}
        self.flipped_at = self.flipped_at if self.replica_at(restore.step) else None
        self.wiped = self.wiped and not restore.pending
        self.killed_at = self.stacks_of = self.gathered = self.severed = self.verdict = None
        self.ranks = [SimRank(number, n, now, restore.step, await_step) for n, number in enumerate(self.numbers)]

    def stop(self, generation: int, now: float) -> None:
        self.fenced = max(self.fenced, generation)
        self.pinned = None if self.generation <= generation else self.pinned
        self.killed_at = now if self.generation <= generation and (self.living or self.killed_at is None) else self.killed_at
        for rank in self.ranks if self.generation <= generation else ():
            rank.end(now, signal=9, signaled_by_us=True)

    def status(self, now: float) -> AgentStatus:
        stopped = not self.living
        is_stuck = bool(self.stuck_until) and stopped and self.killed_at is not None
        if any(now < since + self.storage.read_s < math.inf for since in self.reads.values()):
            self.moved_at = now
        return AgentStatus(
            index=self.index,
            incarnation=str(self.incarnation),
            version=1,
            ready=self.is_prepared and now >= self.ready_at,
            problem=None,
            generation=self.generation,
            stopped=stopped,
            ranks=tuple(self._report(rank) for rank in self.ranks),
            own_snapshots=tuple(self._holding(rank, step) for rank in self.numbers for step in self.steps),
            sketches=(self.sketch,) if self.sketch and self.sketch.base_step in self.steps else (),
            verdict=self.verdict if self.ranks else None,
            replicas=tuple((digest, self.numbers) for digest in self.digests.values()),
            staged={url: None for url, since in self.reads.items() if now >= since + self.storage.read_s},
            saving=self.saving,
            transfer_idle_s=max(0.0, now - self.moved_at),
            storage=StorageStatus(AWAY, AWAY) if now < self.storage.away_until else StorageStatus(),
            stuck_pids=(100 + self.index,) if is_stuck else (),
            stuck_s=now - (self.killed_at or now) if is_stuck else 0.0,
            pinned={} if self.pinned is None else dict.fromkeys(self.numbers, self.pinned),
            metrics={},
            fenced_generation=self.fenced,
            copies=tuple(self.copies),
            parity=(self.parity,) if self.parity else (),
            active_nodes_hash=self.spec.active_nodes_hash if stopped else None,
            peer_address=self.address,
            broken_links=self._broken(now),
            network_s=self.network_s,
            severed_link=self.severed,
            fetch=self.fetching,
            at=now,
            seconds_since_report={rank.rank: now - (rank.step_at or rank.started_at) for rank in self.ranks},
            stacks_asked_at=self.stacks_of,
            stacks=tuple(_stacks(rank) for rank in self.ranks if rank.ended_at is None) if self.stacks_of is not None else (),
        )

    def _holding(self, rank: int, step: int) -> StoredSnapshot:
        generation = self.authors.get(step, self.generation)
        return StoredSnapshot(rank, step, generation, 0, False, self.large or not self.damaged, True, verified=not self.large)

    def _report(self, rank: SimRank) -> RankReport:
        ended = rank.ended_at is not None
        return RankReport(
            rank=rank.rank,
            node_index=self.index,
            node_id=self.node_id,
            local_rank=rank.local,
            generation=self.generation,
            pid=100 + rank.rank,
            state=RankState.EXITED if ended else RankState.RUNNING,
            phase=RankPhase.PAUSED if rank.paused_at else RankPhase.STEP,
            phase_at=rank.paused_at or rank.started_at,
            step=rank.step or None,
            step_at=rank.step_at,
            step_seconds=rank.step_s,
            recent_times=rank.recent_times,
            longest_pause=0.5,
            exit_code=rank.exit_code,
            signal=rank.signal,
            signaled_by_us=rank.signaled_by_us,
            reports_steps=True,
            restored=(rank.step or None) if rank.restored is None else rank.restored,
            restored_at=None if self.fetching else rank.started_at,
            first_step_at=rank.first_step_at,
            elastic=self.elastic,
            os_state="S" if not ended else None,
            started_at=rank.started_at,
            ended_at=rank.ended_at,
            new_step_at=rank.new_step_at,
            error=rank.error,
            nan_step=rank.nan_step,
            finite_step=rank.finite_step,
        )


def _nodes(source: LocalStateSource, agents: Mapping[int, SimAgent]) -> list[SimAgent]:
    if isinstance(source, SnapshotHolder):
        return [agents[source.node]]
    return [agents[int(port.token)] for port in (*source.holders, *dict(source.others).values())]


def _rebuilds(fetch: FetchPlan, step: int, agents: Mapping[int, SimAgent]) -> bool:
    """Whether each holder has the parity of its stripe, and can get the own parts of the other ranks in it."""

    def gives(rebuild: RebuildPlan, stripe: int) -> bool:
        holder = agents[int(rebuild.holders[stripe].token)]
        covers = holder.parity.covers if holder.answers and holder.parity and holder.parity.step == step else ()
        there = {rank for rank, port in rebuild.others if _has((SnapshotHolder(int(port.token), rank, port),), step, agents, False)}
        return any(len(r) == len(rebuild.holders) and r[stripe] == fetch.rank and set(r) <= {fetch.rank, None, *there} for r in covers)

    return any(all(gives(own, stripe) for stripe in range(len(own.holders))) for own in fetch.own if isinstance(own, RebuildPlan))


def is_one_history(lineup: Sequence[SimAgent], restore: RestoreOrder) -> bool:
    """Whether one generation has computed all snapshots of the step to restore."""
    step = restore.step
    holding = (agent for agent in lineup if step in agent.steps or any(copy.step == step for copy in agent.copies))
    return restore.source not in (Source.MEMORY, Source.PEER) or len({agent.authors.get(step) for agent in holding} - {None}) <= 1


def lacks_old_ranks(lineup: Sequence[SimAgent]) -> bool:
    """Whether the nodes of a resize from memory keep less than all old ranks together, or one lacks a shared part."""
    restore, per_node = lineup[0].restore, lineup[0].spec.resources.processes_per_node
    if restore is None or restore.source is not Source.PEER or restore.world_size is None or any(agent.wiped for agent in lineup):
        return False
    kept = [[c for c in agent.copies if (c.step, c.world_size) == (restore.step, restore.world_size)] for agent in lineup]
    lacks_shared = any(len({c.rank % per_node for c in copies if c.whole}) < per_node for copies in kept)
    return lacks_shared or len({c.rank for copies in kept for c in copies}) < restore.world_size


def _has(holders: tuple[LocalStateSource, ...], step: int, agents: Mapping[int, SimAgent], shared: bool) -> bool:
    def has(agent: SimAgent, rank: int) -> bool:
        in_slot = step in agent.steps and rank in agent.numbers and not (shared and agent.damaged)
        return in_slot or any((c.rank, c.step) == (rank, step) and (c.whole or not shared) for c in agent.copies)

    return any(
        agents[holder.node].answers and has(agents[holder.node], holder.rank) for holder in holders if isinstance(holder, SnapshotHolder)
    )


def _stacks(rank: SimRank) -> RankStacks:
    frames = STUCK if rank.hung else WAITS
    own = ProcessStack(100 + rank.rank, "S", frames, frames[-1], is_active=rank.spins, waits_for=KernelWait.LOCK)
    return RankStacks(rank.rank, own, (), "\n".join(frames))
