"""Tells a job why it cannot start, and what the nodes offer instead. PURE."""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.reasons import Reason
from orchestrator.core.model.node_labels import GPU_TYPE, RAY_GPU_TYPE, NodeSelector
from orchestrator.core.model.resources import NodeRequirements, describe_capacity, format_quantity
from orchestrator.core.scheduling.pool import NodePool

LISTED = 8  # values or labels in a message


def describe_requirements(need: NodeRequirements, count: int) -> str:
    nodes = f"{count} nodes, each" if count > 1 else "1 node"
    capacity = describe_capacity(need.capacity, need.capacity)
    return f"needs {nodes} with {capacity}{need.selector.in_words()}"


def explain_no_placement(pool: NodePool, need: NodeRequirements, count: int) -> tuple[Reason, str]:
    """Explain why ``pool.take`` finds no ``count`` nodes."""
    wanted = describe_requirements(need, count)
    if pool.large_enough_in_domain(need) < count:
        return Reason.WAITING_FOR_NODES, f"{wanted}; {_explain_too_few(pool, need, count)}"
    return Reason.WAITING_FOR_ROOM, f"{wanted}; {_explain_too_full(pool, need, count)}"


def _explain_too_few(pool: NodePool, need: NodeRequirements, count: int) -> str:
    if need.gpus and pool.nodes and not pool.gpus_by_type:
        return "the nodes that take jobs have no GPUs"
    selector = need.selector
    large = pool.large_enough(need)
    matching = pool.matching(selector)
    offer = _offer(pool, selector)
    if large >= count:
        mix = (
            "; to mix GPU types, list them in resources.gpu_type"
            if GPU_TYPE in selector.same and len(selector.gpu_types) < 2
            else ""
        )
        return (
            f"{_format_node_count(pool.large_enough_in_domain(need), 'is', 'are')} suitable with "
            f"the same {_format_label_names(selector.same)}{offer}{mix}"
        )
    if large == len(pool.nodes):
        return f"{_format_node_count(large, 'is', 'are')} ready"
    if large == matching:
        return f"{_format_node_count(matching, 'matches', 'match')}{offer}"
    largest = (
        ""
        if large
        else "; the largest has "
        + describe_capacity(pool.largest(selector, free=False), need.capacity)
    )
    return (
        f"{_format_node_count(large, 'is', 'are', _matching_qualifier(selector))} large enough, "
        f"even when idle{largest}{offer}"
    )


def _explain_too_full(pool: NodePool, need: NodeRequirements, count: int) -> str:
    selector = need.selector
    such = _matching_qualifier(need.selector)
    fitting = pool.fitting(need)
    if fitting >= count:
        return "the free nodes are reserved for a job that is ahead in the queue"
    if fitting:
        apart = [name for name in selector.same if len(pool.values(name)) > 1]
        return (
            f"{_format_node_count(fitting, 'has', 'have', such)} enough "
            f"free{f' with the same {_format_label_names(apart)}' if apart else ''}"
        )
    best = describe_capacity(pool.largest(selector, free=True), need.capacity)
    return f"no{such} node has enough free; the{such} node with the most room has {best} free"


def _offer(pool: NodePool, selector: NodeSelector) -> str:
    """List the values that nodes have for the labels that matter to a job."""
    text = ""
    for name in selector.names:
        values = pool.values(name)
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
        elif selector.gpu_types:
            text += (
                "; no node reports a GPU type; "
                f"an operator can set it with the node label {GPU_TYPE}"
            )
    return text


def _matching_qualifier(selector: NodeSelector) -> str:
    return (
        " matching"
        if selector.gpu_types or selector.labels or set(selector.same) - {GPU_TYPE}
        else ""
    )


def _format_label_names(names: Sequence[str]) -> str:
    return " and ".join("GPU type" if name == GPU_TYPE else name for name in names)


def _format_items(items: Sequence[str]) -> str:
    return ", ".join(items[:LISTED]) + (
        f" and {len(items) - LISTED} more" if len(items) > LISTED else ""
    )


def _format_node_count(nodes: int, singular: str, plural: str, such: str = "") -> str:
    noun = f"{such} node".lstrip()
    return (
        f"only {format_quantity(nodes, noun)} {singular if nodes == 1 else plural}"
        if nodes
        else f"no {noun} {singular}"
    )
