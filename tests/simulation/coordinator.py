"""The harness that runs the real coordinator's rules in a simulated group, as ``workers.coordinator.actor`` does on Ray.

Only this file knows the coordinator's state, observations and actions. It translates, and checks nothing: the rest of the simulation
sees the reports that it publishes, and what its orders do to agents and storage.
"""

import math
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from tests.simulation.agents import SimAgent
from tests.simulation.storage import AWAY
from workers.contract.agent_messages import AgentStatus, CatalogEntry, OutputsResult
from workers.contract.group_spec import Assignment, GroupSpec
from workers.contract.messages import GroupReport, SaveProgress
from workers.coordinator.agents import TAKE_OVER_S
from workers.coordinator.decision_loop import CoordinatorCore, begin_term
from workers.coordinator.peer_addresses import covered_members
from workers.policy.checkpointing import committing_generation
from workers.policy.lost_nodes import RANKS_END_S
from workers.policy.model import actions as orders
from workers.policy.model.group import SavedGroup
from workers.policy.model.group_phase import describe_phase
from workers.policy.model.observation import AgentObservation, GroupObservation, HealthReading, NodeShutdown
from workers.policy.restore_plan import plan_fetches

if TYPE_CHECKING:
    from tests.simulation.group import SimGroup

LATE_S = 6.0
TASK_S = 2.0  # at most, beside the time of the storage
SHARE_BYTES = 10**9  # of each node in a checkpoint


class SimCoordinator:
    def __init__(self, group: SimGroup, fence: int, now: float) -> None:
        self._group, self._storage, self._fence = group, group.storage, fence
        self._saved: SavedGroup | None = None
        self._saving: SavedGroup | None = None  # on its way to the store
        self._start(now)

    def _start(self, now: float) -> None:
        self._core = CoordinatorCore(self._group.spec, self._fence, now)
        self._saved = begin_term(self._core.group, self._saved, now)
        self._core.take_over(self._saved)
        self._back_at: float | None = None
        self._heard: dict[int, tuple[AgentStatus, float]] = {}
        self._catalog: tuple[CatalogEntry, ...] | None = None
        self._health: HealthReading | None = None
        self._past_generation = -1  # as of the last listing
        self._late: list[tuple[float, Callable[[float], None]]] = []  # agents refuse those of an old term
        self._tasks: dict[orders.CheckpointTask, float] = {}  # when each begins to use the storage
        self._last_orders: set[type] = set()

    # for the server

    def follow_server(self, fence: int) -> None:
        self._core.follow_server(fence)

    def assign(self, assignment: Assignment, now: float) -> None:
        self._core.assign(assignment, now)

    @property
    def revision(self) -> int:
        return self._core.revision

    def report(self, now: float) -> GroupReport:
        return self._core.report(self._observe(now), now, stored=True)

    # life and death

    @property
    def is_alive(self) -> bool:
        return self._back_at is None

    def dies(self, now: float, back_in: float, forgets: bool = False) -> None:
        """``forgets``: before it has saved its newest decision."""
        self._back_at = now + back_in
        if self._group.dice.fault(0.5):  # tasks that are almost done still take effect
            self._advance_tasks(now + TASK_S)
        self._tasks = {}
        self._saving = None if forgets else self._saving
        self._finish_saving()

    def _take_over(self, waited_s: float, now: float) -> None:
        if waited_s >= TAKE_OVER_S or all(agent.answers or agent.lost_at is not None for agent in self._group.reserved):
            self._start(now)

    def _finish_saving(self) -> None:
        self._saved, self._saving = self._saving or self._saved, None

    # decisions

    def advance(self, now: float) -> None:
        while self._late and self._late[0][0] <= now:
            self._late.pop(0)[1](now)
        if self._back_at is not None and now >= self._back_at:
            self._take_over(now - self._back_at, now)
        if self.is_alive and (self._group.placed or self._core.end_request):
            results = self._advance_tasks(now)
            for _ in range(4):
                if not self._decide(results, now):
                    break
                results = ()
        elif self.is_alive:  # its placement group has no room yet
            self._group.publish(self.report(now), now)

    def _decide(self, results: tuple[orders.TaskResult, ...], now: float) -> bool:
        """Return whether to decide again at once."""
        group, core = self._group, self._core
        before, seen = core.group, self._observe(now, results)
        decision, self._saving = core.decide(seen, now)
        is_current = (core.group.members, core.group.generation.number) == (before.members, before.generation.number)
        group.publish(core.report(seen, now, stored=True) if is_current else self.report(now), now)
        kinds = set(map(type, decision.actions))
        is_news = describe_phase(core.group) != describe_phase(before) or bool(kinds - self._last_orders)
        self._last_orders = kinds
        if is_news:
            group.watch(group, False)
        if not self.is_alive:
            return False
        self._finish_saving()
        for action in decision.actions:
            self._send(action, now)
        if is_news:
            group.watch(group, True)
        return is_news and self.is_alive

    def _observe(self, now: float, results: tuple[orders.TaskResult, ...] = ()) -> GroupObservation:
        group, state = self._group, self._core.group
        members = tuple(self._poll(group.everyone[place.index], now) for place in state.members) if group.placed else ()
        return GroupObservation(
            members[: len(state.spec.nodes)],
            self._catalog,
            inactive_agents=members[len(state.spec.nodes) :],
            past_generation=self._past_generation,
            tasks=frozenset(self._tasks),
            task_results=results,
            released=frozenset(index for index, agent in group.everyone.items() if agent.released),
            outputs=OutputsResult(state.generation.number),
            health=self._health,
            shutdowns={node: NodeShutdown(since, deadline, node == "head") for node, (since, deadline) in group.shutdowns.items()},
        )

    def _poll(self, agent: SimAgent, now: float) -> AgentObservation:
        if agent.answers:
            self._heard[agent.index] = agent.status(now), now
        status, heard_at = self._heard.get(agent.index, (None, None))
        missing_since = (
            (agent.unreachable_since or agent.unplugged_since or (agent.back_at and agent.died_at)) if agent.made_at is None else now
        )
        ended_by = now if agent.released else None
        if agent.lost_at is not None:
            ended_by = agent.lost_at + RANKS_END_S * self._group.ranks_outlive_node
        is_unplugged = agent.unplugged_since is not None
        died = agent.back_at is not None and not is_unplugged
        return AgentObservation(agent.index, status, missing_since, died, ended_by is not None, is_unplugged, heard_at, ended_by)

    # orders

    def _reach(self, nodes: Collection[int]) -> list[SimAgent]:
        return [agent for agent in map(self._group.everyone.get, nodes) if agent and agent.answers]

    def _send(self, action: orders.CoordinatorAction, now: float) -> None:
        spec, fate = self._core.group.spec, self._group.orders

        def arrive(at: float) -> None:
            self._do(action, spec, at)

        if fate == "late":
            self._late.append((now + LATE_S, arrive))
        elif fate != "lost":
            arrive(now)
        if fate == "twice":
            arrive(now)

    def _do(self, action: orders.CoordinatorAction, spec: GroupSpec, now: float) -> None:
        """``spec`` has the active nodes at the time of the order."""
        group, state, reachable = self._group, self._core.group, self._reach(spec.active_indexes)
        match action:
            case orders.LaunchGeneration(generation, restore, await_step):
                self._catalog = None
                parity_groups = covered_members(spec, [group.everyone[index].address for index in spec.active_indexes])
                for agent in reachable:
                    if agent.may_launch(generation, now):
                        agent.parity_group = parity_groups[spec.active_indexes.index(agent.index)]
                        group.launch(agent, spec, generation, restore, await_step, now)
            case orders.FetchState(generation):
                plan = plan_fetches(state, self._observe(now)) if generation == state.generation.number else {}
                for agent in reachable:
                    if agent.index in plan and not group.dice.fault(0.2):  # else the order is lost
                        agent.fetch(generation, plan[agent.index], group.everyone)
            case orders.PauseRanks(generation, step):
                group.pause = (generation, step)
            case orders.ChangeActiveNodes():
                for agent in self._reach([each.index for each in group.reserved]):
                    agent.regroup(state.spec)
            case orders.ReleaseNode(place):
                group.everyone[place.index].release()
            case orders.ReadHealth(generation):
                faults = {agent.index: group.read_fault(agent.node_id) for agent in reachable}
                self._health = HealthReading(generation, {index: fault for index, fault in faults.items() if fault})
            case orders.ReadCatalog():
                self._catalog = self._list_checkpoints() if now >= self._storage.away_until else None
                if self._catalog is not None:
                    self._past_generation = self._storage.newest_generation(*group.key)
            case orders.RequestCheckpoint(step):
                group.requested = step
            case _ if isinstance(action, orders.CheckpointTask):
                self._tasks.setdefault(action, now + group.dice.between(0, TASK_S))
            case _:
                for agent in reachable:
                    self._tell(agent, action, now)

    def _tell(self, agent: SimAgent, order: orders.CoordinatorAction, now: float) -> None:
        dice = self._group.dice
        match order:
            case orders.StopRanks(generation):
                agent.stop(generation, now)
            case orders.TerminateRanks():
                for rank in agent.ranks:
                    if dice.random.random() < 0.5:
                        rank.end(now, signal=15, signaled_by_us=True)
            case orders.TakeStacks(asked_at) if not dice.fault(0.2):  # a process that cannot be read must not hold up the recovery
                agent.stacks_of = asked_at
            case orders.StageCheckpoint(url):
                agent.reads.setdefault(url, now)
            case orders.UnstageCheckpoints():
                agent.reads.clear()
            case orders.AllowRestore(generation) if agent.generation == generation > agent.fenced and agent.fetching:
                self._group.allow_restore(agent)
            case orders.UnpinSnapshots(steps) if agent.pinned in steps:
                agent.pinned = None

    # storage

    def _list_checkpoints(self) -> tuple[CatalogEntry, ...]:
        """As ``read_catalog``: its own checkpoints; if there are none or only abandoned ones, those of the job that it starts from."""
        own, origin = self._storage.found(self._group.spec.job_id), self._group.spec.origin
        if origin is None or not all(map(self._core.group.has_abandoned, own)):
            return own
        return tuple(c for c in self._storage.found(origin.job_id) if c.step <= origin.step)

    def _advance_tasks(self, now: float) -> tuple[orders.TaskResult, ...]:
        for agent in self._group.everyone.values():
            agent.saving = None
        results = {task: self._work(task, now - at, now) for task, at in self._tasks.items() if at <= now}
        self._tasks = {task: at for task, at in self._tasks.items() if results.get(task) is None}
        return tuple(filter(None, results.values()))

    def _work(self, task: orders.CheckpointTask, for_s: float, now: float) -> orders.TaskResult | None:
        """Return None while the task goes on."""
        group, storage = self._group, self._storage
        absent = task.absent if isinstance(task, orders.SaveCheckpoint) else ()
        agents = [group.everyone[index] for index in self._core.group.spec.active_indexes if index not in absent]
        match task:
            case orders.NameDifference():
                return orders.DifferenceNamed(" in model/weight")
            case orders.VerifyCheckpoint():
                for agent in agents if storage.read_s < math.inf else ():
                    agent.moved_at = now
                found = storage.found(group.spec.job_id)
                return orders.CheckpointVerified(task, None, 0.1 + storage.read_s, found) if for_s >= storage.read_s else None
            case orders.PruneCheckpoints(urls):
                group.remove_checkpoints(urls)
                return orders.CheckpointsPruned(urls, ())
            case _ if not all(agent.answers for agent in agents):
                return orders.TaskFailed(task, "an agent is away", agent_died=True)
        return self._save(task, agents, for_s, now)

    def _save(self, task: orders.SaveCheckpoint, writers: list[SimAgent], for_s: float, now: float) -> orders.TaskResult | None:
        group, storage, spec = self._group, self._storage, self._group.spec
        if task.generation != committing_generation(self._core.group):
            return orders.TaskFailed(task, "its generation has ended", unwanted=True)
        if now < storage.away_until:
            return orders.TaskFailed(task, AWAY, storage_away=True)
        if for_s < storage.write_s:
            for agent in writers:
                agent.saving = SaveProgress(task.step, int(SHARE_BYTES * for_s / storage.write_s), SHARE_BYTES)
                agent.moved_at = now if storage.write_s < math.inf else agent.moved_at
            return None
        if group.dice.fault(0.1) or spec.job_id in storage.full:
            return orders.TaskFailed(task, "storage is full")
        record = group.describe_checkpoint(task.generation, task.step, now)
        return orders.CheckpointSaved(group.commit(record, writers))
