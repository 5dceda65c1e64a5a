"""PURE: what a coordinator observes before each decision, and questions about it.

Agents report every change that matters at once, and otherwise send heartbeats. Large jobs send
fewer heartbeats, not smaller ones, because Ray's work per call outweighs the content.

Clocks of hosts may differ by minutes, so an agent's times are converted to the coordinator's clock.
Small differences are ignored, so times stay exact on one host or with synchronized clocks.
"""

import math
from dataclasses import dataclass, field, fields, replace

from keepstep.protocol.reasons import EventReason
from workers.contract.agent_messages import (
    AgentStatus,
    CatalogEntry,
    OutputsResult,
    ScriptCheckpointStatus,
)
from workers.contract.group_spec import Assignment
from workers.contract.health import NodeFault
from workers.contract.messages import (
    RankReport,
    RunEnded,
)
from workers.policy.model.actions import CheckpointTask, TaskResult
from workers.policy.model.group import Group
from workers.policy.model.group_state import EndRequest

AGENT_LOST_S = 3.0  # an agent that does not respond for this long is gone
AGENT_PAUSED_S = 15.0  # the same while Ray says that it is alive: its ranks keep training
AGENT_RETURN_S = 45.0  # if no new agent runs by then, the node is lost


@dataclass(frozen=True)
class AgentObservation:
    """What the coordinator knows about one agent.

    Ray reports ``died`` (its process ended), ``node_lost``, and ``alive`` for an agent that does
    not respond. ``missing_since``: when it stopped responding; ``heard_at``: when the status
    arrived.
    """

    index: int
    status: AgentStatus | None
    missing_since: float | None = None
    died: bool = False
    node_lost: bool = False
    alive: bool = False
    heard_at: float | None = None
    ranks_ended_by: float | None = None  # if ``node_lost``: when its ranks have certainly ended
    killed_for_memory: bool = False  # by Ray's memory monitor


@dataclass(frozen=True)
class AgentEvent:
    """An event from a node. ``again``: it may have been recorded before."""

    reason: EventReason
    text: str
    rank: int | None = None
    again: bool = False


@dataclass(frozen=True)
class NodeShutdown:
    """A node has got SIGTERM, and stops by ``deadline``.

    ``since``: when the coordinator heard of it. Both are on its clock.
    """

    since: float
    deadline: float
    is_head: bool = False


@dataclass(frozen=True)
class HealthReading:
    """The faults that the nodes' monitors found after ``generation`` had failed, by node index."""

    generation: int
    faults: dict[int, NodeFault] = field(default_factory=dict)


@dataclass(frozen=True)
class GroupObservation:
    """All that a decision is based on.

    ``catalog``: checkpoints in storage, newest first; None: not read in this recovery yet.
    """

    agents: tuple[AgentObservation, ...]  # of the active nodes, in their order
    catalog: tuple[CatalogEntry, ...] | None = None
    catalog_problem: str | None = None
    end_request: EndRequest | None = None
    past_generation: int = -1  # newest generation of this attempt found in storage
    folder_refusal: str | None = None  # why this attempt may not use the job's folder
    run_ended: RunEnded | None = None  # the outcome, if an earlier attempt stored one
    tasks: frozenset[CheckpointTask] = frozenset()  # running checkpoint tasks
    storage_hangs: bool = False  # an abandoned call to storage has not returned
    fence: int = 0  # fencing token of the newest server
    inactive_agents: tuple[AgentObservation, ...] = ()  # of spares, leaving nodes and reserves
    assignment: Assignment | None = None  # the newest one
    released: frozenset[int] = frozenset()  # retired nodes of which nothing is left
    outputs: OutputsResult | None = None
    health: HealthReading | None = None
    shutdowns: dict[str, NodeShutdown] = field(default_factory=dict)  # by node id
    # since the last decision
    task_results: tuple[TaskResult, ...] = ()  # of checkpoint tasks
    agent_events: tuple[AgentEvent, ...] = ()
    lapse_s: float = 0.0  # time in which this process did not run; deadlines move by it

    @property
    def statuses(self) -> list[AgentStatus]:
        """The last status of each active node that has sent one."""
        return [agent.status for agent in self.agents if agent.status]


def list_lost_agents(observation: GroupObservation, now: float) -> list[AgentObservation]:
    """Return agents whose process or node ended, or that have not responded for too long."""
    return [
        agent
        for agent in observation.agents
        if agent.died or agent.node_lost or _is_silent(agent, now)
    ]


def list_gone_agents(
    group: Group, observation: GroupObservation, now: float
) -> list[AgentObservation]:
    """Return the lost agents that have had AGENT_RETURN_S of this state to come back."""
    return [
        agent
        for agent in list_lost_agents(observation, now)
        if now - max(agent.missing_since or 0.0, group.state.since) > AGENT_RETURN_S
    ]


def is_fenced(group: Group, agent: AgentObservation) -> bool:
    """Return whether an agent confirms that this generation neither runs nor can start there."""
    status = agent.status
    return bool(status and status.stopped and status.fenced_generation >= group.generation.number)


def list_state_holders(group: Group, observation: GroupObservation) -> tuple[AgentObservation, ...]:
    """Return the agents whose memory can be used: those of active and leaving nodes."""
    leaving = {place.index for place in group.membership.leaving}
    return (
        *observation.agents,
        *(agent for agent in observation.inactive_agents if agent.index in leaving),
    )


def _is_silent(agent: AgentObservation, now: float) -> bool:
    """Return whether an agent has not responded for too long. It gets longer if its node lives."""
    limit_s = AGENT_PAUSED_S if agent.alive else AGENT_LOST_S
    return agent.missing_since is not None and now - agent.missing_since >= limit_s


def are_all_ranks_stopped(observation: GroupObservation) -> bool:
    """Return whether no rank runs on any node."""
    return all(agent.status and agent.status.stopped for agent in observation.agents)


def list_responding_statuses(observation: GroupObservation) -> list[AgentStatus]:
    """Return the statuses of the active nodes that still respond."""
    return [
        agent.status
        for agent in observation.agents
        if agent.status and agent.missing_since is None and not agent.node_lost
    ]


def measure_idle_s(observation: GroupObservation, now: float, since: float = -math.inf) -> float:
    """Return how long no node has moved state or files, counted from ``since`` at the earliest.

    Every limit on a read, a write or a fetch applies to this time, never to the total.
    """
    moved_at = [
        (agent.heard_at or now) - agent.status.transfer_idle_s
        for agent in observation.agents
        if agent.status
    ]
    return now - max([since, *moved_at])


def is_copying_files(observation: GroupObservation) -> bool:
    """Return whether a node that responds is copying the script's files or logs."""
    return any(status.copying for status in list_responding_statuses(observation))


def is_awaiting_launch(observation: GroupObservation) -> bool:
    """Return whether a node that responds has begun to prepare files for a coming launch."""
    return any(status.awaits_launch for status in list_responding_statuses(observation))


def find_script_checkpoint(observation: GroupObservation) -> ScriptCheckpointStatus:
    status = observation.agents[0].status if observation.agents else None
    return status.script_checkpoint if status else ScriptCheckpointStatus()


def find_storage_problem(
    group: Group, observation: GroupObservation, *, needs_writes: bool
) -> str | None:
    """Return a message if a responding node's probe of the job's folder fails, else None.

    A folder that can only be read counts as a problem only with ``needs_writes``.
    """
    for agent in observation.agents:
        status = agent.status
        if status is None or agent.missing_since is not None:
            continue
        write_problem = status.storage.write_problem if needs_writes else None
        problem = status.storage.read_problem or write_problem
        if problem is not None:
            node = group.place(status.index).label
            return f"node {node} cannot use {group.spec.storage_url}: {problem}"
    return None


def list_rank_reports(
    group: Group, observation: GroupObservation, serving: bool = False
) -> tuple[RankReport, ...]:
    """Return this generation's reports of the ranks that train, sorted by rank.

    With ``serving``, return those of the ranks that serve instead.
    """
    reports = [
        report
        for agent in observation.agents
        if agent.status
        for report in agent.status.ranks
        if report.generation == group.generation.number and report.serves == serving
    ]
    # Until a script reports steps, a rank counts optimizer updates in their place. If we know that
    # this script reports steps itself, drop those counts.
    if group.progress.reports_steps:
        reports = [report.without_counted_steps() for report in reports]
    reports.sort(key=lambda report: report.rank)
    return tuple(_align_counted_steps(report, reports[0]) for report in reports)


def _align_counted_steps(report: RankReport, first: RankReport) -> RankReport:
    """Count a rank's steps from the one that rank 0 has loaded. Only that rank has a log."""
    if report is first or not (report.counted and first.counted):
        return report
    offset = first.loaded_step - (report.loaded_step or 0) if first.loaded_step else 0
    return replace(report, step=report.step and report.step + offset, loaded_step=first.loaded_step)


SHORTEST_S = 0.5
PER_SECOND = 256  # heartbeats that a coordinator gets at most


def heartbeat_s(nodes: int) -> float:
    """Return the seconds between an agent's heartbeats: 0.5 up to 128 nodes, 4 with 1,024."""
    return max(SHORTEST_S, nodes / PER_SECOND)


ALIKE_S = 0.25  # smaller offsets count as zero
JUMP_S = 2.0  # if the offset grows by more, the clock was changed; the message was not just late

_TIME_FIELDS = tuple(field.name for field in fields(RankReport) if field.name.endswith("_at"))


@dataclass
class ClockOffset:
    """Estimates by how many seconds a node's clock is behind ours.

    Each status gives a sample: the true offset plus the delay of the message. So the smallest
    sample is the best.
    """

    smallest_s: float | None = None

    def add_sample(self, status: AgentStatus, now: float) -> None:
        """Take a sample from a status that has arrived at ``now``."""
        if status.at is None:
            return
        offset_s = now - status.at
        # Keep the smallest sample. But if a sample is more than JUMP_S above it, assume that a
        # clock was changed, and start again from that sample.
        if (
            self.smallest_s is None
            or offset_s < self.smallest_s
            or offset_s - self.smallest_s > JUMP_S
        ):
            self.smallest_s = offset_s

    @property
    def seconds(self) -> float:
        """The offset to apply: 0 if it is unknown or negligible."""
        if self.smallest_s is None or abs(self.smallest_s) < ALIKE_S:
            return 0.0
        return self.smallest_s


def shift_to_local_clock(status: AgentStatus, offset: float) -> AgentStatus:
    """Return the status with the times of its ranks moved by ``offset`` seconds."""
    if not offset:
        return status
    return replace(status, ranks=tuple(_shift_times(rank, offset) for rank in status.ranks))


def _shift_times(rank: RankReport, offset: float) -> RankReport:
    times = {name: getattr(rank, name) for name in _TIME_FIELDS}
    return replace(rank, **{name: at + offset for name, at in times.items() if at is not None})
