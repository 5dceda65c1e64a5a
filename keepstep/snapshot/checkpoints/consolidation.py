"""Joins what the ranks saved of one part into the tree that its ``state_dict`` would return in a
single process.

PURE. Shards become whole arrays. Names that only some ranks have are collected. Of a value that
differs between ranks, the first is used. A DeepSpeed engine gives the tree of its module.

A *part* is an object that the script has passed to ``run.restore``. A stage's ``shared`` tree has
what is equal on all ranks, and its ``rank_local`` state has what only one rank holds. Dicts with a
key such as SHARDED or SCATTERED are special nodes, which ``state.shards`` defines.

A LoRA adapter is picked out of such a tree, with the names that PEFT's files have.
Source: huggingface.co/docs/peft/developer_guides/checkpoint
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from keepstep.snapshot.checkpoints.local_reader import StoredArray, StoredPiece
from keepstep.state.elastic import trees_equal
from keepstep.state.saved_stages import SavedStage
from keepstep.state.shards import (
    ARRAY,
    ENGINE,
    FLAT,
    SCATTERED,
    SHARDED,
    SUBCLASS,
    ShardBox,
    is_flat_node,
    is_sharded_node,
    is_subclass_node,
)
from keepstep.state.tree import StateError

COMPILED = "_orig_mod"  # torch.compile puts this into the names of a compiled submodule


@dataclass
class ShardJoiner:
    """Joins what the ranks saved of a part into one tree.

    If ``rank`` is set, values that are not sharded come only from that rank. ``digest`` returns a
    checksum of a piece. On the way, ``differing`` collects the names whose values differ between
    ranks, and ``subclasses`` the names of tensor subclasses.
    """

    rank: int | None
    digest: Callable[[StoredPiece], str]
    differing: list[str] = field(default_factory=list)
    subclasses: list[str] = field(default_factory=list)

    def join_part(self, name: str, by_rank: Sequence[SavedStage]) -> Any:
        """Return the tree of a part, given one stage as each rank saved it. Raises StateError.

        A part may have a replicated half, a rank-local half, or both.
        """
        first = by_rank[0]
        local_states = {
            rank: stage.rank_local.parts[name]
            for rank, stage in enumerate(by_rank)
            if name in stage.rank_local.parts
        }
        # ``lead`` names the parts whose buffers the framework copies from rank 0 to all ranks. So
        # rank 0's are the true ones.
        if name in first.rank_local.lead and self.rank is None:
            local_states = {0: local_states[0]}

        halves = []
        if name in first.shared:
            # The replicas had diverged, so each rank has saved its own copy of the shared state.
            if first.rank_local.has_own_replica:
                replicas = {rank: stage.shared[name] for rank, stage in enumerate(by_rank)}
            else:
                # All ranks have the same copy, so use one, as if the wanted rank had saved it.
                replicas = {self.rank or 0: first.shared[name]}
            halves.append(self._join((), replicas))
        if local_states:
            halves.append(self._join((), local_states))
        tree = halves[0] | halves[1] if len(halves) > 1 else halves[0]
        return _strip_compile_prefix(tree)

    def _join(self, path: tuple[Any, ...], nodes: dict[int, Any]) -> Any:
        """Join the nodes that the ranks have at ``path``. ``nodes`` has them by rank.

        The node of ``rank``, or else the first, is the reference. Only nodes of the same *form* as
        the reference can be joined: the same type, and the same shape or length. Others are
        ignored.
        """
        reference = nodes[self.rank] if self.rank in nodes else next(iter(nodes.values()))
        form = _describe_form(reference)
        alike = {rank: node for rank, node in nodes.items() if _describe_form(node) == form}
        if self.rank is None:
            all_agree = len(alike) == len(nodes) and all(
                self._are_equal(reference, node) for node in alike.values()
            )
            if not all_agree:
                self.differing.append(dotted_name(path))

        def children(key: Any) -> dict[int, Any]:
            return {rank: node[key] for rank, node in alike.items()}

        if is_sharded_node(reference):
            return _join_pieces(dotted_name(path), list(alike.values()))
        if is_flat_node(reference):  # shards of a flattened array; FLAT has its real shape
            array = _join_pieces(dotted_name(path), list(children("data").values()))
            return replace(array, spec=replace(array.spec, shape=_parse_shape(reference[FLAT])))
        if is_subclass_node(reference):
            class_name = reference[SUBCLASS][1]
            self.subclasses.append(f"{dotted_name(path)} ({class_name})")
            return _unwrap_subclass(reference, self._join(path, children("inner")))
        if isinstance(reference, dict):
            if ARRAY in reference:  # a JAX array, whose description we drop
                return self._join(path, children("data"))
            if SCATTERED in reference:  # values that only some ranks hold
                return self._join_entries(path, children(SCATTERED), keys=None)
            keys = None if self.rank is None else reference
            return type(reference)(self._join_entries(path, alike, keys))
        if isinstance(reference, list | tuple):
            items = (self._join((*path, i), children(i)) for i in range(len(reference)))
            return type(reference)(items)
        return reference

    def _join_entries(
        self, path: tuple[Any, ...], nodes: dict[int, Any], keys: Iterable[Any] | None
    ) -> dict[Any, Any]:
        """Join the ranks' dicts key by key. Without ``keys``, take those that any rank has."""
        if keys is None:
            keys = dict.fromkeys(key for node in nodes.values() for key in node)
        joined = {}
        for key in keys:
            if key != ENGINE:  # of a DeepSpeed engine, only the module is wanted
                values = {rank: node[key] for rank, node in nodes.items() if key in node}
                joined[key] = self._join((*path, key), values)
        return joined

    def _are_equal(self, first: Any, second: Any) -> bool:
        """Whether two nodes of the same form are equal, apart from their children."""
        if first is second or isinstance(first, dict | list | tuple):
            return True
        if isinstance(first, StoredArray):
            return self.digest(_only_piece(first)) == self.digest(_only_piece(second))
        return trees_equal(first, second)


def dotted_name(path: Sequence[Any]) -> str:
    return ".".join(map(str, path))


def iter_named_values(tree: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for each array, and for each largest branch without arrays."""
    # Split the root even if it has no arrays, because the root itself has no name.
    if isinstance(tree, dict | list | tuple) and (not path or _has_arrays(tree)):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from iter_named_values(value, (*path, key))
    else:
        yield dotted_name(path), tree


def map_arrays(tree: Any, make: Callable[[StoredArray], Any]) -> Any:
    """Return a copy of the tree with ``make(array)`` in place of each array."""
    if isinstance(tree, dict):
        return type(tree)({key: map_arrays(value, make) for key, value in tree.items()})
    if isinstance(tree, list | tuple):
        return type(tree)(map_arrays(value, make) for value in tree)
    return make(tree) if isinstance(tree, StoredArray) else tree


def _has_arrays(tree: Any) -> bool:
    if isinstance(tree, dict | list | tuple):
        return any(map(_has_arrays, tree.values() if isinstance(tree, dict) else tree))
    return isinstance(tree, StoredArray)


def _only_piece(array: StoredArray) -> StoredPiece:
    """Return the piece of an array that is still as one rank saved it."""
    _, piece = array.pieces[0]
    return piece


def _describe_form(node: Any) -> Any:
    """Return what must be equal before two nodes can be joined."""
    if isinstance(node, dict):
        # Dicts may have different keys, but must be the same kind of special node. SHARDED holds
        # the shape of the whole array, and SUBCLASS the name of a tensor's class.
        return type(node), node.get(SHARDED), node.get(SUBCLASS), ARRAY in node, SCATTERED in node
    if isinstance(node, StoredArray):
        return node.spec.dtype, node.spec.shape
    return type(node), len(node) if isinstance(node, list | tuple) else None


def _parse_shape(lengths: Sequence[Any]) -> tuple[int, ...]:
    """Return a saved shape as a tuple. Raises StateError unless all lengths are ints of 0 or more.

    We multiply the lengths later. In a forged checkpoint, one could be a string or a list, which
    Python would repeat until the memory is full.
    """
    if not all(type(length) is int and length >= 0 for length in lengths):
        raise StateError(
            "a sharded array has an invalid shape, so KeepStep did not write it. "
            "Use another checkpoint"
        )
    return tuple(lengths)


def _join_pieces(name: str, nodes: Sequence[dict[str, Any]]) -> StoredArray:
    """Return the whole array for the ranks' sharded nodes, still unread. Raises StateError."""
    saved = [piece for node in nodes for piece in node["pieces"]]
    # A piece without an offset is not a box of the whole array.
    if any(offset is None for offset, _ in saved):
        layout = " x ".join(nodes[0]["placements"])
        raise StateError(
            f"cannot join the shards of {name}, which have the placement {layout}. "
            "Save the whole tensor in your script"
        )
    shape = _parse_shape(nodes[0][SHARDED])
    # Some pieces may be empty, so take the size of an element from the largest.
    largest = max((array.spec for _, array in saved), key=lambda spec: spec.size)
    itemsize = largest.size // max(1, math.prod(largest.shape))
    size = math.prod(shape) * itemsize
    pieces = [
        (ShardBox(tuple(offset), array.spec.shape), _only_piece(array)) for offset, array in saved
    ]
    return StoredArray(replace(largest, shape=shape, size=size), pieces)


def _unwrap_subclass(node: dict[str, Any], inner: dict[str, Any]) -> Any:
    """Return ``inner``, the arrays inside a tensor subclass by name.

    If there is only one, with the dtype and shape of the whole tensor, return that instead.
    """
    first = next(iter(inner.values()))
    if not isinstance(first, StoredArray):
        return inner
    is_like_whole = (first.spec.dtype, list(first.spec.shape)) == (node["dtype"], node["shape"])
    return first if is_like_whole and len(inner) == 1 else inner


def _strip_compile_prefix(tree: Any) -> Any:
    """Remove the word that torch.compile adds from the dotted keys of a state dict."""
    if not isinstance(tree, dict):
        return tree
    renamed = {}
    for key, value in tree.items():
        if isinstance(key, str):
            renamed[dotted_name([word for word in key.split(".") if word != COMPILED])] = value
        else:
            renamed[key] = value
    return type(tree)(renamed)


BASE = "base_model.model."  # each name in a PeftModel begins with it


@dataclass(frozen=True)
class LoraAdapter:
    """What goes into the files of an exported adapter."""

    config: dict[str, Any]
    weights: dict[str, Any]
    left_out: list[str]  # the names outside the PeftModel


def adapter_weight_name(name: str, adapter: str) -> str | None:
    """Return the name that a weight has in the adapter's file, or None if it is not the adapter's.

    In a model, the weight's name includes the adapter's name. The file leaves that part out.
    """
    escaped = re.escape(adapter)
    for pattern, replacement in (
        # x.lora_magnitude_vector.ADAPTER.weight -> x.lora_magnitude_vector
        (rf"(\.lora_magnitude_vector)\.{escaped}\.weight$", r"\1"),
        # x.lora_A.ADAPTER.weight -> x.lora_A.weight
        (rf"(\.lora_\w+|\.trainable_tokens_delta)\.{escaped}(?=\.|$)", r"\1"),
        # x.modules_to_save.ADAPTER.weight -> x.weight
        (rf"\.modules_to_save\.{escaped}(?=\.)", ""),
    ):
        renamed = re.sub(pattern, replacement, name)
        if renamed != name:
            return renamed
    return None


def extract_lora_adapter(state: dict[str, Any], note: str | None) -> LoraAdapter:
    """Return the adapter, with the base model's weights that training changes.

    ``state`` is the model's state dict. ``note`` is the JSON that ``describe_lora_adapters`` saved
    with it: the adapter's name, its config, and under "others" the further weights that differ from
    the base model. Raises StateError.
    """
    if note is None:
        raise StateError(
            "format: peft needs a part that was saved with one active LoRA adapter. "
            "Use another part or format"
        )
    description = json.loads(note)
    # Batch norm updates its statistics even in a frozen model.
    changing_suffixes: tuple[str, ...] = (".running_mean", ".running_var")
    # With this option of LoRA, biases of the base model are trained too.
    if description["config"]["bias"] != "none":
        changing_suffixes += (".bias",)
    weights = {}
    left_out = []
    for key, value in state.items():
        # Each name in a PeftModel begins with BASE, so this weight lies outside the PeftModel.
        if BASE not in key:
            left_out.append(key)
            continue
        name = key[key.index(BASE) :]  # without the modules around the PeftModel
        renamed = adapter_weight_name(name, description["adapter"])
        if renamed:
            weights[renamed] = value
            continue
        changes_in_training = name in description["others"] or name.endswith(changing_suffixes)
        # PEFT keeps the untrained original beside each of its ``modules_to_save``.
        if changes_in_training and ".original_module." not in name:
            weights[name] = value
    return LoraAdapter(description["config"] | {"inference_mode": True}, weights, left_out)
