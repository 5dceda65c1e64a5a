"""The coordinator: the Ray actor that leads a group.

It observes the agents, lets its ``CoordinatorCore`` decide, saves the state, then acts.

- Agents save the new state before, or together with, the orders that follow from it.
- Orders carry the coordinator's term or the server's fencing token. Replaced coordinators and
  servers are refused.
- It recovers a group without server and database.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import time
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from typing import Any

from ray.exceptions import RayActorError, RayTaskError

from keepstep.frameworks.registry import find_strategy
from keepstep.protocol.report import Source
from keepstep.reasons import Reason
from workers.agent.isolation import isolate_process
from workers.contract.agent_messages import LaunchOrder, OutputsResult
from workers.contract.execs import ExecOrder
from workers.contract.group_spec import GroupSpec, RestartPolicy, check_schema
from workers.contract.messages import Grant, GroupReport, Outcome, SaveProgress
from workers.contract.orders import (
    AdoptActiveNodes,
    AgentOrder,
    CloseAgent,
    FetchParts,
    InjectFault,
    LaunchRanks,
    OpenExec,
    OpenRendezvous,
    PrepareFiles,
    ReservePorts,
    ResponseT,
    ShareFiles,
    ShowStacks,
    TakeProfile,
)
from workers.contract.profiles import Profile
from workers.contract.secrets import Secrets
from workers.coordinator.agents import AgentPool
from workers.coordinator.arguments import PickledArgument, join_arguments
from workers.coordinator.change_notifier import ChangeNotifier
from workers.coordinator.checkpoint_listing import CatalogReader
from workers.coordinator.checkpoint_tasks import CheckpointTasks
from workers.coordinator.decision_loop import CoordinatorCore, FollowsState
from workers.coordinator.decision_pacing import DecisionPacer
from workers.coordinator.peer_addresses import build_launch_orders
from workers.coordinator.shutdown_watch import POLL_S, ShutdownWatch
from workers.policy.checkpoints.checkpointing import committing_generation
from workers.policy.checkpoints.schedule import sum_save_progress
from workers.policy.membership.active_nodes import build_node_report
from workers.policy.model.actions import (
    ChangeActiveNodes,
    CoordinatorAction,
    FetchState,
    LaunchGeneration,
    ReadCatalog,
    ReleaseNode,
    StopRanks,
    StoreOutputs,
)
from workers.policy.model.checkpoint_actions import CheckpointTask
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group
from workers.policy.model.observation import AgentEvent, AgentObservation, GroupObservation
from workers.policy.recovery.script_checkpoints import find_rejected
from workers.policy.snapshots.restore_plan import plan_fetches
from workers.system.clock import StallDetector, SteadyClock
from workers.system.ray_settings import copy_parent_settings

_log = logging.getLogger(__name__)
STALL_CHECK_S = 0.5  # interval of the check for stalls of this process
SHOW_STACKS_S = 12.0  # for a node's answer; the server waits longer
SAVE_S = 5.0  # for a keeper to accept the state; then the order that waits for it is repeated


class Coordinator:
    """Leads one group, and answers the calls of the server."""

    def __init__(self, *pieces: bytes) -> None:
        """Start to take over the group.

        ``pieces``: (spec, secrets, fencing token of the server), from ``split_arguments``.
        Secrets are never saved.
        """
        # Or the kernel might kill the coordinator when a rank runs out of memory.
        copy_parent_settings()
        arguments: tuple[GroupSpec, Secrets, int] = join_arguments(pieces)
        spec, secrets, fence = arguments
        check_schema(spec)
        self.spec = spec
        self._isolation = isolate_process(spec)
        # Or the collector scans all reports again and again.
        gc.set_threshold(max(gc.get_threshold()[0], 20 * spec.processes))
        self.clock = SteadyClock()
        self.shell = CoordinatorCore(spec, fence, self.clock.now())
        self._stalls = StallDetector(STALL_CHECK_S)
        self._pace = DecisionPacer()
        self.agents = AgentPool(
            spec, secrets, self.clock, self._pace.wake, lambda note: self._notes.append(note)
        )
        self.listing = CatalogReader(spec, lambda: self.group)
        self._outputs: OutputsResult | None = None
        self._hosts: tuple[str, ...] = ()
        # Incarnations of the agents that have launched with these hosts.
        self._trusting: set[str] = set()
        self._notes: list[AgentEvent] = []
        self._lapse_s = 0.0  # stalls that no decision has accounted for yet
        self.checkpoints = CheckpointTasks(
            spec,
            self.agents.call,
            self.agents.each,
            self._save_progress,
            self.clock.now,
            self._pace.wake,
        )
        self._running: dict[CoordinatorAction, asyncio.Task[None]] = {}
        self._shutdowns = ShutdownWatch(self.clock)
        self._notifier = ChangeNotifier()
        self._tasks = [
            asyncio.create_task(self._lead()),
            asyncio.create_task(self._stay_attentive()),
        ]

    @property
    def group(self) -> Group:
        return self.shell.group

    # control loop

    async def _lead(self) -> None:
        try:
            await self._take_over()
        except Exception:
            _log.exception("this coordinator cannot take over the group; Ray starts another one")
            os._exit(1)
        # First, so that a node that has just shut down gets no blame.
        await self._shutdowns.read(self.group)
        self._tasks.append(asyncio.create_task(self._watch_shutdowns()))
        self.agents.track(self.group)
        while not self.agents.closed:
            begun = time.thread_time()
            try:
                look_again_at = self._decide()
            except Exception:  # a bug must not leave the ranks without a coordinator
                _log.exception("the decision failed; trying again in 1 s")
                look_again_at = self.clock.now() + 1.0
            cost_s = time.thread_time() - begun
            limit_s = None if look_again_at is None else look_again_at - self.clock.now()
            await self._pace.next_turn(cost_s, limit_s)

    async def _watch_shutdowns(self) -> None:
        while not self.agents.closed:
            await asyncio.sleep(POLL_S)
            await self._shutdowns.read(self.group)
            if not self._shutdowns.found:
                continue
            self._pace.wake()
            if self.group.stage is not CoordinatorState.ENDED:
                continue
            if await self._shutdowns.confirm_end(self.group, await self.report()):
                return

    async def _stay_attentive(self) -> None:
        while not self.agents.closed:
            await asyncio.sleep(STALL_CHECK_S)
            self._excuse()

    def _excuse(self) -> None:
        """Extend all deadlines by the time in which this process did not run."""
        lapse_s = self._stalls.missed_s()
        if lapse_s:
            _log.warning("this coordinator did not run for %.1f s; deadlines are extended", lapse_s)
            self.agents.excuse(lapse_s)
            self._lapse_s += lapse_s

    def _decide(self) -> float | None:
        self._excuse()
        had_ended = self.group.stage is CoordinatorState.ENDED
        version = self.shell.version
        observation = replace(
            self._observation(),
            results=self.checkpoints.results(),
            notes=tuple(self._notes),
            lapse_s=self._lapse_s,
        )
        self._notes = []
        self._lapse_s = 0.0
        decision, unsaved = self.shell.decide(observation, self.clock.now())
        self.agents.track(self.group)
        self.checkpoints.committer.spec = self.group.spec
        self.checkpoints.committer.leading = committing_generation(self.group)
        self.listing.keep_up()
        if unsaved and not _will_save_state(decision.actions, self._running):
            self.agents.save(self.shell.saved(self.clock.now()), self.shell.keepers)
        if self.shell.version != version:
            self._notifier.look(self.group)
        if self.group.stage is CoordinatorState.ENDED and not had_ended:
            self._tasks.append(asyncio.create_task(self.listing.leave_outcome()))
        for action in decision.actions:
            if isinstance(action, CheckpointTask):
                self.checkpoints.start(action)
            elif action not in self._running:
                self._running[action] = asyncio.create_task(self._do(action))
        self._tasks = [task for task in self._tasks if not task.done()]
        return decision.look_again_at

    def _observation(self) -> GroupObservation:
        members = tuple(
            self.agents.seen.get(place.index) or AgentObservation(place.index, None)
            for place in self.group.members
        )
        size = len(self.group.spec.nodes)
        return GroupObservation(
            members[:size],
            self.listing.found,
            self.listing.problem,
            past_generation=self.listing.past_generation,
            after_rollbacks=self.listing.after_rollbacks,
            refused=self.listing.refused,
            run_ended=self.listing.run_ended,
            tasks=frozenset(self.checkpoints.running),
            storage_hangs=self.checkpoints.storage_hangs,
            others=members[size:],
            outputs=self._outputs,
            last_step=self.listing.last_step,
            released=frozenset(self.agents.released),
            shutdowns=self._shutdowns.found,
        )

    def _save_progress(self) -> SaveProgress | None:
        observation = self._observation()
        return sum_save_progress((*observation.agents, *observation.others))

    # agents

    async def _take_over(self) -> None:
        """Find or create the agents, restore the newest state, and lead with a higher term."""
        answers = await self.agents.find(lambda: self.shell.end_request is not None)
        self.clock.reach(self.shell.take_over(answers.values(), self.clock.now()))
        if self._isolation.problem and self.group.result.outcome is None:
            outcome = Outcome.LOST if self._isolation.is_transient else Outcome.FAILED
            self.shell.group = self.group.close(
                self.clock.now(), outcome, Reason.CANNOT_START, self._isolation.problem
            )
        await self.agents.lead(self.shell.term, answers)

    # orders

    async def _do(self, action: CoordinatorAction) -> None:
        try:
            match action:
                case ChangeActiveNodes():
                    recipients = self.shell.recipients(action)
                    await self._send_with_state(dict.fromkeys(recipients, self._adoption()))
                case ReleaseNode(place):
                    await self.agents.release(place)
                case LaunchGeneration():
                    await self._launch(action)
                case FetchState():
                    await self._fetch(action)
                case ReadCatalog(asked_at):
                    await self.listing.read(asked_at)
                case StoreOutputs():
                    await self._store_outputs(action)
                case AgentOrder() if isinstance(action, FollowsState):
                    recipients = self.shell.recipients(action)
                    await self._send_with_state(dict.fromkeys(recipients, action))
                case AgentOrder():
                    order: AgentOrder[Any] = action
                    await self.agents.call(order)
        except Exception as error:
            _log.warning("%s failed and is repeated if necessary: %s", action, error)
        self._pace.wake()
        await asyncio.sleep(REPEAT_S)  # give the action time to take effect
        self._running.pop(action, None)
        self._pace.wake()

    async def _send_with_state(
        self, orders: Mapping[int, AgentOrder[ResponseT]]
    ) -> Mapping[int, ResponseT]:
        """Send orders that follow from the newest state, so that a successor knows of it."""
        state = self.shell.saved(self.clock.now())
        if self.shell.carries_state(orders):
            return await self.agents.call_each(orders, PickledArgument(state))
        await asyncio.wait_for(self.agents.save(state, self.shell.keepers).wait(), SAVE_S)
        return await self.agents.call_each(orders, state.stamp)

    def _adoption(self) -> AdoptActiveNodes:
        spec = self.group.spec
        newcomers = tuple(place for place in spec.nodes if place.index not in self.spec.positions)
        stamp = (self.shell.term, self.shell.sequence)
        return AdoptActiveNodes(stamp, spec.active_indexes, newcomers, spec.owns_folder)

    async def _launch(self, action: LaunchGeneration) -> None:
        spec = self.group.spec
        statuses = [agent.status for agent in self._observation().agents if agent.status]
        hosts = tuple(sorted({address for status in statuses for address in status.addresses}))
        has_state = action.restore.source != Source.NONE
        files = PrepareFiles(
            action.generation,
            has_state,
            find_rejected(self.group.history.failures),
            self.group.protection.needs_resume_arguments,
        )
        rendezvous, arguments = await asyncio.gather(
            self.agents.call_one(spec.active_indexes[0], OpenRendezvous(action.generation, hosts)),
            self.agents.call_one(spec.active_indexes[0], files),
        )
        if arguments is None:
            return
        peers: tuple[str, ...] = ()
        if find_strategy(spec.framework, spec.strategy).peer_variables:
            reserve = ReservePorts(action.generation)
            calls = (self.agents.call_one(index, reserve) for index in spec.active_indexes)
            by_node = await asyncio.gather(*calls)
            peers = tuple(peer for node in by_node for peer in node)
        if self.group.spec != spec:
            return
        order = LaunchOrder(action.generation, action.restore, action.await_step, *rendezvous)
        order = replace(order, peers=peers, arguments=arguments)
        inboxes = [agent.status.inbox for agent in self._observation().agents if agent.status]
        orders = build_launch_orders(order, spec, inboxes)
        await self._send_launches(dict(zip(spec.active_indexes, orders, strict=True)), hosts)

    async def _send_launches(
        self, orders: Mapping[int, LaunchOrder], hosts: tuple[str, ...]
    ) -> None:
        """Add ``hosts``, which grow with the job, only for agents that do not have them."""
        if hosts != self._hosts:
            self._hosts = hosts
            self._trusting = set()
        trusting = self._trusting
        informed = {
            agent.index
            for agent in self.agents.seen.values()
            if agent.status and agent.status.incarnation in trusting
        }
        # Only revised secrets, because agents may have newer ones than we started with.
        secrets = self.agents.secrets if self.shell.revision > self.spec.revision else None
        launches = {
            index: LaunchRanks(order if index in informed else replace(order, hosts=hosts), secrets)
            for index, order in orders.items()
        }
        answers = await self._send_with_state(launches)
        trusting.update(
            status.incarnation
            for index, status in answers.items()
            if status.generation == orders[index].generation
        )

    async def _fetch(self, action: FetchState) -> None:
        if action.generation == self.group.generation.number:
            plan = plan_fetches(self.group, self._observation())
            # After a resize, all nodes get the same.
            orders = {id(parts): FetchParts(action.generation, parts) for parts in plan.values()}
            await self.agents.call_each({index: orders[id(parts)] for index, parts in plan.items()})

    async def _store_outputs(self, order: StoreOutputs) -> None:
        shared = await self.agents.call(ShareFiles(order.generation))
        failures = [result for result in shared.values() if result.problem]
        if failures:
            result = failures[0]
        else:
            result = await self.agents.call_one(self.group.spec.active_indexes[0], order)
        if order.generation == self.group.generation.number:
            self._outputs = result

    # called by the server

    def _follow_server(self, fence: int | None) -> None:
        if self.shell.follow_server(fence):
            self._pace.wake()

    async def report(self, fence: int | None = None) -> GroupReport:
        """Return the state of the group. Raises StaleServer."""
        self._follow_server(fence)
        return self.shell.report(self._observation(), self.clock.now(), stored=fence is not None)

    async def news(self, seen: int) -> int:
        """Wait for changes since ``seen``. Return the value to pass next time."""
        return await self._notifier.after(seen)

    async def end(self, grace_s: float, save: bool, fence: int, will_resume: bool = False) -> None:
        """End the group.

        A later call can only shorten the grace period. ``save``: write the newest state to storage
        first.
        """
        self._follow_server(fence)
        self.shell.end(grace_s, save, self.clock.now(), will_resume)
        self._pace.wake()

    async def revise(
        self, revision: int, restart: RestartPolicy, secrets: Secrets, fence: int
    ) -> None:
        """Take changed budgets and secrets.

        Agents get the secrets with their next launch. Raises StaleServer.
        """
        self._follow_server(fence)
        if self.shell.revise(revision, restart, self.clock.now()):
            self.agents.secrets = secrets
            self._pace.wake()

    async def grant(self, grant: Grant, fence: int) -> None:
        """Accept new nodes, and learn which ones to leave. Raises StaleServer."""
        self._follow_server(fence)
        self.shell.grant = grant
        self._pace.wake()

    async def drill(self, fault: str, rank: int) -> str:
        """Inject a fault and return what was done.

        Raises ValueError if that is not possible now.
        """
        if fault == "corrupt_checkpoint":
            return await self.checkpoints.corrupt_newest(self.group.stored.damaged)
        try:
            index, (message, status) = await self._ask_agent_of(rank, InjectFault(fault, rank))
        except RayActorError:
            if fault != "agent":
                raise ValueError(
                    f"rank {rank} is not running; try again when the job trains"
                ) from None
            # On a busy node, it kills itself before its answer is sent.
            return f"the agent of rank {rank} has died"
        self.agents.heard(index, status)
        return message

    async def profile(self, profile: Profile) -> None:
        """Start a profile. Raises ValueError if that is not possible now."""
        await self._ask_agent_of(profile.rank, TakeProfile(profile))

    async def stacks(self) -> dict[int, str]:
        """Return what each rank does now, or why that is unknown."""
        spec = self.group.spec

        async def ask_node(index: int) -> dict[int, str]:
            try:
                stacks = await asyncio.wait_for(
                    self.agents.call_one(index, ShowStacks()), SHOW_STACKS_S
                )
            except (RayActorError, TimeoutError, KeyError):
                return dict.fromkeys(spec.processes_on(index), "  its node does not respond")
            return dict.fromkeys(spec.processes_on(index), "  not running") | stacks

        by_node = await asyncio.gather(*map(ask_node, spec.active_indexes))
        return {rank: text for stacks in by_node for rank, text in stacks.items()}

    async def open_exec(self, order: ExecOrder) -> tuple[int, str]:
        """Return the node of the command's rank, and the command with secrets masked.

        Raises ValueError if it is not possible now.
        """
        return await self._ask_agent_of(order.rank, OpenExec(order))

    async def open_member_exec(self, order: ExecOrder) -> tuple[int, str]:
        """Like ``open_exec``.

        Groups of 0.2 would ignore ``by_admin``, and the server knows them by the lack of this
        method.
        """
        return await self.open_exec(order)

    async def _ask_agent_of(self, rank: int, order: AgentOrder[ResponseT]) -> tuple[int, ResponseT]:
        """Return the index of the rank's node and its agent's answer. Raises ValueError."""
        spec = self.group.spec
        if rank >= spec.processes:
            raise ValueError(
                f"the job has shrunk, and now has only ranks 0 to {spec.processes - 1}"
            )
        index = spec.active_indexes[rank // spec.resources.processes_per_node]
        try:
            return index, await self.agents.call_one(index, order)
        except RayTaskError as error:
            raise ValueError(str(error.cause)) from None
        except TimeoutError:
            raise ValueError(f"the node of rank {rank} did not respond; try again") from None
        except KeyError:
            raise ValueError(
                f"the node of rank {rank} is not ready yet; try again when the job runs"
            ) from None

    async def close(self, fence: int, keep_snapshots: bool = False) -> bool:
        """End all agents with their processes, and free their memory.

        Return whether all succeeded. The caller removes this actor.
        """
        self._follow_server(fence)
        self.agents.closed = True
        survivors, holders_are_clean = await asyncio.gather(
            self.agents.call(CloseAgent(keep_snapshots), everyone=True),
            self.agents.release_holders(),
        )
        await self.agents.leave()
        needs_root = self.spec.unix_user is not None  # to remove its cgroups
        all_answered = survivors.keys() >= build_node_report(self.group).held
        nodes_are_clean = all_answered and not any(survivors.values())
        return nodes_are_clean and holders_are_clean and not needs_root


def _will_save_state(
    actions: Iterable[CoordinatorAction], running: Container[CoordinatorAction]
) -> bool:
    """Return whether a stop or a launch is about to begin. Both save the state themselves."""
    return any(
        isinstance(action, StopRanks | LaunchGeneration) and action not in running
        for action in actions
    )
