"""PURE: decides which nodes are lost, and when their ranks have certainly ended.

Only then may another node run these ranks. Ray needs up to 30 s to notice a node that is cut off.
Its neighbors know sooner: an agent ends its ranks when it cannot reach a neighbor for
``timeouts.network_s``. A broken link fails at both ends, so the end that we hear tells us when the
other one ended its ranks. A job on one node has no such link, because a lost copy holder must not
end its ranks. That holder only sees when the agent's process ends.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from workers.contract.agent_messages import BrokenLink
from workers.policy.heartbeats import heartbeat_s
from workers.policy.model.group import Group
from workers.policy.model.observation import AgentObservation, GroupObservation

# After Ray lost a node: its agent ends the ranks after 10 s without a coordinator, plus 9 s in
# which Ray has not confirmed the node.
RANKS_END_S = 25.0
UNHEARD_S = 1.5  # after a heartbeat was due
FENCE_MARGIN_S = 1.0  # for the other end of a link to notice the break and end its ranks
# If two nodes respond but cannot reach each other for this long, one of them is replaced.
SPLIT_S = 10.0
FILES_LOST = (
    "the job has lost a node's working directory. "
    "Files that the script wrote there after the last upload to the object store are gone, "
    "usually those of a few seconds. The script may not write them again, so check its results"
)


@dataclass(frozen=True)
class NodeLoss:
    """Why a node counts as lost, and what follows from that."""

    evidence: str
    ranks_ended: bool  # no rank can run there any more
    shunned: bool = False  # the node looks healthy to the server, but the job cannot use it


@dataclass(frozen=True)
class LinkFailure:
    """A report from ``witness`` that its ``link`` to ``peer`` is broken."""

    witness: AgentObservation
    peer: AgentObservation
    link: BrokenLink


def list_link_failures(seen: GroupObservation, now: float) -> list[LinkFailure]:
    """Return the broken links that responding agents report."""
    links = [
        (agent, link)
        for agent in seen.agents
        if agent.status and agent.status.broken_links and _is_responsive(agent, seen, now)
        for link in agent.status.broken_links
    ]
    if not links:
        return []
    peers = {agent.status.inbox: agent for agent in seen.agents if agent.status}
    return [
        LinkFailure(witness, peers[link.to], link) for witness, link in links if link.to in peers
    ]


def find_lost_nodes(group: Group, seen: GroupObservation, now: float) -> dict[int, NodeLoss]:
    """Return the lost nodes among those that train, by index."""
    broken = list_link_failures(seen, now)
    by_peer: dict[int, list[LinkFailure]] = {}
    for failure in broken:
        by_peer.setdefault(failure.peer.index, []).append(failure)
    losses = {}
    for agent in seen.agents:
        incoming = by_peer.get(agent.index, [])
        if agent.node_lost:
            is_over = _is_over(group, agent, incoming, now)
            is_over = is_over or _has_holder_seen_end(group, seen, agent, now)
            losses[agent.index] = NodeLoss(f"node {_name(group, agent)} left the cluster", is_over)
        elif incoming and not agent.died and not _is_responsive(agent, seen, now):
            evidence = (
                f"node {_name(group, agent)} is cut off from its coordinator and from node "
                f"{_name(group, incoming[0].witness)}"
            )
            losses[agent.index] = NodeLoss(evidence, _is_over(group, agent, incoming, now))
    lasting = [failure for failure in broken if failure.link.silent_s >= SPLIT_S]
    split = [failure for failure in lasting if _is_responsive(failure.peer, seen, now)]
    if split and not losses:
        # Choose the node with the most broken links. On a tie, choose the older one: the newer one
        # may have replaced the wrong end.
        counts = Counter(failure.peer.index for failure in split)
        worst = min(split, key=lambda failure: (-counts[failure.peer.index], failure.peer.index))
        losses[worst.peer.index] = NodeLoss(
            describe_broken_link(group, worst.witness, worst.link),
            _is_over(group, worst.peer, broken=[], now=now),
            shunned=True,
        )
    return losses


def describe_broken_link(group: Group, witness: AgentObservation, link: BrokenLink) -> str:
    """Name both ends of a broken link."""
    assert witness.status is not None
    return (
        f"node {_name(group, witness)} at {witness.status.inbox.host} cannot reach its neighbor "
        f"at {link.to.host}"
    )


def _is_over(group: Group, agent: AgentObservation, broken: list[LinkFailure], now: float) -> bool:
    """Return whether the agent's ranks have certainly ended. ``broken``: the links to its node."""
    status = agent.status
    if agent.ranks_ended_by is not None and now >= agent.ranks_ended_by:
        return True
    if status is None:
        return False
    if status.stopped and status.fenced >= group.generation.number:
        return True
    # Otherwise, a late order could still start its ranks.
    launched = status.generation == group.generation.number
    limit_s = status.network_s + FENCE_MARGIN_S
    return launched and any(failure.link.silent_s >= limit_s for failure in broken)


def _has_holder_seen_end(
    group: Group, seen: GroupObservation, agent: AgentObservation, now: float
) -> bool:
    """Return whether the agent that launched the ranks has died.

    If it answered afterward, a proxy has closed its lifeline.
    """
    for holder in seen.others:
        end = holder.status.copy.sender_end if holder.status else None
        if not (end and holder.heard_at and agent.heard_at):
            continue
        if end.incarnation == group.incarnations.get(agent.index):
            ended_at = holder.heard_at - end.age_s
            return agent.heard_at <= ended_at <= now - FENCE_MARGIN_S
    return False


def _is_responsive(agent: AgentObservation, seen: GroupObservation, now: float) -> bool:
    if agent.died or agent.node_lost or agent.heard_at is None:
        return False
    return now - agent.heard_at < heartbeat_s(len(seen.agents)) + UNHEARD_S


def _name(group: Group, agent: AgentObservation) -> str:
    return group.place(agent.index).label
