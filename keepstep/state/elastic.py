"""Adapts state saved by one number of ranks to another number. PURE.

State that is equal on all ranks is used as it is. Shards are joined, and scattered values are collected. New ranks get new random seeds.
Anything else raises an error with its path, so that nothing is lost silently.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from keepstep.state.rank_local import ON_RESIZE, OwnState
from keepstep.state.saved_arrays import SavedArray, loaded
from keepstep.state.shards import SCATTERED, is_sharded, join_shards
from keepstep.state.tree import StateError, is_torch


def adapt(owns: Mapping[int, OwnState], saved_by: int, rank: int, generators: Collection[str]) -> tuple[OwnState, tuple[str, ...]]:
    """Return (the own state of ``rank``, its random generators that need a new seed). Raises StateError naming what cannot be adapted.

    ``owns``: by old rank, the states of all ``saved_by`` ranks or of a ``resize_summary.Sample``. Equal values come from the first one.
    ``generators`` names parts that are random generators."""
    if any(own.window for own in owns.values()):
        raise StateError(
            f"it was saved in the middle of an accumulation window, whose gradients belong to {saved_by} ranks. "
            "Use a checkpoint from the end of a window, or the same number of ranks"
        )
    if refused := [key for own in owns.values() for key in own.tree() if ON_RESIZE.get(key, "refuse") == "refuse"]:
        raise StateError(f"state at {min(refused)} cannot be used with another number of ranks")
    base, reseed = owns[rank % saved_by], []
    adapted = OwnState(**{name: copied(getattr(base, name)) for name, rule in ON_RESIZE.items() if rule == "copy"})
    for name in dict.fromkeys(name for own in owns.values() for name in own.parts):
        states = [own.parts.get(name) for own in owns.values()]
        if 0 in owns and name in owns[0].lead and name in owns[0].parts:  # the next forward pass copies rank 0's buffers to all ranks
            adapted.parts[name] = _merged(name, [owns[0].parts[name]])
        elif name in generators and not all(same(states[0], state) for state in states[1:]):
            adapted.parts[name] = copied(base.parts[name])
            reseed += [name] if rank >= saved_by else []
        else:
            adapted.parts[name] = _merged(name, states)
    for name, state in base.random.items():
        adapted.random[name] = copied(state)
        equal = saved_by > 1 and all(same(state, own.random.get(name)) for own in owns.values())
        reseed += [name] if rank >= saved_by and not equal else []
    return adapted, tuple(reseed)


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
    if isinstance(a, list | tuple | deque):
        return len(a) == len(b) and all(map(same, a, b))
    if isinstance(a, SavedArray):
        if (a.spec.kind, a.spec.dtype, a.shape) != (b.spec.kind, b.spec.dtype, b.shape):
            return False
        return same(loaded(a), loaded(b)) if None in (a.digest, b.digest) else bool(a.digest == b.digest)
    if hasattr(a, "dtype"):
        return bool(a.dtype == b.dtype and a.shape == b.shape and _bytes(a) == _bytes(b))
    return bool(a == b) or (a != a and b != b)


def _bytes(array: Any) -> Any:
    if is_torch(array):
        import torch

        array = array.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
    return array.tobytes()


def copied(node: Any) -> Any:
    """Return a deep copy. A SavedArray stays as it is."""
    if isinstance(node, dict):
        fresh = type(node)()
        for key, value in node.items():
            fresh[key] = copied(value)
        return fresh
    if type(node) is deque:
        return deque(map(copied, node), node.maxlen)
    if isinstance(node, list | tuple):
        return getattr(node, "_make", type(node))(copied(value) for value in node)
    if is_torch(node):
        return node.clone()
    return node.copy() if hasattr(node, "dtype") and not isinstance(node, SavedArray) else node
