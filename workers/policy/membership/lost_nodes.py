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
    """``ranks_ended``: no rank can run there any more; ``shunned``: the node looks healthy to the
    server, but the job cannot use it.
    """

    evidence: str
    ranks_ended: bool
    shunned: bool = False


@dataclass(frozen=True)
class LinkFailure:
    """``witness`` reports that its ``link`` to ``peer`` is broken."""

    witness: AgentObservation
    peer: AgentObservation
    link: BrokenLink


def list_link_failures(seen: GroupObservation, now: float) -> list[LinkFailure]:
    """Return the broken links that responding agents report."""
    links = [
        (a, link)
        for a in seen.agents
        if a.status and a.status.broken_links and _is_responsive(a, seen, now)
        for link in a.status.broken_links
    ]
    peers = {a.status.inbox: a for a in seen.agents if a.status} if links else {}
    return [
        LinkFailure(witness, peers[link.to], link) for witness, link in links if link.to in peers
    ]


def find_lost_nodes(group: Group, seen: GroupObservation, now: float) -> dict[int, NodeLoss]:
    """Return the lost nodes among those that train, by index."""
    broken = list_link_failures(seen, now)
    by_peer: dict[int, list[LinkFailure]] = {}
    for one in broken:
        by_peer.setdefault(one.peer.index, []).append(one)
    found = {}
    for agent in seen.agents:
        to_it = by_peer.get(agent.index, [])
        if agent.node_lost:
            is_over = _is_over(group, agent, to_it, now) or _has_holder_seen_end(
                group, seen, agent, now
            )
            found[agent.index] = NodeLoss(f"node {_name(group, agent)} left the cluster", is_over)
        elif to_it and not agent.died and not _is_responsive(agent, seen, now):
            evidence = (
                f"node {_name(group, agent)} is cut off from its coordinator and from node "
                f"{_name(group, to_it[0].witness)}"
            )
            found[agent.index] = NodeLoss(evidence, _is_over(group, agent, to_it, now))
    split = [b for b in broken if b.link.silent_s >= SPLIT_S and _is_responsive(b.peer, seen, now)]
    if split and not found:
        # Choose the node with the most broken links. On a tie, choose the older one: the newer one
        # may have replaced the wrong end.
        counts = Counter(b.peer.index for b in split)
        worst = min(split, key=lambda b: (-counts[b.peer.index], b.peer.index))
        found[worst.peer.index] = NodeLoss(
            describe_broken_link(group, worst.witness, worst.link),
            _is_over(group, worst.peer, [], now),
            shunned=True,
        )
    return found


def describe_broken_link(group: Group, witness: AgentObservation, link: BrokenLink) -> str:
    """Name both ends of a broken link."""
    assert witness.status is not None
    return (
        f"node {_name(group, witness)} at {witness.status.inbox.host} cannot reach its neighbor "
        f"at {link.to.host}"
    )


def _is_over(group: Group, agent: AgentObservation, broken: list[LinkFailure], now: float) -> bool:
    status = agent.status
    if agent.ranks_ended_by is not None and now >= agent.ranks_ended_by:
        return True
    if status is None:
        return False
    if status.stopped and status.fenced >= group.generation.number:
        return True
    # Otherwise, a late order could still start its ranks.
    launched = status.generation == group.generation.number
    return launched and any(b.link.silent_s >= status.network_s + FENCE_MARGIN_S for b in broken)


def _has_holder_seen_end(
    group: Group, seen: GroupObservation, agent: AgentObservation, now: float
) -> bool:
    """Return whether the agent that launched the ranks has died.

    If it answered afterward, a proxy has closed its lifeline.
    """
    for holder in seen.others:
        end = holder.status.copy.sender_end if holder.status else None
        if (
            end
            and holder.heard_at
            and agent.heard_at
            and end.incarnation == group.incarnations.get(agent.index)
        ):
            return agent.heard_at <= holder.heard_at - end.age_s <= now - FENCE_MARGIN_S
    return False


def _is_responsive(agent: AgentObservation, seen: GroupObservation, now: float) -> bool:
    limit_s = heartbeat_s(len(seen.agents)) + UNHEARD_S
    return (
        not (agent.died or agent.node_lost)
        and agent.heard_at is not None
        and now - agent.heard_at < limit_s
    )


def _name(group: Group, agent: AgentObservation) -> str:
    return group.place(agent.index).label
