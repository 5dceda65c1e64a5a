"""The coordinator: the Ray actor that leads a group. It observes the agents, decides with ``decide_group``, saves the state, then acts.

- Agents save the new state before, or together with, the orders that follow from it.
- Orders carry the coordinator's term or the server's fencing token. Replaced coordinators and servers are refused.
- It recovers a group without server and database.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from dataclasses import replace

from ray.exceptions import RayActorError, RayTaskError

from keepstep.frameworks.registry import strategy_of
from keepstep.protocol.report import Source
from keepstep.reasons import EventReason
from workers.agent.ray_settings import copy_parent_settings
from workers.contract.agent_messages import LaunchOrder, OutputsResult
from workers.contract.execs import ExecOrder
from workers.contract.group_spec import GroupSpec, check_schema
from workers.contract.messages import TERM_NUMBERS, Grant, GroupPhase, GroupReport, SaveProgress, StaleServer
from workers.contract.orders import (
    AgentOrder,
    Answer,
    Close,
    Drill,
    Keep,
    LaunchRanks,
    OpenExec,
    OpenRendezvous,
    ReservePorts,
    ShareFiles,
    ShowStacks,
    TakeProfile,
)
from workers.contract.profiles import Profile
from workers.contract.secrets import Secrets
from workers.coordinator.agents import Agents, newest_state
from workers.coordinator.arguments import joined
from workers.coordinator.change_notifier import ChangeNotifier
from workers.coordinator.checkpoint_listing import Listing
from workers.coordinator.checkpoint_tasks import CheckpointTasks
from workers.coordinator.wiring import wired
from workers.policy.accounting import timesheet
from workers.policy.actions import (
    Action,
    Launch,
    ReadCatalog,
    Regroup,
    Release,
    RestartRank,
    StopRanks,
    StoreOutputs,
)
from workers.policy.checkpoint_actions import Task
from workers.policy.checkpoint_schedule import save_progress
from workers.policy.checkpointing import committing
from workers.policy.group import REPEAT_S, AgentSeen, EndRequest, Note, Observation, SavedGroup, Stage, new_group, ranks_of
from workers.policy.lineup import node_report
from workers.policy.restart import decide_group
from workers.system.clock import StallDetector, SteadyClock

_log = logging.getLogger(__name__)
STALL_CHECK_S = 0.5  # interval of the check for stalls of this process
SHOW_STACKS_S = 12.0  # for a node's answer; the server waits longer
BOOKS_S = 60.0  # between saves, if only rank reports and books change


class Coordinator:
    def __init__(self, *pieces: bytes) -> None:
        """``pieces``: (spec, secrets, fencing token of the server), split by ``arguments.cut``. Secrets are never saved."""
        copy_parent_settings()  # or the kernel might kill the coordinator when a rank runs out of memory
        arguments: tuple[GroupSpec, Secrets, int] = joined(pieces)
        spec, secrets, fence = arguments
        check_schema(spec)
        self.spec = spec
        self.clock = SteadyClock()
        self.group = replace(new_group(spec, self.clock.now()), fence=fence)
        self._attention = StallDetector(STALL_CHECK_S)
        self.version = 1
        self.sequence = 0
        self._wake = asyncio.Event()
        self.agents = Agents(spec, secrets, self.clock, self._wake.set, lambda note: self._notes.append(note))
        self.listing = Listing(spec, lambda: self.group)
        self.end_request: EndRequest | None = None
        self._grant: Grant | None = None
        self._outputs: OutputsResult | None = None
        self._fence = fence
        self._notes: list[Note] = []
        self._lapse_s = 0.0  # stalls that no decision has accounted for yet
        self.checkpoints = CheckpointTasks(spec, self.agents.call, self.agents.each, self._save_progress, self.clock.now, self._wake.set)
        self._running: dict[Action, asyncio.Task[None]] = {}
        self._notifier = ChangeNotifier()
        self._tasks = [asyncio.create_task(self._lead()), asyncio.create_task(self._stay_attentive())]

    # control loop

    async def _lead(self) -> None:
        try:
            await self._take_over()
        except Exception:
            _log.exception("this coordinator cannot take over the group; Ray starts another one")
            os._exit(1)
        self.agents.track(self.group)
        while not self.agents.closed:
            self._wake.clear()
            try:
                look_again_at = self._decide()
            except Exception:  # a bug must not leave the ranks without a coordinator
                _log.exception("the decision failed; trying again in 1 s")
                look_again_at = self.clock.now() + 1.0
            timeout = None if look_again_at is None else max(0.0, look_again_at - self.clock.now())
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._wake.wait(), timeout)

    async def _stay_attentive(self) -> None:
        while not self.agents.closed:
            await asyncio.sleep(STALL_CHECK_S)
            self._excuse()

    def _excuse(self) -> None:
        """Extend all deadlines by the time in which this process did not run."""
        lapse_s = self._attention.missed_s()
        if lapse_s:
            _log.warning("this coordinator did not run for %.1f s; deadlines are extended", lapse_s)
            self.agents.excuse(lapse_s)
            self._lapse_s += lapse_s

    def _decide(self) -> float | None:
        self._excuse()
        before = self.group
        seen = replace(self._observation(), results=self.checkpoints.results(), notes=tuple(self._notes), lapse_s=self._lapse_s)
        self._notes, self._lapse_s = [], 0.0
        decision = decide_group(before, seen, self.clock.now())
        self.group = decision.group
        self.agents.track(self.group)
        self.checkpoints.committer.spec, self.checkpoints.committer.leading = self.group.spec, committing(self.group)
        self.listing.keep_up()
        books_due = self.group.books.until // BOOKS_S != before.books.until // BOOKS_S
        if books_due or replace(self.group, ranks=before.ranks, serving=before.serving, books=before.books) != before:
            self.sequence += 1
            if not any(
                isinstance(a, StopRanks | Launch) and a not in self._running for a in decision.actions
            ):  # these orders carry the state
                self._tasks.append(asyncio.create_task(self._save_state()))
        if self.group != before:
            self.version += 1
            self._notifier.look(self.group)
        if self.group.stage is Stage.ENDED and before.stage is not Stage.ENDED:
            self._tasks.append(asyncio.create_task(self.listing.leave_outcome()))
        for action in decision.actions:
            if isinstance(action, Task):
                self.checkpoints.start(action)
            elif action not in self._running:
                self._running[action] = asyncio.create_task(self._do(action))
        self._tasks = [t for t in self._tasks if not t.done()]
        return decision.look_again_at

    def _observation(self) -> Observation:
        members = tuple(self.agents.seen.get(place.index) or AgentSeen(place.index, None) for place in self.group.members)
        size = len(self.group.spec.nodes)
        return Observation(
            members[:size],
            self.listing.found,
            self.listing.problem,
            end=self.end_request,
            past_generation=self.listing.past_generation,
            refused=self.listing.refused,
            run_ended=self.listing.run_ended,
            tasks=frozenset(self.checkpoints.running),
            storage_hangs=self.checkpoints.storage_hangs,
            fence=self._fence,
            others=members[size:],
            grant=self._grant,
            outputs=self._outputs,
            released=frozenset(self.agents.released),
        )

    def _save_progress(self) -> SaveProgress | None:
        return save_progress(self._observation().agents)

    def _kept(self) -> SavedGroup:
        return SavedGroup(self.agents.term, self.sequence, self.group, self.clock.now())

    async def _save_state(self) -> None:
        with contextlib.suppress(Exception):
            await self.agents.call(Keep(), self._kept(), everyone=True)

    # agents

    async def _take_over(self) -> None:
        """Find or create the agents, restore the newest saved state, and lead with a higher term."""
        answers = await self.agents.find(lambda: self.end_request is not None)
        kept = newest_state(answers)
        terms = [before for _, before, _ in answers.values()]
        known = max([*terms, kept.term if kept is not None else 0], default=0)
        term = max(known + 1, int(self.clock.now()))  # the clock keeps terms growing even if no agent remembers them
        first = term * TERM_NUMBERS
        if kept is None:
            self.group = replace(self.group, next_seq=first)
        else:
            self.clock.reach(kept.at)  # its deadlines use the clock of the previous coordinator
            group = replace(kept.group, fence=max(self.group.fence, kept.group.fence), next_seq=first)
            text = "a new coordinator took over; the ranks were not affected"
            self.group = group.say(self.clock.now(), EventReason.COMPONENT_RESTARTED, text)
            self.sequence = kept.sequence + 1
        await self.agents.lead(term, answers)

    # orders

    async def _do(self, action: Action) -> None:
        try:
            match action:
                case StopRanks():
                    await self.agents.call(action, self._kept())
                case RestartRank():
                    await self._ask_agent_of(action.rank, action, self._kept())
                case Regroup():
                    await self.agents.call(action, self._kept(), everyone=True)
                case Release(place):
                    await self.agents.release(place)
                case Launch():
                    await self._launch(action)
                case ReadCatalog(asked_at):
                    await self.listing.read(asked_at)
                case StoreOutputs():
                    await self._store_outputs(action)
                case AgentOrder():
                    await self.agents.call(action)
        except Exception as error:
            _log.warning("%s failed and is repeated if necessary: %s", action, error)
        self._wake.set()
        await asyncio.sleep(REPEAT_S)  # give the action time to take effect
        self._running.pop(action, None)
        self._wake.set()

    async def _launch(self, action: Launch) -> None:
        spec = self.group.spec
        hosts = tuple(sorted({address for a in self._observation().agents if a.status for address in a.status.addresses}))
        rendezvous = await self.agents.call_one(spec.lineup[0], OpenRendezvous(action.generation, hosts))
        peers: tuple[str, ...] = ()
        if strategy_of(spec.framework, spec.strategy).peer_variables:
            by_node = await asyncio.gather(*(self.agents.call_one(index, ReservePorts(action.generation)) for index in spec.lineup))
            peers = tuple(peer for node in by_node for peer in node)
        if self.group.spec != spec:
            return
        order, state = LaunchOrder(action.generation, action.restore, action.await_step, *rendezvous), self._kept()
        inboxes = [a.status.inbox for a in self._observation().agents if a.status and a.status.inbox]
        orders = wired(replace(order, peers=peers, hosts=hosts), spec, inboxes)
        await asyncio.gather(
            *(self.agents.call_one(index, LaunchRanks(own), state) for index, own in zip(spec.lineup, orders, strict=True))
        )

    async def _store_outputs(self, order: StoreOutputs) -> None:
        shared = await self.agents.call(ShareFiles(order.generation))
        failed = next((result for result in shared.values() if result.problem), None)
        result = failed or await self.agents.call_one(self.group.spec.lineup[0], order)
        if order.generation == self.group.generation:
            self._outputs = result

    # called by the server

    def _follow_server(self, fence: int | None) -> None:
        """Refuse servers whose lease has expired. Raises StaleServer. ``fence``: None for read access."""
        newest = max(self._fence, self.group.fence)
        if fence is None or fence == newest:
            return
        if fence < newest:
            raise StaleServer(f"the lease {fence} of this server has expired; the server with lease {newest} leads now")
        self._fence = fence
        self._wake.set()

    async def report(self, fence: int | None = None) -> GroupReport:
        """Return the state of the group. Raises StaleServer."""
        self._follow_server(fence)
        group = self.group
        phase, message = group.shown
        seen = self._observation()
        ranks = ranks_of(group, seen)
        steps = [r.step for r in ranks]
        first = seen.agents[0].status
        return GroupReport(
            job_id=self.spec.job_id,
            attempt=self.spec.attempt,
            version=self.agents.term * TERM_NUMBERS + self.version,
            generation=group.generation,
            phase=phase,
            reason=group.reason,
            message=group.message or message,
            ranks=(*(ranks or group.ranks), *group.serving),
            step=min((s for s in steps if s), default=None) if steps and all(steps) else None,
            best_step=group.best_step,
            longest_pause=group.longest_pause,
            metrics=first.metrics if first else {},
            failures=group.failures,
            incidents=group.incidents,
            events=group.events,
            checkpoints=group.checkpoints,
            pruned=group.pruned,
            checks=group.checks,
            saving=self._save_progress(),
            started_at=group.started_at,
            resumed_step=group.restore.step if group.restore and (group.reports_steps or group.restore.source != Source.NONE) else None,
            restored_from=group.restore.source if group.restore else Source.NONE,
            outcome=group.outcome if phase == GroupPhase.ENDED else None,
            checkpoint_step=group.checkpoint_step,
            unsaved=group.unsaved,
            ended_at=group.ended_at,
            nodes=node_report(group) if self.agents.term else None,
            timesheet=timesheet(group, self.clock.now()) if self.agents.term else None,
            run_ended=self.listing.run_ended,
        )

    async def news(self, seen: int) -> int:
        """Wait for changes since ``seen``. Return the value to pass next time."""
        return await self._notifier.after(seen)

    async def end(self, grace_s: float, save: bool, fence: int) -> None:
        """End the group. A later call can only shorten the grace period. ``save``: write the newest state to storage first."""
        self._follow_server(fence)
        known = self.end_request or self.group.end
        self.end_request = known.asked_again(grace_s, save) if known else EndRequest(self.clock.now(), grace_s, save)
        self._wake.set()

    async def grant(self, grant: Grant, fence: int) -> None:
        """Accept new nodes, and learn which ones to leave. Raises StaleServer."""
        self._follow_server(fence)
        self._grant = grant
        self._wake.set()

    async def drill(self, fault: str, rank: int) -> str:
        """Inject a fault and return what was done. Raises ValueError if that is not possible now."""
        if fault == "corrupt_checkpoint":
            return await self.checkpoints.corrupt_newest(self.group.damaged)
        try:
            index, (message, status) = await self._ask_agent_of(rank, Drill(fault, rank))
        except RayActorError:
            if fault != "agent":
                raise ValueError(f"rank {rank} is not running; try again when the job trains") from None
            return f"the agent of rank {rank} has died"  # on a busy node, it kills itself before its answer is sent
        self.agents.heard(index, status)
        return message

    async def profile(self, profile: Profile) -> None:
        """Start a profile. Raises ValueError if that is not possible now."""
        await self._ask_agent_of(profile.rank, TakeProfile(profile))

    async def stacks(self) -> dict[int, str]:
        """Return what each rank does now, or why that is unknown."""
        spec = self.group.spec

        async def of_node(index: int) -> dict[int, str]:
            try:
                found = await asyncio.wait_for(self.agents.call_one(index, ShowStacks()), SHOW_STACKS_S)
            except (RayActorError, TimeoutError, KeyError):
                return dict.fromkeys(spec.processes_on(index), "  its node does not respond")
            return dict.fromkeys(spec.processes_on(index), "  not running") | found

        return {rank: text for node in await asyncio.gather(*map(of_node, spec.lineup)) for rank, text in node.items()}

    async def open_exec(self, order: ExecOrder) -> tuple[int, str]:
        """Return the node of the command's rank, and the command with secrets masked. Raises ValueError if it is not possible now."""
        return await self._ask_agent_of(order.rank, OpenExec(order))

    async def _ask_agent_of(self, rank: int, order: AgentOrder[Answer], state: SavedGroup | None = None) -> tuple[int, Answer]:
        """Return the index of the rank's node and its agent's answer. Raises ValueError."""
        spec = self.group.spec
        if rank >= spec.processes:
            raise ValueError(f"the job has shrunk, and now has only ranks 0 to {spec.processes - 1}")
        index = spec.lineup[rank // spec.resources.processes_per_node]
        try:
            return index, await self.agents.call_one(index, order, state)
        except RayTaskError as error:
            raise ValueError(str(error.cause)) from None
        except TimeoutError:
            raise ValueError(f"the node of rank {rank} did not respond; try again") from None
        except KeyError:
            raise ValueError(f"the node of rank {rank} is not ready yet; try again when the job runs") from None

    async def close(self, fence: int) -> bool:
        """End all agents with their processes, and free their memory. Return whether all succeeded. The caller removes this actor."""
        self._follow_server(fence)
        self.agents.closed = True
        left = await self.agents.call(Close(), everyone=True)
        await self.agents.leave()
        return left.keys() >= node_report(self.group).held and not any(left.values())
