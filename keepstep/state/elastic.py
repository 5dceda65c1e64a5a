"""Adapts state saved by one number of ranks to another number. PURE.

State that is equal on all ranks is used as it is. Shards are joined, and scattered values are
collected. New ranks get new random seeds. Anything else raises an error with its path, so that
nothing is lost silently.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from keepstep.state.rank_local import ON_RESIZE, RankLocalState
from keepstep.state.saved_arrays import SavedArray, load_tree
from keepstep.state.shards import SCATTERED, is_sharded_node, join_shards
from keepstep.state.tree import StateError, is_torch_tensor


def adapt_local_state(
    owns: Mapping[int, RankLocalState], saved_by: int, rank: int, generators: Collection[str]
) -> tuple[RankLocalState, tuple[str, ...]]:
    """Return (the own state of ``rank``, its random generators that need a new seed).

    Raises StateError naming what cannot be adapted.

    ``owns``: by old rank, the states of all ``saved_by`` ranks or of a
    ``resize_summary.OldRankSample``. Equal values come from the first one. ``generators`` names
    parts that are random generators.
    """
    if any(own.window for own in owns.values()):
        raise StateError(
            "it was saved in the middle of an accumulation window, "
            f"whose gradients belong to {saved_by} ranks. "
            "Use a checkpoint from the end of a window, or the same number of ranks"
        )
    refused = [
        key
        for own in owns.values()
        for key in own.tree()
        if ON_RESIZE.get(key, "refuse") == "refuse"
    ]
    if refused:
        raise StateError(f"state at {min(refused)} cannot be used with another number of ranks")
    base = owns[rank % saved_by]
    reseed = []
    adapted = RankLocalState(
        **{
            name: copy_tree(getattr(base, name))
            for name, rule in ON_RESIZE.items()
            if rule == "copy"
        }
    )
    for name in dict.fromkeys(name for own in owns.values() for name in own.parts):
        states = [own.parts.get(name) for own in owns.values()]
        # The next forward pass copies rank 0's buffers to all ranks.
        if 0 in owns and name in owns[0].lead and name in owns[0].parts:
            adapted.parts[name] = _merge_nodes(name, [owns[0].parts[name]])
        elif name in generators and not all(trees_equal(states[0], state) for state in states[1:]):
            adapted.parts[name] = copy_tree(base.parts[name])
            reseed += [name] if rank >= saved_by else []
        else:
            adapted.parts[name] = _merge_nodes(name, states)
    for name, state in base.random.items():
        adapted.random[name] = copy_tree(state)
        equal = saved_by > 1 and all(
            trees_equal(state, own.random.get(name)) for own in owns.values()
        )
        reseed += [name] if rank >= saved_by and not equal else []
    return adapted, tuple(reseed)


def _merge_nodes(path: str, nodes: Sequence[Any]) -> Any:
    first = nodes[0]
    if all(is_sharded_node(node) for node in nodes):
        return join_shards(path, nodes)
    if all(isinstance(node, dict) and node.keys() == {SCATTERED} for node in nodes):
        keys = sorted({key for node in nodes for key in node[SCATTERED]})
        held = {
            key: [node[SCATTERED][key] for node in nodes if key in node[SCATTERED]] for key in keys
        }
        return {
            SCATTERED: {key: _merge_nodes(f"{path}/{key}", values) for key, values in held.items()}
        }
    if any(type(node) is not type(first) for node in nodes):
        raise _ranks_differ_error(path)
    if isinstance(first, dict):
        if any(list(node) != list(first) for node in nodes):
            raise _ranks_differ_error(path)
        merged = type(first)()
        for key in first:
            merged[key] = _merge_nodes(f"{path}/{key}", [node[key] for node in nodes])
        return merged
    if isinstance(first, list | tuple):
        if any(len(node) != len(first) for node in nodes):
            raise _ranks_differ_error(path)
        return type(first)(
            _merge_nodes(f"{path}/{i}", items) for i, items in enumerate(zip(*nodes, strict=True))
        )
    if not all(trees_equal(first, node) for node in nodes[1:]):
        raise _ranks_differ_error(path)
    return copy_tree(first)


def _ranks_differ_error(path: str) -> StateError:
    return StateError(
        f"state at {path} differs between the ranks that saved it, "
        "so another number of ranks cannot use it. "
        "Use the same number of ranks, or make this state equal on all of them"
    )


def trees_equal(a: Any, b: Any) -> bool:
    """Whether two trees are equal in every bit and type."""
    if type(a) is not type(b):
        return False
    if isinstance(a, dict):
        return list(a) == list(b) and all(trees_equal(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple | deque):
        return len(a) == len(b) and all(map(trees_equal, a, b))
    if isinstance(a, SavedArray):
        if (a.spec.kind, a.spec.dtype, a.shape) != (b.spec.kind, b.spec.dtype, b.shape):
            return False
        return (
            trees_equal(load_tree(a), load_tree(b))
            if None in (a.digest, b.digest)
            else bool(a.digest == b.digest)
        )
    if hasattr(a, "dtype"):
        return bool(a.dtype == b.dtype and a.shape == b.shape and _bytes(a) == _bytes(b))
    return bool(a == b) or (a != a and b != b)


def _bytes(array: Any) -> Any:
    if is_torch_tensor(array):
        import torch

        array = array.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
    return array.tobytes()


def copy_tree(node: Any) -> Any:
    """Return a deep copy. A SavedArray stays as it is."""
    if isinstance(node, dict):
        fresh = type(node)()
        for key, value in node.items():
            fresh[key] = copy_tree(value)
        return fresh
    if type(node) is deque:
        return deque(map(copy_tree, node), node.maxlen)
    if isinstance(node, list | tuple):
        return getattr(node, "_make", type(node))(copy_tree(value) for value in node)
    if is_torch_tensor(node):
        return node.clone()
    return node.copy() if hasattr(node, "dtype") and not isinstance(node, SavedArray) else node
