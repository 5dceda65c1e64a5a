"""Tells a job why it cannot start, and what the nodes offer instead. PURE."""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.reasons import Reason
from orchestrator.core.model.node_labels import GPU_TYPE, RAY_GPU_TYPE, Selector
from orchestrator.core.model.resources import Need, counted, in_words
from orchestrator.core.scheduling.pool import Pool

LISTED = 8  # values or labels in a message


def wants(need: Need, count: int) -> str:
    nodes = f"{count} nodes, each" if count > 1 else "1 node"
    return f"needs {nodes} with {in_words(need.room, need.room)}{need.selector.in_words()}"


def why_not(pool: Pool, need: Need, count: int) -> tuple[Reason, str]:
    """Explain why ``pool.take`` finds no ``count`` nodes."""
    wanted = wants(need, count)
    if pool.able(need) < count:
        return Reason.WAITING_FOR_NODES, f"{wanted}; {_too_few(pool, need, count)}"
    return Reason.WAITING_FOR_ROOM, f"{wanted}; {_too_full(pool, need, count)}"


def _too_few(pool: Pool, need: Need, count: int) -> str:
    if need.gpus and pool.nodes and not pool.gpus_by_type:
        return "the nodes that take jobs have no GPUs"
    selector, large = need.selector, pool.large_enough(need)
    matching, offer = pool.matching(selector), _offer(pool, selector)
    if large >= count:
        mix = "; to mix GPU types, list them in resources.gpu_type" if GPU_TYPE in selector.same and len(selector.gpu_types) < 2 else ""
        return f"{_only(pool.able(need), 'is', 'are')} suitable with the same {_named(selector.same)}{offer}{mix}"
    if large == len(pool.nodes):
        return f"{_only(large, 'is', 'are')} ready"
    if large == matching:
        return f"{_only(matching, 'matches', 'match')}{offer}"
    largest = "" if large else f"; the largest has {in_words(pool.largest(selector, free=False), need.room)}"
    return f"{_only(large, 'is', 'are', _such(selector))} large enough, even when idle{largest}{offer}"


def _too_full(pool: Pool, need: Need, count: int) -> str:
    selector, such = need.selector, _such(need.selector)
    if (fitting := pool.fitting(need)) >= count:
        return "the free nodes are reserved for a job that is ahead in the queue"
    if fitting:
        apart = [name for name in selector.same if len(pool.values(name)) > 1]
        return f"{_only(fitting, 'has', 'have', such)} enough free{f' with the same {_named(apart)}' if apart else ''}"
    best = in_words(pool.largest(selector, free=True), need.room)
    return f"no{such} node has enough free; the{such} node with the most room has {best} free"


def _offer(pool: Pool, selector: Selector) -> str:
    """List the values that nodes have for the labels that matter to a job."""
    text = ""
    for name in selector.names:
        if values := pool.values(name):
            listed = _listed([f"{value} ({counted(count, 'node')})" for value, count in sorted(values.items())])
            text += f"; {'GPU types' if name == GPU_TYPE else f'values of {name}'}: {listed}"
        elif name != GPU_TYPE:
            text += f"; no node has the label {name}; labels: {_listed(sorted(pool.label_names - {RAY_GPU_TYPE})) or 'none'}"
        elif selector.gpu_types:
            text += f"; no node reports a GPU type; an operator can set it with the node label {GPU_TYPE}"
    return text


def _such(selector: Selector) -> str:
    return " matching" if selector.gpu_types or selector.labels or set(selector.same) - {GPU_TYPE} else ""


def _named(names: Sequence[str]) -> str:
    return " and ".join("GPU type" if name == GPU_TYPE else name for name in names)


def _listed(items: Sequence[str]) -> str:
    return ", ".join(items[:LISTED]) + (f" and {len(items) - LISTED} more" if len(items) > LISTED else "")


def _only(nodes: int, singular: str, plural: str, such: str = "") -> str:
    noun = f"{such} node".lstrip()
    return f"only {counted(nodes, noun)} {singular if nodes == 1 else plural}" if nodes else f"no {noun} {singular}"
