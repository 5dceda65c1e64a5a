"""A simulated group: its agents, and the real coordinator's ``CoordinatorCore``, which decides, saves, routes orders, reports and takes
over.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial

from keepstep.protocol.report import StepTimes
from keepstep.protocol.verification import Verification
from tests.simulation.agents import BUG, GLOO, LEADERLESS_S, LEAK, SimAgent, SimRank, lacks_old_ranks
from tests.simulation.checkpoint_tasks import AWAY, SimTasks, Storage
from tests.simulation.clock import Dice
from tests.simulation.kept import is_one_history, uses_inheritance
from workers.contract.agent_messages import CatalogEntry, FetchStatus, LossRise, OutputsResult, StorageStatus
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import GroupReport, NodePlace
from workers.coordinator.decision_loop import KEEPERS, CoordinatorCore, FollowsState, takeover_timeout_s
from workers.policy.checkpoints.checkpointing import committing_generation
from workers.policy.membership.parity_groups import covered_members
from workers.policy.model.actions import (
    AllowRestore,
    ChangeActiveNodes,
    CoordinatorAction,
    DropSnapshots,
    FetchState,
    LaunchGeneration,
    PauseRanks,
    ReadCatalog,
    ReleaseNode,
    StageCheckpoint,
    StopRanks,
    TakeStacks,
    TerminateRanks,
    UnstageCheckpoints,
)
from workers.policy.model.checkpoint_actions import (
    CheckpointTask,
    PruneCheckpoints,
    RequestCheckpoint,
    SaveCheckpoint,
    SeparateReplicas,
    UnpinSnapshots,
)
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.observation import GroupObservation, NodeShutdown
from workers.policy.model.saved_group import FollowResponse, SavedGroup, StateStamp
from workers.policy.snapshots.restore_plan import plan_fetches

CHECKPOINT_EVERY = 20
LATE_S = 6.0
RISE_STEPS = 10  # until a high loss counts as lasting
CRASH_AFTER = 6  # steps of a generation


class SimGroup:
    def __init__(self, spec: GroupSpec, fence: int, now: float, dice: Dice, storage: Storage) -> None:
        self.spec, self.dice, self.storage = spec, dice, storage
        self.total = int(spec.command[1])
        self.rate = dice.between(1, 4)
        self.everyone: dict[int, SimAgent] = {}  # all agents that it ever had, by index
        self.elastic, self.sharded = "elastic" in spec.command, "sharded" in spec.command
        self.repeats_as = Verification.DIFFERS if dice.faults and self.rate > 3 else Verification.EXACT
        self.ranks_outlive_node = False
        self.flaws: dict[str | int, str] = {}  # "slow" or "crash", by node id or by rank
        self.shutdowns: dict[str, NodeShutdown] = {}
        self.broken_step: int | None = None  # the code after its ``run.step`` raises
        self.broken_signal: int | None = None  # or dies of this
        self.data_away_until = 0.0
        self.reports_nan = True  # False: only its checkpoints show it
        self.pause = (-1, 0)  # generation, step
        self.holds: Callable[[NodePlace], bool] = lambda place: True  # whether the database has this node for the attempt
        self.violations: list[str] = []
        self.coordinator_back_at: float | None = None
        self.silent_until = 0.0
        self.made_at = self.trained_at = now
        self.over_at: float | None = None
        self.catalog: tuple[CatalogEntry, ...] | None = None
        self.past_generation = -1  # as of the last listing
        self.tasks = SimTasks(spec, dice, storage)
        self.requested = 0  # the step of a checkpoint that the ranks were asked for
        self.watch: Callable[[SimGroup, bool], None] = lambda group, acted: None  # called before and after what follows from a decision
        self.orders = "done"  # or for the agents: lost, late, twice
        self.late: list[tuple[float, Callable[[float], None]]] = []
        self.keepers = 2 if dice.faults and dice.fault(0.5) else KEEPERS  # with 2, small groups act as large ones
        self._new_shell = partial(CoordinatorCore, spec, fence, keepers=self.keepers)
        self.shell = self._new_shell(now)
        self.shell.take_over((), now)
        self._saving: tuple[SavedGroup, Collection[int]] | None = None  # on its way to these keepers
        self.report = self.shell.report(self._seen(now), now)
        self.history: list[GroupReport] = []

    @property
    def group(self) -> Group:
        return self.shell.group

    @property
    def key(self) -> tuple[str, int]:
        return (self.spec.job_id, self.spec.attempt)

    @property
    def placed(self) -> bool:
        return bool(self.everyone)

    def place(self, places: tuple[NodePlace, ...], now: float) -> None:
        made_at = now + self.dice.between(0, 3)
        for p in places:
            ready_at, network_s = made_at + self.dice.between(0.1, 5), 20.0 if self.dice.fault(0.3) else 2.5
            self.everyone.setdefault(p.index, SimAgent(p.index, p.node_id, self.group.spec, ready_at, made_at, network_s, self.elastic))

    @property
    def agents(self) -> list[SimAgent]:
        """Those of the active nodes."""
        return [self.everyone[index] for index in self.group.spec.active_indexes] if self.everyone else []

    @property
    def reserved(self) -> list[SimAgent]:
        return [agent for agent in self.everyone.values() if not agent.released]

    @property
    def ranks(self) -> list[SimRank]:
        return [rank for agent in self.agents for rank in agent.ranks]

    def advance(self, now: float) -> None:
        """Lets the time until ``now`` pass, in moments of a second."""
        while self.trained_at < now:
            moment = min(now, self.trained_at + 1.0)
            self._train(moment - self.trained_at, moment)
            self.trained_at = moment
            for agent in self.reserved:
                agent.advance(moment, self.ranks_outlive_node)
            due, self.late = [late for late in self.late if late[0] <= moment], [late for late in self.late if late[0] > moment]
            for _, arrive in due:
                arrive(moment)
            if self.coordinator:
                self.tasks.advance(self.agents, moment)
            self._coordinate(moment)

    # ranks

    def _train(self, seconds: float, now: float) -> None:
        ranks = self.ranks
        generations = {agent.generation for agent in self.agents}
        if len(ranks) < self.group.spec.world_size or len(generations) > 1 or any(r.hung and r.ended_at is None for r in ranks):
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
        stop_at = self.group.spec.stop_at or math.inf
        after = int(min(after, max(before + 1, stop_at)))
        if self.broken_step is not None and before < self.broken_step:
            after = min(after, self.broken_step)
        self._follow_nan(before, after)
        for rank in ranks:
            rank.reach(after, now)
        self.storage.logs.add(self.spec, self.agents[0].generation, after, now)
        for agent in self.agents:
            agent.compare(self.repeats_as)
        reached = max(before, *(agent.restore.reached_step for agent in self.agents if agent.restore))
        for agent in self.agents if after > reached else ():
            agent.take_snapshot(after)
            agent.damaged, agent.received = False, None if self.sharded else after
            agent.large, agent.wiped = self.sharded, False
            if self.sharded:
                agent.protect(after)
        pins = [step for step in range(reached + 1, after + 1) if step % CHECKPOINT_EVERY == 0 or step == self.requested]
        for agent in self.agents:
            agent.pinned = agent.pinned or next(iter(pins), None)
            if agent.pinned in pins:
                agent.publish_digest(agent.pinned)
            if after >= self.total:
                agent.publish_digest(after)
        if after == self.broken_step and self.broken_signal:
            ranks[0].end(now, signal=self.broken_signal)
        elif after == self.broken_step:
            ranks[0].end(now, exit_code=1, error=BUG)
        elif after >= self.total:
            for rank in ranks:
                rank.end(now, exit_code=0)
        elif after >= stop_at or (self.pause[0] in generations and after >= self.pause[1]):
            for rank in ranks:
                rank.paused_at = now
            for agent in self.agents:
                agent.pinned = agent.pinned or after

    def _show_flaws(self, now: float) -> bool:
        """Return whether a rank has crashed. A slow one shows only in the step times."""
        flaws = [(rank, self.flaws.get(agent.node_id) or self.flaws.get(rank.rank)) for agent in self.agents for rank in agent.ranks]
        step_s = 1.5 if any(flaw == "slow" for _, flaw in flaws) else 0.5
        for rank, flaw in flaws:
            waits_s = 0.0 if flaw == "slow" else step_s - 0.5
            rank.step_s, rank.recent_times = step_s, StepTimes(100, 100 * step_s, 0.0, 100 * waits_s) if self.flaws else None
            if now < self.data_away_until:
                rank.end(now, exit_code=1, error=BUG)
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
            elif restore.reached_step < nan_steps.get(job_id, 0):
                del nan_steps[job_id]
            if job_id in nan_steps and self.group.is_rolling_back and restore.step >= self.group.protection.rollbacks[-1].bad_step:
                self.violations.append(f"an abandoned state is never restored: {self.key}, {restore}")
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

    def _check_prune(self, urls: tuple[str, ...]) -> None:
        good = self.storage.list_good(self.spec.job_id, self.group.protection.rollbacks)
        needed = good[:1]
        if (rise := self.agents[-1].rise) and self.group.event_log.last_rise == (rise.generation, rise.bad_step):
            needed += [c for c in good if c.step <= rise.good_step][:1]
        self.violations += [f"the last good state is never deleted: {c.url}" for c in needed if c.url in urls]

    # coordinator

    @property
    def coordinator(self) -> bool:
        return self.coordinator_back_at is None

    def _coordinate(self, now: float) -> None:
        if self.coordinator_back_at is not None and not self._take_over(now - self.coordinator_back_at, now):
            return
        for _ in range(4):
            self._finish_saving()
            seen, stage = replace(self._seen(now), task_results=self.tasks.results()), self.group.stage
            if not self.agents and self.shell.end_request is None:
                return  # its placement group has no room yet
            seen = replace(seen, last_step=self.storage.logs.last_step(self.group), past_generation=self.past_generation)
            before = self.group.members, self.group.generation.number
            decision, unsaved = self.shell.decide(seen, now)
            self.storage.logs.launch(self.group)
            self._saving = (self.shell.build_saved_state(now), self.shell.keepers) if unsaved else None
            if self.group.stage is CoordinatorState.ENDED and stage is not CoordinatorState.ENDED:
                self.over_at = now
                self._check_outage()
                if any(incident.recovered_at and not incident.verification for incident in self.group.history.incidents):
                    self.violations.append(f"every recovery gets a verdict: {self.key}")
            self._check_skipped_error()
            self.tasks.committing = committing_generation(self.group)
            self.watch(self, False)
            if not self.coordinator:
                return
            for action in decision.actions:
                self._order(action, now)
            self.watch(self, True)
            if not self.coordinator or (not decision.actions and self.group.stage is stage):
                break
        is_current = not decision.actions and (self.group.members, self.group.generation.number) == before
        self._publish(seen if is_current else self._seen(now), now)

    def _take_over(self, waited_s: float, now: float) -> bool:
        """Return whether a new coordinator leads. It knows only what the agents that answer can tell it."""
        if waited_s < 0:
            return False
        found = [
            FollowResponse(status, 0, a.kept.state, a.kept.stamp) for a in self.reserved if a.answers and (status := a.seen(now).status)
        ]
        missing = [agent.index for agent in self.reserved if not agent.answers and agent.ranks_ended_by is None]
        if missing and waited_s < takeover_timeout_s(found, missing, ending=False, keepers=self.keepers):
            return False
        for agent in self.everyone.values():
            agent.last_status = agent.last_status_at = None
        self.shell, self.coordinator_back_at, self.late = self._new_shell(now), None, []  # agents refuse orders of the old term
        self.shell.take_over(found, now)
        return True

    def _keep(self, state: SavedGroup | StateStamp, nodes: Collection[int]) -> bool:
        """Return whether an agent got the state."""
        reached = [self.everyone[index] for index in nodes if index in self.everyone and self.everyone[index].answers]
        for agent in reached:
            agent.kept = agent.kept.after(state)
        return bool(reached)

    def _finish_saving(self) -> None:
        if self._saving is not None:
            self._keep(*self._saving)
        self._saving = None

    def _order(self, action: CoordinatorAction, now: float) -> None:
        spec, recipients = self.group.spec, self.shell.list_recipients(action)
        state: SavedGroup | StateStamp | None = self.shell.build_saved_state(now) if isinstance(action, FollowsState) else None
        if isinstance(state, SavedGroup) and not self.shell.carries_state(recipients):
            if not self._keep(state, self.shell.keepers):
                return
            state = state.stamp

        def arrive(at: float) -> None:
            if state is not None:
                self._keep(state, recipients)
            self._do(action, spec, at)

        if self.orders == "late":
            self.late.append((now + LATE_S, arrive))
        elif self.orders != "lost":
            arrive(now)
        if self.orders == "twice":
            arrive(now)

    def _do(self, action: object, spec: GroupSpec, now: float) -> None:
        """``spec`` has the active nodes at the time of the order."""
        reachable = [self.everyone[index] for index in spec.active_indexes if index in self.everyone and self.everyone[index].answers]
        match action:
            case StopRanks(generation):
                for agent in reachable:
                    agent.stop(generation, now)
            case TerminateRanks():
                for rank in (rank for agent in reachable for rank in agent.ranks):
                    if self.dice.random.random() < 0.5:
                        rank.end(now, signal=15, signaled_by_us=True)
            case TakeStacks(asked_at):
                for agent in reachable:
                    if not self.dice.fault(0.2):  # a process that cannot be read must not hold up the recovery
                        agent.stacks_of = asked_at
            case LaunchGeneration(generation, restore, await_step):
                self.catalog = None
                for agent in reachable:
                    if agent.may_launch(generation, now) and now >= self.storage.away_until:
                        self._check_launch(agent, action, spec, now)
                        agent.launch(generation, restore, await_step, [self.everyone[spec.neighbor(agent.index, s)] for s in (1, -1)], now)
                        ports = [self.everyone[index].inbox for index in spec.active_indexes]
                        agent.parity_group = covered_members(spec, ports)[spec.active_indexes.index(agent.index)]
                        if not restore.pending:
                            self._allow_restore(agent, spec)
            case PauseRanks(generation, step):
                self.pause = (generation, step)
            case ChangeActiveNodes():
                for agent in self.reserved:
                    if agent.answers:
                        agent.regroup(self.group.spec)
            case ReleaseNode(place):
                agent = self.everyone[place.index]
                if agent.answers or agent.ranks_ended_by is not None:
                    agent.released, agent.ranks = True, []
            case ReadCatalog():
                self.catalog = self._listed() if now >= self.storage.away_until else None
                if self.catalog is not None:
                    self.past_generation = self.storage.newest_generation(*self.key)
            case StageCheckpoint(url):
                for agent in reachable:
                    agent.staged[url] = None
            case DropSnapshots(stale, successor):
                for agent in reachable:
                    agent.drop_snapshots(stale, successor)
            case UnstageCheckpoints():
                for agent in reachable:
                    agent.staged.clear()
            case FetchState(generation):
                plan = plan_fetches(self.group, self._seen(now)) if generation == self.group.generation.number else {}
                for agent in reachable:
                    if agent.index in plan and not self.dice.fault(0.2):  # else the order is lost
                        agent.fetch(generation, plan[agent.index], self.everyone)
            case AllowRestore(generation):
                for agent in reachable:
                    if agent.generation == generation > agent.fenced and agent.fetching:
                        self._allow_restore(agent, spec)
            case RequestCheckpoint(step):
                self.requested = step
            case SeparateReplicas(generation):
                for agent in reachable:
                    if agent.generation == generation and agent.ranks:
                        agent.separate_from = agent.separate_from or agent.ranks[0].step + 1
            case UnpinSnapshots(steps):
                for agent in reachable:
                    self._check_unpin(agent, steps)
                    agent.pinned = None if agent.pinned in steps else agent.pinned
            case _ if isinstance(action, CheckpointTask):
                self._check_prune(action.urls if isinstance(action, PruneCheckpoints) else ())
                self._check_mixture(action)
                self.tasks.start(action, now)

    def _check_mixture(self, task: CheckpointTask) -> None:
        if isinstance(task, SaveCheckpoint) and all(agent.answers and task.step in agent.digests for agent in self.agents):
            digests = [agent.digests[task.step] for agent in self.agents]
            if len({digest.value for digest in digests}) > 1 and any(digest.separate_from is None for digest in digests):
                self.violations.append(f"a checkpoint never mixes replicas: {self.key}, {task}")

    def _check_launch(self, agent: SimAgent, launch: LaunchGeneration, spec: GroupSpec, now: float) -> None:
        resources = spec.resources
        others = [a for a in self.everyone.values() if a is not agent]
        rules = {
            "never two live copies of a rank": not any(
                (a.living and a.generation != launch.generation) or (a.ghosts_until > now and a.index not in spec.active_indexes)
                for a in others
            ),
            "a state has one history": is_one_history(self.agents, launch.restore),
            "the snapshots of a lost attempt are used": bool(self.group.protection.rollbacks)
            or uses_inheritance(self.agents, launch.restore),
            "agents agree on the lineup": agent.spec.nodes == spec.nodes,
            "ranks run only on saved nodes": self.holds(NodePlace(agent.index, agent.node_id)),
            "a job has one agent per node": len({place.node_id for place in spec.nodes}) == len(spec.nodes),
            "a job shrinks only as far as allowed": (
                ((self.elastic or self.group.has_never_trained) and resources.min_nodes) or resources.nodes
            )
            <= len(spec.nodes),
            "a script that needs all nodes saves nothing on fewer": self.elastic
            or len(spec.nodes) == resources.nodes
            or not self.group.inventory.checkpoints,
            "the newest state is held for a repeat": bool(launch.restore.url)
            or launch.restore.newest_step in (None, launch.restore.held_step),
            "a job never grows beyond its spec": len(spec.nodes) <= resources.nodes,
        }
        self.violations += [f"{rule}: node {agent.index} of {self.key}, {launch}" for rule, holds in rules.items() if not holds]

    def _check_skipped_error(self) -> None:
        is_past = self.broken_step is not None and (self.group.progress.best_step or 0) > self.broken_step
        if is_past and not any(event.reason == "WorkSkipped" for event in self.group.event_log.events):
            self.violations.append(f"no error is skipped in silence: {self.key}")

    def _check_outage(self) -> None:
        end = self.group.end_request
        if AWAY in (self.group.result.unsaved or "") and (end is None or end.will_resume):
            self.violations.append(f"storage that is away costs no state: {self.key}")

    def _check_unpin(self, agent: SimAgent, steps: tuple[int, ...]) -> None:
        held = agent.restore.held_step if agent.restore else None
        if held is None or held not in steps or held != agent.pinned or not agent.living:
            return
        differs = any(other.verdict and other.verdict.worst.verification is Verification.DIFFERS for other in self.agents)
        was_written = held in (self.group.checkpointing.failed[1], *(c.step for c in self.group.inventory.checkpoints))
        if (agent.verdict is None or differs) and not was_written:
            self.violations.append(f"the newest state stays until its resume has passed: node {agent.index} of {self.key}, {agent.restore}")

    def _allow_restore(self, agent: SimAgent, spec: GroupSpec) -> None:
        lineup = [a for a in map(self.everyone.__getitem__, spec.active_indexes) if a.generation == agent.generation and a.fetching]
        if not all(a.has_state for a in lineup) or (len(lineup) == len(spec.active_indexes) and lacks_old_ranks(lineup)):
            self.violations.append(f"ranks restore only when all nodes have the state: node {agent.index} of {self.key}, {agent.restore}")
        agent.allow_restore()

    def _listed(self) -> tuple[CatalogEntry, ...]:
        """As ``read_catalog``: its own checkpoints; if there are none or only abandoned ones, those of the job that it starts from."""
        own, origin = self.storage.found(self.spec.job_id), self.spec.origin
        if origin is None or not all(map(self.group.has_abandoned, own)):
            return own
        return tuple(c for c in self.storage.found(origin.job_id) if c.step <= origin.step)

    def _seen(self, now: float) -> GroupObservation:
        agents = tuple(agent.seen(now) for agent in self.agents)
        if now < self.storage.away_until:
            away, is_prepared = StorageStatus(AWAY, AWAY), self.group.generation.number >= self.spec.first_generation
            agents = tuple(
                replace(a, status=replace(s, storage=away, ready=s.ready and is_prepared)) if (s := a.status) else a for a in agents
            )
        others = tuple(self.everyone[place.index].seen(now) for place in self.group.members[len(self.group.spec.nodes) :])
        released = frozenset(index for index, agent in self.everyone.items() if agent.released)
        tasks, stored = frozenset(self.tasks.running), OutputsResult(self.group.generation.number)
        return GroupObservation(
            agents, self.catalog, tasks=tasks, inactive_agents=others, released=released, outputs=stored, shutdowns=self.shutdowns
        )

    def _publish(self, seen: GroupObservation, now: float) -> None:
        new = self.shell.report(seen, now, stored=True)
        if new.version != self.report.version:
            self.history = [*self.history[-20:], self.report]
        self.report = new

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

    def leaks(self, now: float) -> None:
        """A rank runs out of memory after it has gained a step."""
        if self.ranks and all(rank.new_step_at for rank in self.ranks):
            self.ranks[-1].end(now, exit_code=1, error=LEAK)

    def loss_rises(self) -> None:
        """Only the last node reports it, as in a pipeline."""
        agent = self.agents[-1]
        if agent.living and (step := agent.ranks[0].step) > agent.ranks[0].await_step + RISE_STEPS:
            agent.rise = agent.rise or LossRise(agent.generation, "loss", step - RISE_STEPS, step, 0.1, 5.0)
            self.storage.rises[self.spec.job_id, self.spec.attempt, agent.generation] = agent.rise.good_step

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
            self.dice.random.choice(self.reserved).dies(now, back_in)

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
                until = agent.ghosts_until = min(now + self.dice.between(0, LEADERLESS_S), fences_at)
            if down and has_power:
                agent.dies(now, 0.0)
            elif down:
                agent.vanishes(now)
        return until

    def coordinator_dies(self, now: float, back_in: float, forgets: bool = False) -> None:
        """``forgets``: before the agents had its newest decision."""
        self.coordinator_back_at = now + back_in
        self.tasks.lose(self.agents, now)
        self._saving = None if forgets else self._saving
        self._finish_saving()
