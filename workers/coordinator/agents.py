"""Finds, creates, polls and replaces a coordinator's agents, and sends them orders.

An agent follows the coordinator with the highest term. An incarnation is one process of an agent.
"""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from ray.exceptions import ActorDiedError, OutOfMemoryError, RayActorError, RayTaskError

from workers.agent.address import NodeGone, find_node_address
from workers.agent.leader import StaleLeader
from workers.contract.agent_messages import AgentStatus
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import NodePlace
from workers.contract.orders import (
    AgentOrder,
    CloseAgent,
)
from workers.contract.secrets import Secrets
from workers.coordinator.agent_actors import (
    PickledArgument,
    clean_up_machine,
    make_agent,
    release_node,
)
from workers.policy.lost_nodes import RANKS_END_S
from workers.policy.model.group import Group
from workers.policy.model.observation import (
    SHORTEST_S,
    AgentEvent,
    AgentObservation,
    ClockOffset,
    heartbeat_s,
    shift_to_local_clock,
)
from workers.system.background import run_in_thread
from workers.system.clock import SteadyClock
from workers.system.processes import clean_up_group, is_only_machine

_log = logging.getLogger(__name__)

TAKE_OVER_S = 10.0  # for all agents to answer a new coordinator; then the silent ones are missing
FOLLOW_S = 5.0  # for an agent to accept a new coordinator; then try again
POLL_S = 2.5  # an agent whose heartbeat is this late is missing
RAY_TIMEOUT_S = 2.0  # for Ray to report on a node
ORDER_S = 60.0
CLOSE_S = 15.0  # for the agent of a retired node to clean up
CLOSE_RESERVE_S = 2.0  # the same for a reserve when the group ends. Its cleanup gets as long again
RETURN_CHECK_S = 15.0  # between checks whether a lost machine is back


class AgentPool:
    """All agents of a group, and the newest that each has reported. Nodes are known by index.

    It calls ``changed(urgent)`` when there is news, and ``say(event)`` for each event from a node.
    """

    def __init__(
        self,
        spec: GroupSpec,
        secrets: Secrets,
        clock: SteadyClock,
        changed: Callable[[bool], None],
        say: Callable[[AgentEvent], None],
    ) -> None:
        self.term = 0
        self._key = spec.key
        self.closed = False
        self.observations: dict[int, AgentObservation] = {}  # by node
        self._spec = PickledArgument(spec)
        self.secrets = secrets
        self._clock = clock
        self._on_change = changed
        self._record_event = say
        # Indexes of the nodes that have left the job, and that ``release`` has given back.
        self.released: set[int] = set()
        # Indexes of the nodes that were never granted, also after they were retired. Nothing waits
        # for them, and users get no events about them.
        self.reserves: set[int] = set()
        self._places: dict[int, NodePlace] = {}
        self._agents: dict[int, Any] = {}
        self._watchers: dict[int, asyncio.Task[None]] = {}  # one for each member
        self._cleanup_tasks: list[asyncio.Task[None]] = []
        self._offsets: dict[int, ClockOffset] = {}  # clock offsets of the nodes

    def _get_or_create_agent(self, index: int) -> Any:
        return make_agent(self._spec, self._places[index], self.secrets, index in self.reserves)

    def _add_nodes(self, places: Iterable[NodePlace]) -> None:
        """Register the nodes that are new. Their agents count as missing until they answer."""
        for place in places:
            if place.index not in self._places:
                self._places[place.index] = place
                self.observations[place.index] = AgentObservation(
                    place.index, status=None, missing_since=self._clock.now()
                )

    # taking over

    async def lead(self, term: int, group: Group) -> None:
        """Make the members' agents follow ``term``, and wait a while for their first answers."""
        self.term = term
        self.track(group)
        deadline = time.monotonic() + TAKE_OVER_S
        while not self.closed and time.monotonic() < deadline:
            awaited = (self.observations[index] for index in self._places.keys() - self.reserves)
            if all(agent.status or agent.node_lost for agent in awaited):
                return
            await asyncio.sleep(0.01)

    # watching

    def track(self, group: Group) -> None:
        """Watch exactly the members of the group, and create agents on new ones."""
        # New agents get the spec, so pickle it again when it has changed.
        if group.spec is not self._spec.value:
            self._spec = PickledArgument(group.spec)
        self._add_nodes(group.members)
        members = {place.index for place in group.members}
        reserves = {reserve.place.index for reserve in group.membership.reserves}
        promoted = self.reserves & (members - reserves)
        self.reserves = (self.reserves | reserves) - promoted
        for index in promoted:
            if status := self.observations[index].status:
                self._report_new_events(status, previous=None)
        for index in self._watchers.keys() - members:
            self._watchers.pop(index).cancel()
        for index in members - self._watchers.keys():
            self._watchers[index] = asyncio.create_task(self._watch(index))

    async def _watch(self, index: int) -> None:
        """Poll one agent until the group closes or the node is lost.

        Replace the agent if its process dies.
        """
        while not (self.closed or self.observations[index].node_lost):
            agent = self._agents.get(index)
            # The node is new, or its agent could not be created yet.
            if agent is None:
                await self._replace_agent(index)
                continue
            try:
                await self._poll(index, agent)
            # The agent is silent, but may be alive.
            except TimeoutError:
                self._mark_missing(index, died=False)
                await self._check_node_in_ray(index)
            except (ActorDiedError, OutOfMemoryError) as error:
                if isinstance(error, OutOfMemoryError):
                    self.observations[index] = replace(
                        self.observations[index], killed_for_memory=True
                    )
                # Ask Ray first, so that a lost node is not reported as a lost agent.
                await self._check_node_in_ray(index)
                self._mark_missing(index, died=True)
                await self._replace_agent(index)
            except Exception as error:  # keep polling whatever Ray raises
                if isinstance(error, RayTaskError) and isinstance(error.cause, StaleLeader):
                    _log.warning(
                        "agent %s follows another coordinator, so this one exits: %s",
                        index,
                        error.cause,
                    )
                    os._exit(1)  # Ray starts a new coordinator if none leads
                if not isinstance(error, RayActorError):
                    _log.warning("agent %s failed to answer: %s", index, error)
                self._mark_missing(index, died=False)
                await self._check_node_in_ray(index)
                await asyncio.sleep(0.1)

    async def _poll(self, index: int, agent: Any) -> None:
        """Wait until the agent's status changes or its heartbeat is due, and record the status.

        Raises TimeoutError if the answer is late, and Ray's errors.
        """
        last_status = self.observations[index].status
        wait_s = heartbeat_s(len(self._spec.value.nodes))
        last_version = last_status.version if last_status else 0
        status = await asyncio.wait_for(
            agent.poll.remote(self.term, last_version, wait_s), wait_s + POLL_S
        )
        self.record_status(index, status)
        # Only jobs with many nodes have a heartbeat interval above the minimum.
        is_large_job = wait_s > SHORTEST_S
        # In a large job, pause after a change. The node's other ranks will soon change too, and one
        # answer can then cover all.
        if status.version != last_version and is_large_job:
            await asyncio.sleep(wait_s / 8)

    async def _replace_agent(self, index: int) -> None:
        """Try once to create the agent of a node that has none, and make it follow our term."""
        if self.closed:  # the agent has ended on request
            return
        try:
            self._agents[index] = await asyncio.to_thread(self._get_or_create_agent, index)
            status = await asyncio.wait_for(self._agents[index].follow.remote(self.term), FOLLOW_S)
            self.record_status(index, status)
        except NodeGone:
            await self._mark_node_lost(index)
        except Exception as error:
            _log.warning("agent %s cannot be created yet: %s", index, error)
            await self._check_node_in_ray(index)
            await asyncio.sleep(0.05)

    async def _check_node_in_ray(self, index: int) -> None:
        """Ask Ray whether the node of a silent agent is still alive.

        If so, the agent is marked as ``alive``, and the policy waits longer for it. A node that has
        left the cluster is marked as lost.
        """
        alive = False
        try:
            await run_in_thread(
                find_node_address, self._places[index].node_id, limit_s=RAY_TIMEOUT_S
            )
            alive = True
        except NodeGone:
            await self._mark_node_lost(index)
        except Exception as error:
            _log.warning("Ray does not report on node %s: %s", index, error)
        # The agent may have answered while we waited for Ray. Mark it only if it is still silent.
        if self.observations[index].missing_since is not None:
            self.observations[index] = replace(self.observations[index], alive=alive)

    async def _mark_node_lost(self, index: int) -> None:
        """Record that a node has left the cluster, and by when its ranks have certainly ended."""
        if self.observations[index].node_lost:
            return
        ranks_ended = False
        # The whole cluster runs on this machine, so we can end the node's ranks ourselves.
        # Otherwise its agent ends them within RANKS_END_S.
        if is_only_machine():
            node_key = f"{self._key}.{index}"
            survivors = await asyncio.to_thread(clean_up_group, node_key)
            ranks_ended = not survivors
        ended_by = self._clock.now() + (0.0 if ranks_ended else RANKS_END_S)
        self.observations[index] = replace(
            self.observations[index], node_lost=True, ranks_ended_by=ended_by
        )
        self._on_change(True)

    def record_status(self, index: int, status: AgentStatus) -> None:
        """Record an agent's status, unless it is outdated."""
        if self.observations[index].node_lost:  # a late answer
            return
        previous = self.observations[index].status
        if previous is not None and previous.incarnation != status.incarnation:
            previous = None  # it came from an earlier agent
        if previous is not None and previous.version > status.version:
            return
        if index not in self.reserves:
            self._report_new_events(status, previous)
        now = self._clock.now()
        # The node's clock may differ from ours, so convert the times in the status.
        offset = self._offsets.setdefault(index, ClockOffset())
        offset.add_sample(status, now)
        has_changed = previous is None or previous.version != status.version
        was_missing = self.observations[index].missing_since is not None
        self.observations[index] = AgentObservation(
            index, shift_to_local_clock(status, offset.seconds), heard_at=now
        )
        # A mere heartbeat is not urgent.
        self._on_change(has_changed or was_missing)

    def _report_new_events(self, status: AgentStatus, previous: AgentStatus | None) -> None:
        """Pass on the notes in ``status`` that ``previous`` did not have yet.

        A note is an agent's message for the user. An event is marked as ``again`` if an earlier
        coordinator may have recorded it, so that the policy checks it for a duplicate. That applies
        to the first notes that we see from an agent.
        """
        reported_notes = 0
        if previous is not None:
            reported_notes = previous.notes_left_out + len(previous.notes)
        # A status leaves out its oldest notes, and only counts them. So ``reported_notes`` counts
        # from the agent's start, and must be converted to an index in ``status.notes``.
        first_new_note = max(0, reported_notes - status.notes_left_out)
        for rank, reason, text in status.notes[first_new_note:]:
            self._record_event(AgentEvent(reason, text, rank, again=not reported_notes))

    def _mark_missing(self, index: int, died: bool) -> None:
        """Record that an agent does not respond. ``died``: its process is known to have ended."""
        agent = self.observations[index]
        self.observations[index] = replace(
            agent, missing_since=agent.missing_since or self._clock.now(), died=died or agent.died
        )
        self._on_change(True)

    def discount_stall(self, lapse_s: float) -> None:
        """Shorten each agent's silence by ``lapse_s``, the time in which this process stalled."""
        for index, agent in self.observations.items():
            if agent.missing_since is not None:
                self.observations[index] = replace(
                    agent, missing_since=agent.missing_since + lapse_s
                )

    # orders

    async def call_one[Response](self, index: int, order: AgentOrder[Response]) -> Response:
        """Send an order to one agent and return its answer.

        Raises Ray's errors and TimeoutError.
        """
        return await self._send(index, PickledArgument(order))

    async def _send[Response](
        self, index: int, order: PickledArgument[AgentOrder[Response]]
    ) -> Response:
        """Send a pickled order and return the answer. If that is a status, record it too."""
        agent = self._agents[index]
        # A ``long`` order takes as long as its data needs.
        timeout_s = None if order.value.long else ORDER_S
        answer: Response = await asyncio.wait_for(agent.apply.remote(self.term, order), timeout_s)
        # The agent may have been replaced while we waited.
        if isinstance(answer, AgentStatus) and self._agents.get(index) is agent:
            self.record_status(index, answer)
        return answer

    async def broadcast[Response](
        self, order: AgentOrder[Response], everyone: bool = False, without: Collection[int] = ()
    ) -> Mapping[int, Response]:
        """Send one order to the active nodes except ``without``, and return the answers by node.

        With ``everyone``, the order goes to all agents. Raises the first error after all have
        answered.
        """
        if everyone:
            return await self.call_each(dict.fromkeys(self._agents, order))
        nodes = [index for index in self._spec.value.active_indexes if index not in without]
        return await self.call_each(dict.fromkeys(nodes, order))

    async def call_each[Response](
        self, orders: Mapping[int, AgentOrder[Response]]
    ) -> Mapping[int, Response]:
        """Send each node that has an agent its order, and return the answers by node.

        Raises the first error after all answered.
        """
        indexes = [index for index in orders if index in self._agents]
        # Many nodes get the same order, so pickle each distinct one only once.
        orders_by_id = {id(order): order for order in orders.values()}
        pickled_by_id = {key: PickledArgument(order) for key, order in orders_by_id.items()}
        calls = (self._send(index, pickled_by_id[id(orders[index])]) for index in indexes)
        answers = await asyncio.gather(*calls, return_exceptions=True)
        by_node: dict[int, Response] = {}
        for index, answer in zip(indexes, answers, strict=True):
            if isinstance(answer, BaseException):
                raise answer
            by_node[index] = answer
        return by_node

    def list_senders(self) -> list[Callable[[AgentOrder[Any]], Awaitable[Any]]]:
        """Return for each active node, in their order, a function that sends it an order."""
        return [partial(self.call_one, index) for index in self._spec.value.active_indexes]

    # ending

    async def release(self, place: NodePlace, close_s: float = CLOSE_S) -> None:
        """Clean up a node that has left the job, and free its resources.

        If its agent fails to clean up, we try without the agent. That raises an error while the
        node is cut off, so the node does not count as released, and is not granted again yet.
        """
        try:
            await asyncio.wait_for(self.call_one(place.index, CloseAgent()), close_s)
            is_clean = True
        except Exception:
            is_clean = False
        await asyncio.to_thread(release_node, self._key, place)
        self._agents.pop(place.index, None)
        # ``_clean_up_node`` returns False if the machine has left the cluster. Then we clean up
        # when it is back.
        if not is_clean and not await self._clean_up_node(place):
            self._cleanup_tasks.append(asyncio.create_task(self._clean_up_when_back(place)))
        self.released.add(place.index)

    async def _clean_up_node(self, place: NodePlace) -> bool:
        """Clean up a node without its agent. Return False if its machine is gone."""
        if is_only_machine():
            await asyncio.to_thread(clean_up_group, f"{self._key}.{place.index}")
            return True
        return await run_in_thread(clean_up_machine, self._key, place)

    async def _clean_up_when_back(self, place: NodePlace) -> None:
        """Clean up a lost machine once it has joined again.

        Orphan cleanup skips running groups, so the snapshots would stay until the job ends.
        """
        while not self.closed:
            await asyncio.sleep(RETURN_CHECK_S)
            with contextlib.suppress(Exception):
                if await self._clean_up_node(place):
                    return

    async def close_reserves(self) -> None:
        """Release the reserves, as far as that is quick. The search for orphans does the rest."""
        closing = (
            asyncio.wait_for(
                self.release(self._places[index], CLOSE_RESERVE_S), 2 * CLOSE_RESERVE_S
            )
            for index in self.reserves - self.released
        )
        await asyncio.gather(*closing, return_exceptions=True)
        for index in self.reserves:
            self._agents.pop(index, None)

    async def leave(self) -> None:
        """End the agents' processes. Their ranks must have ended."""
        await asyncio.gather(
            *(asyncio.wait_for(agent.leave.remote(), ORDER_S) for agent in self._agents.values()),
            return_exceptions=True,
        )
