"""PURE: decides which nodes are lost, and when their ranks have certainly ended.

Only then may another node run these ranks. Ray needs up to 30 s to notice a node that is cut off.
Its neighbors know sooner: an agent ends its ranks when it cannot reach a neighbor for
``timeouts.network_s``. A broken link fails at both ends, so the end that we hear tells us when the
other one ended its ranks. A job on one node has no such link, so it waits for Ray.

A witness is the agent that reports a broken link, and the peer is the node at its other end.
"""

from collections import Counter
from dataclasses import dataclass

from workers.contract.agent_messages import NETWORK_S_GROWTH, BrokenLink
from workers.policy.model.group import Group
from workers.policy.model.observation import AgentObservation, GroupObservation, heartbeat_s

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
    must_be_shunned: bool = False  # the node looks healthy to the server, but the job cannot use it


@dataclass(frozen=True)
class LinkFailure:
    """A report from ``witness`` that its ``link`` to ``peer`` is broken."""

    witness: AgentObservation
    peer: AgentObservation
    link: BrokenLink


def list_link_failures(observation: GroupObservation, now: float) -> list[LinkFailure]:
    """Return the broken links that responding agents report."""
    links = [
        (agent, link)
        for agent in observation.agents
        if agent.status and agent.status.broken_links and _is_responsive(agent, observation, now)
        for link in agent.status.broken_links
    ]
    if not links:
        return []
    # A link names its other end by ``peer_address``, the address of that node's agent.
    peers = {agent.status.peer_address: agent for agent in observation.agents if agent.status}
    return [
        LinkFailure(witness, peers[link.to], link) for witness, link in links if link.to in peers
    ]


def find_lost_nodes(group: Group, observation: GroupObservation, now: float) -> dict[int, NodeLoss]:
    """Return the lost nodes among those that train, by index.

    A node is lost if Ray says so, or if neither the coordinator nor a neighbor can reach it. If two
    nodes respond but cannot reach each other, one of them counts as lost.
    """
    link_failures = list_link_failures(observation, now)
    failures_by_peer: dict[int, list[LinkFailure]] = {}
    for failure in link_failures:
        failures_by_peer.setdefault(failure.peer.index, []).append(failure)
    losses = {}
    for agent in observation.agents:
        broken_links = failures_by_peer.get(agent.index, [])
        if agent.node_lost:
            ranks_ended = _have_ranks_ended(group, agent, broken_links, now)
            evidence = f"node {_node_label(group, agent)} left the cluster"
            losses[agent.index] = NodeLoss(evidence, ranks_ended)
        # If only the agent's process has died, a new agent replaces it, and the node is not lost.
        elif broken_links and not agent.died and not _is_responsive(agent, observation, now):
            evidence = (
                f"node {_node_label(group, agent)} is cut off from the head and from node "
                f"{_node_label(group, broken_links[0].witness)}"
            )
            losses[agent.index] = NodeLoss(
                evidence, _have_ranks_ended(group, agent, broken_links, now)
            )
    return losses or _choose_split_loss(group, observation, link_failures, now)


def _choose_split_loss(
    group: Group, observation: GroupObservation, link_failures: list[LinkFailure], now: float
) -> dict[int, NodeLoss]:
    """Choose one node to replace if responding nodes have long been unable to reach each other.

    Returns its loss by its index, or nothing.
    """
    lasting = [failure for failure in link_failures if failure.link.silent_s >= SPLIT_S]
    splits = [failure for failure in lasting if _is_responsive(failure.peer, observation, now)]
    if not splits:
        return {}
    # Choose the node with the most broken links. On a tie, choose the older one, which has the
    # lower index. The newer one may already be a replacement, for the wrong end of this link.
    link_counts = Counter(failure.peer.index for failure in splits)
    worst = min(splits, key=lambda failure: (-link_counts[failure.peer.index], failure.peer.index))
    # The node still responds, so its agent can confirm that its ranks have ended, and we pass no
    # links as proof. The server sees a healthy node, so the job must shun it explicitly.
    loss = NodeLoss(
        describe_broken_link(group, worst.witness, worst.link),
        _have_ranks_ended(group, worst.peer, broken=[], now=now),
        must_be_shunned=True,
    )
    return {worst.peer.index: loss}


def describe_broken_link(group: Group, witness: AgentObservation, link: BrokenLink) -> str:
    """Name both ends of a broken link."""
    assert witness.status is not None
    return (
        f"node {_node_label(group, witness)} at {witness.status.peer_address.host} "
        f"cannot reach its neighbor at {link.to.host}"
    )


def _have_ranks_ended(
    group: Group, agent: AgentObservation, broken: list[LinkFailure], now: float
) -> bool:
    """Return whether the agent's ranks have certainly ended. ``broken``: the links to its node.

    There are three proofs: enough time has passed since Ray lost the node (``ranks_ended_by``), the
    agent has said so, or a link to its node has been silent for long enough.
    """
    status = agent.status
    if agent.ranks_ended_by is not None and now >= agent.ranks_ended_by:
        return True
    if status is None:
        return False
    # ``fenced_generation`` is the newest generation that can never start again on that node.
    if status.stopped and status.fenced_generation >= group.generation.number:
        return True
    # An agent ends its ranks itself once a link is silent for ``network_s``. That proves their end
    # only if it has launched this generation, or a late order could still start them.
    has_launched = status.generation == group.generation.number
    silent_s = max((failure.link.silent_s for failure in broken), default=0.0)
    # The agent may have raised its limit after its last report, until the link fell silent.
    unheard_s = max(0.0, now - silent_s - (agent.heard_at or 0.0))
    limit_s = status.network_s + NETWORK_S_GROWTH * unheard_s + FENCE_MARGIN_S
    return has_launched and silent_s >= limit_s


def _is_responsive(agent: AgentObservation, observation: GroupObservation, now: float) -> bool:
    """Return whether the agent is alive, and its heartbeat is not overdue."""
    if agent.died or agent.node_lost or agent.heard_at is None:
        return False
    return now - agent.heard_at < heartbeat_s(len(observation.agents)) + UNHEARD_S


def _node_label(group: Group, agent: AgentObservation) -> str:
    return group.place(agent.index).label
