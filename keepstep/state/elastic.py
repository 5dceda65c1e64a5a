"""Adapts state saved by one number of ranks to another number. PURE.

State that is equal on all ranks is used as it is. Shards are joined, and scattered values are
collected. New ranks get new random seeds. Anything else raises an error with its path, so that
nothing is lost silently.

A rank's *own* state is what only that rank has. *Scattered* values are those that only some ranks
hold, in a node ``{SCATTERED: {key: value}}``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from keepstep.state.saved_arrays import SavedArray, load_tree
from keepstep.state.saved_stages import ON_RESIZE, RankLocalState
from keepstep.state.shards import SCATTERED, is_sharded_node, join_shards
from keepstep.state.tree import StateError, is_torch_tensor


def adapt_local_state(
    owns: Mapping[int, RankLocalState], saved_by: int, rank: int, generators: Collection[str]
) -> tuple[RankLocalState, tuple[str, ...]]:
    """Return (the own state of ``rank`` after a resize, its generators that need a new seed).

    ``owns`` has the saved states by old rank: of all ``saved_by`` ranks, or of a
    ``resize_summary.OldRankSample``. Equal values come from the first one. ``generators`` names
    the parts that are random generators. Raises StateError naming what cannot be adapted.
    """
    _check_resizable(owns.values(), saved_by)
    # ``base`` is the state of the old rank with the same number, wrapping around if the job has
    # grown. It supplies everything that is not merged from all old ranks.
    base = owns[rank % saved_by]
    # An added rank copies the generators of an old one, so it would draw the same numbers without a
    # new seed.
    is_new_rank = rank >= saved_by
    reseed = []
    copied_fields = [name for name, rule in ON_RESIZE.items() if rule == "copy"]
    adapted = RankLocalState(**{name: copy_tree(getattr(base, name)) for name in copied_fields})

    part_names = dict.fromkeys(name for rank_local in owns.values() for name in rank_local.parts)
    for name in part_names:
        states = [rank_local.parts.get(name) for rank_local in owns.values()]
        # ``lead`` names the parts whose buffers the next forward pass copies from rank 0 to all
        # ranks. So only rank 0's state matters.
        if 0 in owns and name in owns[0].lead and name in owns[0].parts:
            adapted.parts[name] = _merge_nodes(name, [owns[0].parts[name]])
        # A generator that differs between the ranks cannot be merged.
        elif name in generators and not all(trees_equal(states[0], state) for state in states[1:]):
            adapted.parts[name] = copy_tree(base.parts[name])
            if is_new_rank:
                reseed.append(name)
        else:
            adapted.parts[name] = _merge_nodes(name, states)

    for name, state in base.random.items():
        adapted.random[name] = copy_tree(state)
        # A global generator that was equal on all ranks stays so.
        was_shared = saved_by > 1 and all(
            trees_equal(state, rank_local.random.get(name)) for rank_local in owns.values()
        )
        if is_new_rank and not was_shared:
            reseed.append(name)
    return adapted, tuple(reseed)


def _check_resizable(states: Collection[RankLocalState], saved_by: int) -> None:
    """Raise StateError if a state has a field that no other number of ranks can use."""
    if any(state.window for state in states):
        raise StateError(
            "it was saved in the middle of an accumulation window, "
            f"whose gradients belong to {saved_by} ranks. "
            "Use a checkpoint from the end of a window, or the same number of ranks"
        )
    # ``tree`` has only the fields that are set. One from a later version is refused too.
    refused = [
        key for state in states for key in state.tree() if ON_RESIZE.get(key, "refuse") == "refuse"
    ]
    if refused:
        raise StateError(f"state at {min(refused)} cannot be used with another number of ranks")


def _merge_nodes(path: str, nodes: Sequence[Any]) -> Any:
    """Merge the nodes that the old ranks have at ``path`` into one for a new rank.

    Shards are joined, and scattered values collected. All else must be equal, or this raises
    StateError.
    """
    first = nodes[0]
    if all(is_sharded_node(node) for node in nodes):
        return join_shards(path, nodes)
    if all(isinstance(node, dict) and node.keys() == {SCATTERED} for node in nodes):
        collected = {}
        for key in sorted({key for node in nodes for key in node[SCATTERED]}):
            values = [node[SCATTERED][key] for node in nodes if key in node[SCATTERED]]
            collected[key] = _merge_nodes(f"{path}/{key}", values)
        return {SCATTERED: collected}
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
        if a.digest is None or b.digest is None:
            return trees_equal(load_tree(a), load_tree(b))
        return bool(a.digest == b.digest)
    if hasattr(a, "dtype"):
        return bool(a.dtype == b.dtype and a.shape == b.shape and _to_bytes(a) == _to_bytes(b))
    return bool(a == b) or (a != a and b != b)  # NaN equals NaN here


def _to_bytes(array: Any) -> Any:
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
        construct = getattr(node, "_make", type(node))  # a named tuple needs ``_make``
        return construct(copy_tree(value) for value in node)
    if is_torch_tensor(node):
        return node.clone()
    return node.copy() if hasattr(node, "dtype") and not isinstance(node, SavedArray) else node
