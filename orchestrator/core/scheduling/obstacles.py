"""Tells a job why it cannot start, and what the nodes offer instead. PURE.

A selector is what a job requires of its nodes' labels. A domain is a set of nodes that agree in the
labels that ``selector.same`` names, and all nodes of a job must be in one domain.
"""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.protocol.reasons import Reason
from orchestrator.core.model.node_labels import GPU_TYPE, RAY_GPU_TYPE, NodeSelector
from orchestrator.core.model.resources import NodeRequirements, describe_capacity, format_quantity
from orchestrator.core.scheduling.pool import NodePool

LISTED = 8  # a message lists at most this many values or labels


def describe_requirements(requirements: NodeRequirements, count: int) -> str:
    nodes = f"{count} nodes, each" if count > 1 else "1 node"
    capacity = describe_capacity(requirements.capacity, requirements.capacity)
    return f"needs {nodes} with {capacity}{requirements.selector.in_words()}"


def explain_no_placement(
    pool: NodePool, requirements: NodeRequirements, count: int
) -> tuple[Reason, str]:
    """Explain why ``pool.take`` finds no ``count`` nodes."""
    wanted = describe_requirements(requirements, count)
    if pool.count_large_enough_in_domain(requirements) < count:
        return Reason.WAITING_FOR_NODES, f"{wanted}; {_explain_too_few(pool, requirements, count)}"
    return Reason.WAITING_FOR_ROOM, f"{wanted}; {_explain_too_full(pool, requirements, count)}"


def _explain_too_few(pool: NodePool, requirements: NodeRequirements, count: int) -> str:
    """Say why the cluster has no ``count`` suitable nodes, even if all were idle."""
    if requirements.gpus and pool.nodes and not pool.gpus_by_type:
        return "the nodes that take jobs have no GPUs"
    selector = requirements.selector
    # Matching nodes have the right labels. Large ones also have enough resources when idle.
    large_count = pool.count_large_enough(requirements)
    matching_count = pool.count_matching(selector)
    label_values = _describe_label_values(pool, selector)
    if large_count >= count:  # there are enough, but not in one domain
        advice = ""
        if GPU_TYPE in selector.same and len(selector.gpu_types) < 2:
            advice = "; to mix GPU types, list them in resources.gpu_type"
        return (
            f"{_format_node_count(pool.count_large_enough_in_domain(requirements), 'is', 'are')} "
            f"suitable with the same {_format_label_names(selector.same)}{label_values}{advice}"
        )
    if large_count == len(pool.nodes):  # all are suitable, so the cluster is too small
        return f"{_format_node_count(large_count, 'is', 'are')} ready"
    if large_count == matching_count:  # only the labels rule nodes out
        return f"{_format_node_count(matching_count, 'matches', 'match')}{label_values}"
    # Some matching nodes are too small. If all are, say what the largest one has.
    largest = ""
    if not large_count:
        capacity = describe_capacity(
            pool.largest_capacity(selector, free=False), requirements.capacity
        )
        largest = f"; the largest has {capacity}"
    nodes_are = _format_node_count(large_count, "is", "are", _matching_qualifier(selector))
    return f"{nodes_are} large enough, even when idle{largest}{label_values}"


def _explain_too_full(pool: NodePool, requirements: NodeRequirements, count: int) -> str:
    """Say why no ``count`` nodes are free now, although the cluster has enough suitable ones."""
    selector = requirements.selector
    qualifier = _matching_qualifier(requirements.selector)
    fitting_count = pool.count_fitting(requirements)
    if fitting_count >= count:
        return "the free nodes are reserved for a job that is ahead in the queue"
    if fitting_count:
        differing = [name for name in selector.same if len(pool.count_label_values(name)) > 1]
        in_domain = f" with the same {_format_label_names(differing)}" if differing else ""
        return (
            f"{_format_node_count(fitting_count, 'has', 'have', qualifier)} enough free{in_domain}"
        )
    best = describe_capacity(pool.largest_capacity(selector, free=True), requirements.capacity)
    return (
        f"no{qualifier} node has enough free; "
        f"the{qualifier} node with the most room has {best} free"
    )


def _describe_label_values(pool: NodePool, selector: NodeSelector) -> str:
    """Say which values the nodes have for each label that matters to a job, or that none has it."""
    text = ""
    for name in selector.label_names:
        values = pool.count_label_values(name)
        if values:
            listed = _format_items(
                [
                    f"{value} ({format_quantity(count, 'node')})"
                    for value, count in sorted(values.items())
                ]
            )
            text += f"; {'GPU types' if name == GPU_TYPE else f'values of {name}'}: {listed}"
        elif name != GPU_TYPE:
            text += (
                f"; no node has the label {name}; "
                f"labels: {_format_items(sorted(pool.label_names - {RAY_GPU_TYPE})) or 'none'}"
            )
        elif selector.gpu_types:  # a missing GPU type matters only if the job asks for one
            text += (
                "; no node reports a GPU type; "
                f"an operator can set it with the node label {GPU_TYPE}"
            )
    return text


def _matching_qualifier(selector: NodeSelector) -> str:
    """Return " matching", to put before "node", if the selector rules out nodes by their labels."""
    if selector.gpu_types or selector.labels or set(selector.same) - {GPU_TYPE}:
        return " matching"
    return ""


def _format_label_names(names: Sequence[str]) -> str:
    return " and ".join("GPU type" if name == GPU_TYPE else name for name in names)


def _format_items(items: Sequence[str]) -> str:
    return ", ".join(items[:LISTED]) + (
        f" and {len(items) - LISTED} more" if len(items) > LISTED else ""
    )


def _format_node_count(nodes: int, singular: str, plural: str, qualifier: str = "") -> str:
    """Return "no node is" or "only 2 matching nodes are", given the two forms of the verb."""
    noun = f"{qualifier} node".lstrip()
    if not nodes:
        return f"no {noun} {singular}"
    verb = singular if nodes == 1 else plural
    return f"only {format_quantity(nodes, noun)} {verb}"
