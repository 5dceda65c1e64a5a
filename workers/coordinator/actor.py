"""The coordinator: the Ray actor that leads a group.

It observes the agents, lets its ``CoordinatorCore`` decide, saves the state, then acts.

- It saves each new state before it sends the orders that follow from it.
- Orders carry the coordinator's term or the server's fence. Replaced coordinators and servers are
  refused.
- It recovers a group without server and database.
"""

import asyncio
import gc
import logging
import os
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ray.exceptions import RayActorError, RayTaskError

from keepstep.frameworks.registry import find_strategy
from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import Source
from workers.agent.isolation import isolate_process
from workers.contract.agent_messages import LaunchOrder, OutputsResult
from workers.contract.group_spec import Assignment, GroupSpec, check_schema
from workers.contract.messages import GroupReport
from workers.contract.orders import (
    AdoptActiveNodes,
    AgentOrder,
    CloseAgent,
    ExecOrder,
    FetchParts,
    InjectFault,
    LaunchRanks,
    OpenExec,
    OpenRendezvous,
    PrepareFiles,
    ReservePorts,
    ShareFiles,
    ShowStacks,
)
from workers.contract.secrets import Secrets
from workers.coordinator.agent_actors import join_arguments
from workers.coordinator.agents import AgentPool
from workers.coordinator.checkpoint_listing import CatalogReader
from workers.coordinator.checkpoint_tasks import CheckpointTasks
from workers.coordinator.decision_loop import CoordinatorCore, begin_term
from workers.coordinator.node_watch import POLL_S, ShutdownWatch, read_faults
from workers.coordinator.peer_addresses import build_launch_orders
from workers.coordinator.state_store import StateStore
from workers.coordinator.wakeups import ChangeNotifier, DecisionPacer
from workers.policy.active_nodes import build_node_report
from workers.policy.checkpoint_schedule import measure_failure_gap
from workers.policy.checkpointing import committing_generation, want_checkpoint
from workers.policy.final_checkpoint import measure_save_idle_s
from workers.policy.machine import refuse_start
from workers.policy.model.actions import (
    ChangeActiveNodes,
    CheckpointTask,
    CoordinatorAction,
    FetchState,
    LaunchGeneration,
    ReadCatalog,
    ReadHealth,
    ReleaseNode,
    StoreOutputs,
)
from workers.policy.model.group import REPEAT_S, Group, SavedGroup
from workers.policy.model.observation import (
    AgentEvent,
    AgentObservation,
    GroupObservation,
    HealthReading,
    measure_idle_s,
)
from workers.policy.model.states import Ended
from workers.policy.recovery.on_failure import list_rejected
from workers.policy.restore_plan import plan_fetches
from workers.system.clock import StallDetector, SteadyClock
from workers.system.ray_workers import copy_parent_settings

_log = logging.getLogger(__name__)
STALL_CHECK_S = 0.5  # interval of the check for stalls of this process
SHOW_STACKS_S = 12.0  # for a node's answer; the server waits longer
GC_THRESHOLD_PER_RANK = 20  # allocations between two young garbage collections


class Coordinator:
    """Leads one group, and answers the calls of the server."""

    def __init__(self, *pieces: bytes) -> None:
        """Start to take over the group.

        ``pieces`` are the pickled (spec, secrets, fencing token of the server), cut up so that Ray
        sends them inline. Large arguments go to Ray's object store, which may lose them before Ray
        restarts this actor. Secrets are never saved.
        """
        # Take the raylet's out-of-memory score. Without that, the kernel might kill the coordinator
        # when a rank runs out of memory.
        copy_parent_settings()
        arguments: tuple[GroupSpec, Secrets, int] = join_arguments(pieces)
        spec, secrets, fence = arguments
        check_schema(spec)
        self.spec = spec
        # Become the job's Unix user, if it has one.
        self._isolation = isolate_process(spec)
        # In a large job, the garbage collector would otherwise scan all reports again and again.
        gc.set_threshold(max(gc.get_threshold()[0], GC_THRESHOLD_PER_RANK * spec.processes))
        self.clock = SteadyClock()
        self.core = CoordinatorCore(spec, fence, self.clock.now())
        self._store = StateStore(spec.key)
        self._stalls = StallDetector(STALL_CHECK_S)
        self._pace = DecisionPacer()
        self.agents = AgentPool(
            spec, secrets, self.clock, self._pace.wake, lambda note: self._notes.append(note)
        )
        self.listing = CatalogReader(spec, lambda: self.group)
        self._outputs: OutputsResult | None = None
        self._health: HealthReading | None = None
        self._hosts: tuple[str, ...] = ()  # the active nodes' addresses at the last launch
        # The agent processes that have launched with these hosts, and so need not get them again.
        self._incarnations_with_hosts: set[str] = set()
        self._notes: list[AgentEvent] = []
        self._lapse_s = 0.0  # stalls that no decision has accounted for yet
        self.checkpoints = CheckpointTasks(
            spec,
            self.agents.broadcast,
            self.agents.list_senders,
            lambda: measure_idle_s(self._observation(), self.clock.now()),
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
        return self.core.group

    # control loop

    async def _lead(self) -> None:
        """Take over the group, then make one decision after another until the group is closed."""
        try:
            await self._take_over()
        except Exception:
            _log.exception("this coordinator cannot take over the group; Ray starts another one")
            os._exit(1)
        # Read the notices before any decision, so that a node that has shut down gets no blame.
        await self._shutdowns.read(self.group)
        self._tasks.append(asyncio.create_task(self._watch_shutdowns()))
        while not self.agents.closed:
            cpu_time_before = time.thread_time()
            try:
                look_again_at = await self._decide()
            except Exception:  # a bug must not leave the ranks without a coordinator
                _log.exception("the decision failed; trying again in 1 s")
                look_again_at = self.clock.now() + 1.0
            cpu_s = time.thread_time() - cpu_time_before
            max_wait_s = None if look_again_at is None else look_again_at - self.clock.now()
            # Rest in proportion to the decision's cost, then wait for news or for the policy's
            # deadline.
            await self._pace.next_turn(cpu_s, max_wait_s)

    async def _watch_shutdowns(self) -> None:
        """Poll for nodes that shut down. Once the group has ended, tell them that they may go."""
        while not self.agents.closed:
            await asyncio.sleep(POLL_S)
            await self._shutdowns.read(self.group)
            if not self._shutdowns.shutdowns:
                continue
            # A node shuts down, so let the policy decide. It may end the group.
            self._pace.wake()
            if not isinstance(self.group.state, Ended):
                idle_s = measure_save_idle_s(self.group, self._observation(), self.clock.now())
                await self._shutdowns.report_progress(self.group, idle_s)
            elif await self._shutdowns.confirm_end(self.group, await self.report()):
                return

    async def _stay_attentive(self) -> None:
        """Check regularly whether this process has stalled, even while no decision is due."""
        while not self.agents.closed:
            await asyncio.sleep(STALL_CHECK_S)
            self._excuse()

    def _excuse(self) -> None:
        """Extend all deadlines by the time in which this process did not run."""
        lapse_s = self._stalls.missed_s()
        if lapse_s:
            _log.warning("this coordinator did not run for %.1f s; deadlines are extended", lapse_s)
            self.agents.discount_stall(lapse_s)
            self._lapse_s += lapse_s

    async def _decide(self) -> float | None:
        """Make one decision: observe, let the policy decide, save the state, start the actions.

        Returns the Unix time at which to decide again even if nothing changes, or None.
        """
        self._excuse()
        had_ended = isinstance(self.group.state, Ended)
        version_before = self.core.version
        observation = replace(
            self._observation(),
            task_results=self.checkpoints.results(),
            agent_events=tuple(self._notes),
            lapse_s=self._lapse_s,
        )
        self._notes = []
        self._lapse_s = 0.0
        try:
            decision, unsaved = self.core.decide(observation, self.clock.now())
        except Exception as error:
            _log.exception("the rules failed, so the attempt ends")
            decision, unsaved = self.core.fall_back(error, self.clock.now())
        _log.debug("%s: %s", type(self.group.state).__name__, decision.reason)
        # A generation that has just ended must commit no more checkpoints, even while we save.
        self.checkpoints.committer.spec = self.group.spec
        self.checkpoints.committer.committing_generation = committing_generation(self.group)
        if unsaved:
            await self._save(unsaved)
        if self.agents.closed:
            return None
        # Pass the new state on: which agents to watch, and what to read or mark in storage.
        self.agents.track(self.group)
        self.listing.follow_decision()
        if self.core.version != version_before:
            # Wakes the server if the change is important.
            self._notifier.notify_if_changed(self.group)
        # Write the outcome to storage once, in case the server never gets it.
        if isinstance(self.group.state, Ended) and not had_ended:
            self._tasks.append(asyncio.create_task(self.listing.store_outcome()))
        for action in decision.actions:
            if isinstance(action, CheckpointTask):
                self.checkpoints.start(action)
            # The policy repeats an action until it sees the effect, so skip one that is under way.
            elif action not in self._running:
                self._running[action] = asyncio.create_task(self._do(action))
        self._tasks = [task for task in self._tasks if not task.done()]
        return decision.look_again_at

    async def _save(self, state: SavedGroup) -> None:
        """Save the state. No order leaves meanwhile, so a long wait extends all deadlines."""
        await self._store.save(state)
        waited_s = self.clock.now() - state.at
        if waited_s > REPEAT_S:
            self._lapse_s = max(self._lapse_s, waited_s)

    def _observation(self) -> GroupObservation:
        """Return what the agents, storage and the running tasks have reported so far."""
        members = tuple(
            self.agents.observations.get(place.index) or AgentObservation(place.index, status=None)
            for place in self.group.members
        )
        active_count = len(self.group.spec.nodes)  # they come first among the members
        return GroupObservation(
            members[:active_count],
            self.listing.reading.entries,
            self.listing.reading.problem,
            past_generation=self.listing.reading.past_generation,
            folder_refusal=self.listing.reading.refusal,
            run_ended=self.listing.reading.run_ended,
            tasks=frozenset(self.checkpoints.running),
            storage_hangs=self.checkpoints.storage_hangs,
            inactive_agents=members[active_count:],
            outputs=self._outputs,
            health=self._health,
            released=frozenset(self.agents.released),
            shutdowns=self._shutdowns.shutdowns,
        )

    # agents

    async def _take_over(self) -> None:
        """Continue from the saved state with a higher term, and find or create the agents."""
        state = begin_term(self.group, await self._store.load(), self.clock.now())
        await self._store.save(state)
        self.core.take_over(state)
        self.clock.reach(state.at)
        # The attempt cannot run if this process could not be isolated as the job demands.
        if self._isolation.problem:
            is_transient = self._isolation.is_transient
            reason = Reason.CANNOT_START if is_transient else Reason.UNIX_USER_REFUSED
            self.core.group = refuse_start(
                self.group, reason, self._isolation.problem, self.clock.now()
            )
        await self.agents.lead(state.term, self.group)

    # orders

    async def _do(self, action: CoordinatorAction) -> None:
        """Carry out an action, and keep the same one from starting again for REPEAT_S.

        Errors are only logged, because the policy repeats an action until it sees the effect.
        """
        try:
            match action:
                case ChangeActiveNodes():
                    members = {place.index for place in self.group.members} - self.agents.reserves
                    await self.agents.call_each(dict.fromkeys(members, self._adoption()))
                case ReleaseNode(place):
                    await self.agents.release(place)
                case LaunchGeneration():
                    await self._launch(action)
                case FetchState():
                    await self._fetch(action)
                case ReadCatalog(asked_at):
                    await self.listing.claim_and_read(asked_at)
                case ReadHealth(generation):
                    faults = await read_faults(self.group.spec.nodes)
                    self._health = HealthReading(generation, faults)
                case StoreOutputs():
                    await self._store_outputs(action)
                case AgentOrder():
                    order: AgentOrder[Any] = action
                    await self.agents.broadcast(order)
        except Exception as error:
            _log.warning("%s failed and is repeated if necessary: %s", action, error)
        self._pace.wake()
        await asyncio.sleep(REPEAT_S)  # give the action time to take effect
        self._running.pop(action, None)
        self._pace.wake()

    def _adoption(self) -> AdoptActiveNodes:
        """Return the order that tells the agents which nodes are active now."""
        spec = self.group.spec
        # Agents know the nodes with which the attempt began, and ``self.spec`` still has those. So
        # the order describes only the nodes that have joined since.
        newcomers = tuple(place for place in spec.nodes if place.index not in self.spec.positions)
        stamp = (self.core.term, self.core.version)
        return AdoptActiveNodes(stamp, spec.active_indexes, newcomers, spec.owns_folder)

    async def _launch(self, action: LaunchGeneration) -> None:
        """Prepare the rendezvous and the script's files, then order all nodes to start their ranks.

        If it returns early, the policy repeats the action as long as that is needed.
        """
        spec = self.group.spec
        statuses = self._observation().statuses
        # The addresses of all active nodes. Only these may connect to the ranks.
        hosts = tuple(sorted({address for status in statuses for address in status.addresses}))
        # This finds the checkpoint that the script has written itself, if it needs one.
        prepare_files = PrepareFiles(
            action.generation,
            has_state=action.restore.source != Source.NONE,
            rejected=list_rejected(self.group.history.failures),
            needs_arguments=self.group.protection.needs_resume_arguments,
            last_start=self.group.protection.last_start,
        )
        first_node = spec.active_indexes[0]  # it has rank 0
        rendezvous, resume_arguments = await asyncio.gather(
            self.agents.call_one(first_node, OpenRendezvous(action.generation, hosts)),
            self.agents.call_one(first_node, prepare_files),
        )
        if resume_arguments is None:  # the files are not ready yet
            return
        peers: tuple[str, ...] = ()
        # With some strategies, each rank must know the address of every other.
        if find_strategy(spec.framework, spec.strategy).peer_variables:
            reserve = ReservePorts(action.generation)
            calls = (self.agents.call_one(index, reserve) for index in spec.active_indexes)
            peers_by_node = await asyncio.gather(*calls)
            peers = tuple(peer for node_peers in peers_by_node for peer in node_peers)
        if self.group.spec != spec:  # the nodes or settings have changed while we waited
            return
        order = LaunchOrder(action.generation, action.restore, action.await_step, *rendezvous)
        gap_s = measure_failure_gap(self.group, self.group.history.failures)
        order = replace(order, peers=peers, arguments=resume_arguments, failure_gap_s=gap_s)
        # Each node gets the addresses of the agents with which it exchanges snapshots and parity.
        addresses = [status.peer_address for status in self._observation().statuses]
        orders = build_launch_orders(order, spec, addresses)
        await self._send_launches(dict(zip(spec.active_indexes, orders, strict=True)), hosts)

    async def _send_launches(
        self, orders: Mapping[int, LaunchOrder], hosts: tuple[str, ...]
    ) -> None:
        """Send each node its launch order.

        ``hosts`` are the addresses of all active nodes. That list grows with the job, so it goes
        only to the agents that have not launched with it yet.
        """
        if hosts != self._hosts:
            self._hosts = hosts
            self._incarnations_with_hosts = set()
        # An incarnation is one process of an agent. Keep this very set, because another launch may
        # replace the attribute while we wait.
        incarnations_with_hosts = self._incarnations_with_hosts
        nodes_with_hosts = {
            agent.index
            for agent in self.agents.observations.values()
            if agent.status and agent.status.incarnation in incarnations_with_hosts
        }
        # Send the secrets only if the server has revised them since the spec was made. Otherwise
        # the agents may have newer ones than those that this coordinator started with.
        secrets = self.agents.secrets if self.core.revision > self.spec.revision else None
        launches = {
            index: LaunchRanks(
                order if index in nodes_with_hosts else replace(order, hosts=hosts), secrets
            )
            for index, order in orders.items()
        }
        answers = await self.agents.call_each(launches)
        # An agent has the hosts only if it has really launched this generation.
        incarnations_with_hosts.update(
            status.incarnation
            for index, status in answers.items()
            if status.generation == orders[index].generation
        )

    async def _fetch(self, action: FetchState) -> None:
        """Tell each node which snapshots its ranks need, and where to get them."""
        # This runs as a task, so the group may have moved on to another generation since the
        # decision.
        if action.generation != self.group.generation.number:
            return
        fetches_by_node = plan_fetches(self.group, self._observation())
        # Nodes with the same plan object share one order, which is then pickled only once.
        order_by_plan_id = {
            id(fetches): FetchParts(action.generation, fetches)
            for fetches in fetches_by_node.values()
        }
        await self.agents.call_each(
            {index: order_by_plan_id[id(fetches)] for index, fetches in fetches_by_node.items()}
        )

    async def _store_outputs(self, order: StoreOutputs) -> None:
        """Let all nodes copy their files to storage, then let the first node store the outputs.

        The next decision sees the result, unless another generation has started meanwhile.
        """
        results_by_node = await self.agents.broadcast(ShareFiles(order.generation))
        failures = [result for result in results_by_node.values() if result.problem]
        if failures:
            result = failures[0]
        else:
            result = await self.agents.call_one(self.group.spec.active_indexes[0], order)
        if order.generation == self.group.generation.number:
            self._outputs = result

    # called by the server

    def _follow_server(self, fence: int | None) -> None:
        """Check the caller's fencing token, and decide soon if it is that of a new server."""
        if self.core.follow_server(fence):
            self._pace.wake()

    async def report(self, fence: int | None = None) -> GroupReport:
        """Return the state of the group. Raises StaleServer."""
        self._follow_server(fence)
        return self.core.report(self._observation(), self.clock.now(), stored=fence is not None)

    async def news(self, seen: int) -> int:
        """Wait for changes since ``seen``. Return the value to pass next time."""
        return await self._notifier.wait_for_change(seen)

    async def assign(self, assignment: Assignment, secrets: Secrets, fence: int) -> None:
        """Follow the server's newest assignment. Raises StaleServer.

        ``secrets`` count only with a new revision. Agents get them with their next launch.
        """
        self._follow_server(fence)
        self.core.assign(assignment, self.clock.now())
        if assignment.revision and assignment.revision.number == self.core.revision:
            self.agents.secrets = secrets
        self._pace.wake()

    async def request_checkpoint(self) -> int:
        """Save a checkpoint soon. Return the step that it will at least have. Raises ValueError."""
        self.core.group = want_checkpoint(self.group)
        self._pace.wake()
        return self.group.checkpointing.wanted_step

    async def drill(self, fault: str, rank: int) -> str:
        """Inject a fault and return what was done.

        Raises ValueError if that is not possible now.
        """
        if fault == "corrupt_checkpoint":
            return await self.checkpoints.corrupt_newest(self.group.inventory.damaged_urls)
        try:
            index, (message, status) = await self._ask_agent_of(rank, InjectFault(fault, rank))
        except RayActorError:
            if fault != "agent":
                raise ValueError(
                    f"rank {rank} is not running; try again when the job trains"
                ) from None
            # This drill kills the agent. On a busy node, that happens before its answer is sent.
            return f"KeepStep's process beside rank {rank} has died"
        self.agents.record_status(index, status)
        return message

    async def stacks(self) -> dict[int, str]:
        """Return what each rank does now, or why that is unknown."""
        spec = self.group.spec

        async def ask_node(index: int) -> dict[int, str]:
            try:
                stacks = await asyncio.wait_for(
                    self.agents.call_one(index, ShowStacks()), SHOW_STACKS_S
                )
            # KeyError means that the pool has no agent for that node yet.
            except RayActorError, TimeoutError, KeyError:
                return dict.fromkeys(spec.processes_on(index), "  its node does not respond")
            return dict.fromkeys(spec.processes_on(index), "  not running") | stacks

        by_node = await asyncio.gather(*map(ask_node, spec.active_indexes))
        return {rank: text for stacks in by_node for rank, text in stacks.items()}

    async def open_exec(self, order: ExecOrder) -> tuple[int, str]:
        """Return the node of the command's rank, and the command with secrets masked.

        Raises ValueError if it is not possible now.
        """
        return await self._ask_agent_of(order.rank, OpenExec(order))

    async def _ask_agent_of[Response](
        self, rank: int, order: AgentOrder[Response]
    ) -> tuple[int, Response]:
        """Return the index of the rank's node and its agent's answer. Raises ValueError."""
        spec = self.group.spec
        if rank >= spec.processes:
            raise ValueError(
                f"the job has shrunk, and now has only ranks 0 to {spec.processes - 1}"
            )
        index = spec.active_indexes[rank // spec.resources.processes_per_node]
        try:
            return index, await self.agents.call_one(index, order)
        # The agent has refused the order, and its error says why.
        except RayTaskError as error:
            raise ValueError(str(error.cause)) from None
        except TimeoutError:
            raise ValueError(f"the node of rank {rank} did not respond; try again") from None
        # The pool has no agent for that node yet.
        except KeyError:
            raise ValueError(
                f"the node of rank {rank} is not ready yet; try again when the job runs"
            ) from None

    async def close(self, fence: int) -> bool:
        """End all agents with their processes, and free their memory.

        Returns whether nothing is left to clean up on any node. The caller removes this actor.

        ``fence`` is the calling server's fencing token.
        """
        self._follow_server(fence)
        self.agents.closed = True
        await self.agents.close_reserves()
        surviving_pids_by_node = await self.agents.broadcast(CloseAgent(), everyone=True)
        await self.agents.leave()
        # Only root can remove the cgroups of a job with a Unix user, so that work is still left.
        needs_root = self.spec.unix_user is not None
        # ``held`` has the nodes that the group has not released. One that is silent may not be
        # clean.
        held = build_node_report(self.group).held - self.agents.reserves
        all_answered = surviving_pids_by_node.keys() >= held
        nodes_are_clean = all_answered and not any(surviving_pids_by_node.values())
        return nodes_are_clean and not needs_root
