"""Adapts state saved by one number of ranks to another number. PURE.

State that is equal on all ranks is used as it is. Shards are joined, and scattered values are collected. New ranks get new random seeds.
Anything else raises an error with its path, so that nothing is lost silently.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.snapshot.format import SavedTree
from keepstep.snapshot.shards import SCATTERED, is_sharded, join_shards
from keepstep.snapshot.tree import StateError, is_torch, unflatten

CONSENT = "elastic"  # key in a rank's own state: the script passed elastic=True


@dataclass(frozen=True)
class Adapted:
    """``own`` is the state for one rank. ``reseed`` names its random generators, global ones or parts, that need a new seed."""

    own: dict[str, Any]
    reseed: tuple[str, ...]


def allows_elastic(trees: Collection[SavedTree]) -> bool:
    """Whether the scripts of all ranks passed elastic=True."""
    owns = [unflatten(tree.skeleton, [None] * len(tree.leaves)) for tree in trees]
    return all(isinstance(own, dict) and own.get(CONSENT) is True for own in owns)


def adapt(owns: Sequence[dict[str, Any]], rank: int, generators: Collection[str]) -> Adapted:
    """Build the own state of ``rank`` from those of all saved ranks, in order. ``generators`` names parts that are random generators.

    Raises StateError naming what cannot be adapted."""
    if any("window" in own for own in owns):
        raise StateError(
            f"it was saved in the middle of an accumulation window, whose gradients belong to {len(owns)} ranks. "
            "Use a checkpoint from the end of a window, or the same number of ranks"
        )
    known = {"parts", "random", "buckets", "lead", "attached", "requires_grad", "nonfinite_since", CONSENT}
    unknown = sorted({key for own in owns for key in own} - known)
    if unknown:
        raise StateError(f"state at {unknown[0]} cannot be used with another number of ranks")
    base, reseed = owns[rank % len(owns)], []
    parts: dict[str, Any] = {}
    for name in owns[0]["parts"]:
        states = [own["parts"].get(name) for own in owns]
        if name in owns[0].get("lead", ()):  # the next forward pass copies rank 0's buffers to all ranks
            parts[name] = _merged(name, states[:1])
        elif name in generators and not all(same(states[0], state) for state in states[1:]):
            parts[name] = copied(base["parts"][name])
            reseed += [name] if rank >= len(owns) else []
        else:
            parts[name] = _merged(name, states)
    streams: dict[str, Any] = {}
    for name in owns[0]["random"]:
        states = [own["random"].get(name) for own in owns]
        streams[name] = copied(base["random"].get(name))
        equal = len(owns) > 1 and all(same(states[0], state) for state in states[1:])
        reseed += [name] if rank >= len(owns) and not equal else []
    kept = {key: copied(base[key]) for key in ("attached", "requires_grad") if key in base}
    return Adapted({"parts": parts, "random": streams} | kept, tuple(reseed))


def _merged(path: str, nodes: Sequence[Any]) -> Any:
    first = nodes[0]
    if all(is_sharded(node) for node in nodes):
        return join_shards(path, nodes)
    if all(isinstance(node, dict) and node.keys() == {SCATTERED} for node in nodes):
        keys = sorted({key for node in nodes for key in node[SCATTERED]})
        held = {key: [node[SCATTERED][key] for node in nodes if key in node[SCATTERED]] for key in keys}
        return {SCATTERED: {key: _merged(f"{path}/{key}", values) for key, values in held.items()}}
    if any(type(node) is not type(first) for node in nodes):
        raise _differs(path)
    if isinstance(first, dict):
        if any(list(node) != list(first) for node in nodes):
            raise _differs(path)
        merged = type(first)()
        for key in first:
            merged[key] = _merged(f"{path}/{key}", [node[key] for node in nodes])
        return merged
    if isinstance(first, list | tuple):
        if any(len(node) != len(first) for node in nodes):
            raise _differs(path)
        return type(first)(_merged(f"{path}/{i}", items) for i, items in enumerate(zip(*nodes, strict=True)))
    if not all(same(first, node) for node in nodes[1:]):
        raise _differs(path)
    return copied(first)


def _differs(path: str) -> StateError:
    return StateError(
        f"state at {path} differs between the ranks that saved it, so another number of ranks cannot use it. "
        "Use the same number of ranks, or make this state equal on all of them"
    )


def same(a: Any, b: Any) -> bool:
    """Whether two trees are equal in every bit and type."""
    if type(a) is not type(b):
        return False
    if isinstance(a, dict):
        return list(a) == list(b) and all(same(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple):
        return len(a) == len(b) and all(map(same, a, b))
    if hasattr(a, "dtype"):
        return bool(a.dtype == b.dtype and a.shape == b.shape and _bytes(a) == _bytes(b))
    return bool(a == b) or (a != a and b != b)


def _bytes(array: Any) -> Any:
    if is_torch(array):
        import torch

        array = array.contiguous().reshape(-1).view(torch.uint8).numpy()
    return array.tobytes()


def copied(node: Any) -> Any:
    """Return a deep copy, because the arrays may be views of a file that will be deleted."""
    if isinstance(node, dict):
        fresh = type(node)()
        for key, value in node.items():
            fresh[key] = copied(value)
        return fresh
    if isinstance(node, list | tuple):
        return type(node)(copied(value) for value in node)
    if is_torch(node):
        return node.clone()
    return node.copy() if hasattr(node, "dtype") else node
