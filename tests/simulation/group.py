"""A simulated group: its ranks train, its faults happen, and each start, checkpoint and report is checked against what is true."""

import math
from collections.abc import Callable, Collection

from keepstep.protocol.report import StepTimes
from keepstep.protocol.verification import Verification
from tests.simulation.agents import (
    BUG,
    CUDA,
    GLOO,
    ILLEGAL_ACCESS,
    LEADERLESS_S,
    LEAK,
    NCCL,
    SimAgent,
    SimRank,
    is_one_history,
    lacks_old_ranks,
)
from tests.simulation.clock import Dice
from tests.simulation.coordinator import SimCoordinator
from tests.simulation.storage import AWAY, Storage
from workers.contract.agent_messages import FetchStatus, RestoreOrder
from workers.contract.group_spec import GroupSpec
from workers.contract.health import NodeFault
from workers.contract.messages import CheckpointRecord, GroupPhase, GroupReport, NodePlace

CHECKPOINT_EVERY = 20
SLOW_FENCE_S = 20.0  # some agents tolerate a silent link for this long
CRASH_AFTER = 6  # steps of a generation
ERRORS = {"dead gpu": CUDA, "dead port": NCCL, "no data": BUG, "bad address": ILLEGAL_ACCESS}  # the flaws that raise at each step


class SimGroup:
    def __init__(self, spec: GroupSpec, fence: int, now: float, dice: Dice, storage: Storage) -> None:
        self.spec, self.dice, self.storage = spec, dice, storage
        self.total = int(spec.command[1])
        self.rate = dice.between(1, 4)
        self.everyone: dict[int, SimAgent] = {}  # all agents that it ever had, by index
        self.elastic, self.sharded = "elastic" in spec.command, "sharded" in spec.command
        self.repeats_as = Verification.DIFFERS if dice.faults and self.rate > 3 else Verification.EXACT
        self.ranks_outlive_node = False
        self.flaws: dict[str | int, str] = {}  # "slow", "crash", "no fabric" or one of ERRORS, by node id or by rank
        self.shutdowns: dict[str, tuple[float, float]] = {}  # see ``SimCluster``
        self.broken_step: int | None = None  # the code after its ``run.step`` raises
        self.reports_nan = True  # False: only its checkpoints show it
        self.pause = (-1, 0)  # generation, step
        self.holds: Callable[[NodePlace], bool] = lambda place: True  # whether the database has this node for the attempt
        self.read_fault: Callable[[str], NodeFault | None] = lambda node: None  # asks its monitor now
        self.violations: list[str] = []
        self.silent_until = 0.0
        self.made_at = self.trained_at = now
        self.over_at: float | None = None
        self.grace_s: float | None = None  # of the server's newest request to end
        self.may_drop_state = False  # the server has asked for an end that cannot wait
        self.requested = 0  # the step of a checkpoint that the ranks were asked for
        self.watch: Callable[[SimGroup, bool], None] = lambda group, acted: None  # called before and after the orders of a new decision
        self.orders = "done"  # or for the agents: lost, late, twice
        self._launched = spec  # with the nodes on which ranks have started last
        self.coordinator = SimCoordinator(self, fence, now)
        self.report = self.coordinator.report(now)
        self.history: list[GroupReport] = []

    @property
    def key(self) -> tuple[str, int]:
        return (self.spec.job_id, self.spec.attempt)

    @property
    def placed(self) -> bool:
        return bool(self.everyone)

    def place(self, places: tuple[NodePlace, ...], now: float, is_reserve: bool = False) -> None:
        made_at = now + self.dice.between(0, 3)
        for p in places:
            ready_at, network_s = made_at + self.dice.between(0.1, 5), SLOW_FENCE_S if self.dice.fault(0.3) else 2.5
            agent = SimAgent(p.index, p.node_id, self._launched, self.storage, ready_at, made_at, network_s, self.elastic)
            agent.is_reserve = is_reserve
            agent = self.everyone.setdefault(p.index, agent)
            is_harmless = is_reserve or self.grace_s is not None  # the removal of an ending group frees what a late call holds
            self._check("a reserve that has ended gets no placement group", is_harmless or not (agent.is_reserve and agent.released))
            agent.is_reserve &= is_reserve

    @property
    def agents(self) -> list[SimAgent]:
        """Those on which ranks have started last, or will start first."""
        return [self.everyone[index] for index in self._launched.active_indexes] if self.everyone else []

    @property
    def running(self) -> list[SimAgent]:
        return [agent for agent in self.everyone.values() if not agent.released]

    @property
    def reserved(self) -> list[SimAgent]:
        """Those whose nodes the group holds."""
        return [agent for agent in self.running if not agent.is_reserve]

    @property
    def ranks(self) -> list[SimRank]:
        return [rank for agent in self.agents for rank in agent.ranks]

    @property
    def is_asked_to_pause(self) -> bool:
        return self.pause[0] == self.agents[0].generation

    def answers(self, now: float) -> bool:
        return self.coordinator.is_alive and now >= self.silent_until

    def advance(self, now: float, moment_s: float) -> None:
        while self.trained_at < now:
            moment = min(now, self.trained_at + moment_s)
            self._train(moment - self.trained_at, moment)
            self.trained_at = moment
            for agent in self.running:
                agent.advance(moment)
            self.coordinator.advance(moment)

    def _check(self, rule: str, holds: object, detail: object = "") -> None:
        if not holds:
            self.violations.append(f"{rule}: {self.key}, {detail}")

    # ranks

    def _train(self, seconds: float, now: float) -> None:
        ranks = self.ranks
        generations = {agent.generation for agent in self.agents}
        if len(ranks) < self._launched.world_size or len(generations) > 1 or any(r.hung and r.ended_at is None for r in ranks):
            return
        if len(self.agents) > 1 and any(agent.unplugged_since for agent in self.agents):
            return
        if any(rank.ended_at is not None for rank in ranks):
            if any(rank.exit_code != 0 for rank in ranks):
                for rank in ranks:
                    rank.end(now, exit_code=1, error=GLOO)
            return
        if any(rank.paused_at for rank in ranks) or any(agent.fetching for agent in self.agents):
            return
        if self._show_flaws(now):
            return
        before = min(rank.step for rank in ranks)
        after = min(self.total, before + max(1, int(seconds * self.rate)))
        if self.broken_step is not None and before < self.broken_step:
            after = min(after, self.broken_step)
        self._follow_nan(before, after)
        for rank in ranks:
            rank.reach(after, now)
        self.storage.logs.add(self.spec, self.agents[0].generation, after)
        for agent in self.agents:
            agent.compare(self.repeats_as)
        reached = max(before, *(agent.restore.step for agent in self.agents if agent.restore))
        for agent in self.agents if after > reached else ():
            agent.take_snapshot(after)
            agent.damaged, agent.large, agent.wiped = False, self.sharded, False
            agent.protect(after)
        pins = [step for step in range(reached + 1, after + 1) if step % CHECKPOINT_EVERY == 0 or step == self.requested]
        for agent in self.agents:
            agent.pinned = agent.pinned or next(iter(pins), None)
            if agent.pinned in pins:
                agent.publish_digest(agent.pinned)
            if after >= self.total:
                agent.publish_digest(after)
        if after == self.broken_step:
            ranks[0].end(now, exit_code=1, error=BUG)
        elif after >= self.total:
            for rank in ranks:
                rank.end(now, exit_code=0)
        elif self.pause[0] in generations and after >= self.pause[1]:
            for rank in ranks:
                rank.paused_at = now
            for agent in self.agents:
                agent.pinned = agent.pinned or after

    def _show_flaws(self, now: float) -> bool:
        """Return whether a flaw prevents the step. A slow rank shows only in the step times."""
        flaws = [(rank, self.flaws.get(agent.node_id) or self.flaws.get(rank.rank)) for agent in self.agents for rank in agent.ranks]
        step_s = 1.5 if any(flaw == "slow" for _, flaw in flaws) else 0.5
        for rank, flaw in flaws:
            waits_s = 0.0 if flaw == "slow" else step_s - 0.5
            rank.step_s, rank.recent_times = step_s, StepTimes(100, 100 * step_s, 0.0, 100 * waits_s) if self.flaws else None
            if flaw == "no fabric":  # all wait in a collective
                return True
            if flaw in ERRORS:
                rank.end(now, exit_code=1, error=ERRORS[flaw])
                return True
            if flaw == "crash" and rank.step >= rank.await_step + CRASH_AFTER:
                rank.end(now, signal=11)
                return True
        return False

    def _follow_nan(self, before: int, after: int) -> None:
        job_id, nan_steps, restore = self.spec.job_id, self.storage.nan_steps, self.agents[0].restore
        if restore and self.ranks[0].first_step_at is None:
            if any(c.ruined and c.url == restore.url for c in self.storage.found(job_id)):
                nan_steps[job_id] = restore.step
            elif restore.step < nan_steps.get(job_id, 0):
                del nan_steps[job_id]
            for rollback in self.report.protection.rollbacks[-1:] if job_id in nan_steps else ():
                self._check("an abandoned state is never restored", rollback.is_done or restore.step < rollback.bad_step, restore)
        if self.reports_nan and after >= nan_steps.get(job_id, math.inf):
            for rank in self.ranks:
                rank.nan_step = rank.nan_step or max(nan_steps[job_id], before)

    def gets_nan(self) -> None:
        """Its next step ruins the weights, but not when it is repeated."""
        if self.ranks and all(rank.new_step_at and rank.ended_at is None for rank in self.ranks):
            self.storage.nan_steps.setdefault(self.spec.job_id, self.ranks[0].step + 1)

    def restores_weights(self) -> None:
        """The script undoes its NaN."""
        del self.storage.nan_steps[self.spec.job_id]
        for rank in self.ranks:
            rank.finite_step = rank.step

    # what its coordinator does

    def launch(self, agent: SimAgent, spec: GroupSpec, generation: int, restore: RestoreOrder, await_step: int, now: float) -> None:
        """Start the ranks of one node. ``spec`` has all nodes of that start."""
        self._launched, resources, size = spec, spec.resources, len(spec.nodes)
        others = [a for a in self.everyone.values() if a is not agent]
        may_shrink = self.elastic or self.report.started_at is None  # only a start shows what the script allows
        rules = {
            "never two live copies of a rank": not any(
                (a.living and a.generation != generation) or (a.ghosts_until > now and a.index not in spec.active_indexes) for a in others
            ),
            "a state has one history": is_one_history(self.agents, restore),
            "agents agree on the lineup": agent.spec.nodes == spec.nodes,
            "ranks run only on saved nodes": self.holds(NodePlace(agent.index, agent.node_id)),
            "a reserve runs no ranks": not agent.is_reserve,
            "a job has one agent per node": len({place.node_id for place in spec.nodes}) == size,
            "a job shrinks only as far as allowed": size >= ((may_shrink and resources.min_nodes) or resources.nodes),
            "a job never grows beyond its spec": size <= resources.nodes,
        }
        for rule, holds in rules.items():
            self._check(rule, holds, (agent.node_id, restore))
        self.storage.logs.launch(spec, generation, restore)
        agent.launch(generation, restore, await_step, [self.everyone[spec.neighbor(agent.index, side)] for side in (1, -1)], now)
        if not restore.pending:
            self.allow_restore(agent)

    def allow_restore(self, agent: SimAgent) -> None:
        waiting = [a for a in self.agents if a.generation == agent.generation and a.fetching]
        lacks_state = not all(a.has_state for a in waiting) or (len(waiting) == len(self.agents) and lacks_old_ranks(waiting))
        self._check("ranks restore only when all nodes have the state", not lacks_state, agent.restore)
        agent.allow_restore()

    def describe_checkpoint(self, generation: int, step: int, now: float) -> CheckpointRecord:
        url, write_s = f"{self.spec.storage_url}/{step}.{self.spec.attempt}.{generation}", 0.1 + self.storage.write_s
        is_nan = step >= self.storage.nan_steps.get(self.spec.job_id, math.inf)
        return CheckpointRecord(*self.key, generation, step, url, 1, 1, self.spec.world_size, now, write_s, ruined=is_nan)

    def commit(self, record: CheckpointRecord, writers: Collection[SimAgent]) -> CheckpointRecord:
        """Store a checkpoint. It already exists if a coordinator died before it could report the commit."""
        digests = [agent.digests[record.step] for agent in writers if record.step in agent.digests]
        is_mixed = len({digest.value for digest in digests}) > 1
        has_right_size = self.elastic or len(self.agents) == self.spec.resources.nodes
        self._check("a checkpoint never mixes replicas", not is_mixed, record)
        self._check("a script that needs all nodes saves nothing on fewer", has_right_size, record)
        return self.storage.commits.setdefault(record.job_id, {}).setdefault(record.url, record)

    def remove_checkpoints(self, urls: Collection[str]) -> None:
        for newest in self.storage.list_good(self.spec.job_id)[:1]:
            self._check("the last good state is never deleted", newest.url not in urls, newest)
        for url in urls:
            self.storage.commits[self.spec.job_id].pop(url, None)

    def publish(self, report: GroupReport, now: float) -> None:
        # If a coordinator dies before it has saved the end, its successor ends the group again, and later.
        is_same_end = self.report.phase is GroupPhase.ENDED and self.report.timesheet.settled == report.timesheet.settled
        if report.phase is GroupPhase.ENDED and not is_same_end:
            self.over_at = now
            self._check("storage that is away costs no state", self.may_drop_state or AWAY not in (report.unsaved or ""))
            self._check("every recovery gets a verdict", all(each.verification for each in report.incidents if each.recovered_at))
        if report.version != self.report.version:
            self.history = [*self.history[-20:], self.report]
        self.report = report

    # what happens to it

    def rank_fails(self, how: str, now: float) -> None:
        """``how``: kill, bug or hang."""
        living = [rank for rank in self.ranks if rank.ended_at is None]
        if not living:
            return
        rank = self.dice.random.choice(living)
        if how == "hang":
            rank.hung = True
        elif how == "bug":
            rank.end(now, exit_code=1, error=BUG)
        else:
            rank.end(now, signal=9)

    def process_dies(self, which: str, now: float) -> None:
        """``which``: rank, agent or coordinator."""
        if which == "rank":
            self.rank_fails("kill", now)
        else:
            {"agent": self.agent_dies, "coordinator": self.coordinator.dies}[which](now, 2.0)

    def leaks(self, now: float) -> None:
        """A rank runs out of memory after it has gained a step."""
        if self.ranks and all(rank.new_step_at for rank in self.ranks):
            self.ranks[-1].end(now, exit_code=1, error=LEAK)

    def rank_gets_stuck(self, position: int, until: float = math.inf) -> None:
        """A rank of that node hangs in the GPU driver."""
        agent = self.agents[position]
        if agent.living:
            agent.ranks[0].hung, agent.stuck_until = True, until

    def bit_flips(self, position: int) -> None:
        if len(self.agents) > 1 and (agent := self.agents[position]).ranks:
            agent.flipped_at = agent.flipped_at or agent.ranks[0].step + 1

    def memory_fails(self, how: str) -> None:
        """``how``: wipe or damage."""
        if self.agents:
            agent = self.dice.random.choice(self.agents)
            if how == "wipe":
                agent.loses_memory()
            else:
                agent.damaged, agent.wiped = True, agent.wiped or not agent.large or agent.fetching != FetchStatus()

    def agent_dies(self, now: float, back_in: float) -> None:
        if self.agents:
            self.dice.random.choice(self.running).dies(now, back_in)

    def node_is(self, node_id: str, down: bool, unplugged: bool, now: float) -> float:
        """Return until when ranks still run on a node that has just gone down; 0 if none do."""
        until = 0.0
        for agent in (agent for agent in self.everyone.values() if agent.node_id == node_id):
            has_power = agent.unplugged_since is not None
            agent.unplugged_since = (agent.unplugged_since or now) if unplugged else None
            if down == (agent.unreachable_since is not None):
                continue
            agent.unreachable_since, agent.ghosts_until = now if down else None, 0.0
            if down and agent.living and self.ranks_outlive_node:
                fences_at = min(agent.silent_since.values(), default=self.trained_at) + agent.network_s if agent.neighbors else math.inf
                until = agent.ghosts_until = min(now + LEADERLESS_S, fences_at)
            if down and has_power:
                agent.dies(now, 0.0)
            elif down:
                agent.vanishes(now)
        return until
