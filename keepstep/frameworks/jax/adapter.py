"""The adapter for JAX: it saves pytrees and Flax NNX objects by the paths of their leaves.

Ranks share the arrays that are replicated across all of them. Shards, local arrays and all other
leaves belong to their rank. A pytree's structure is not saved, because it may hold functions: the
restored leaves go into the tree that the script passes.

The "parts" are the objects that the script has passed to ``run.restore``, by name. A "growing"
part, such as a history of losses, may gain items during training. It is saved whole, because its
leaves would not fit the tree that a restarted script passes.
"""

from __future__ import annotations

import inspect
import json
import sys
import weakref
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax

from keepstep.frameworks.base import AllReduce, PlainAdapter
from keepstep.frameworks.jax import distributed as jax_group
from keepstep.frameworks.jax import measurements
from keepstep.frameworks.jax.arrays import (
    JaxHyperparameters,
    array_to_node,
    fingerprint_replica,
    from_node,
    is_on_all_ranks,
    node_to_array,
    to_node,
)
from keepstep.patches.jax import ARRAYS, JOIN
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.reasons import EventReason
from keepstep.snapshot.sampling import MAJOR_ARRAYS, choose_arrays, select_from_state
from keepstep.snapshot.sketch import LeafSelector, ReadingKind, SelectedLeaves
from keepstep.state.arrays import NNX_CLASSES, is_array, isinstance_by_name
from keepstep.state.parts import DEQUE, is_generator, pack_sequences, unpack_sequences
from keepstep.state.saved_arrays import load_tree
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import MAPPINGS, StateError, are_scalars, flatten_tree

STALE_ARRAYS_WARNING = (
    "The arrays of {names} are still those passed to run.restore, "
    "so a restart would lose their updates. "
    "Pass the newest ones to each step, even if they are frozen: run.step({arguments})"
)
NOT_JOINED = (
    "No array of the saved state spans the ranks. "
    "Unless your script averages them itself, each rank trains its own model. "
    "Join their batches with jax.make_array_from_process_local_data, as in docs/tutorial/jax.md"
)
COPIES_DIFFER = (
    "JAX treats {path} as equal on all ranks, but it differs between ranks {rank} and "
    "{other}. Use the same seed on all ranks, and join their batches with "
    "jax.make_array_from_process_local_data, as in docs/tutorial/jax.md"
)
LONG_LIST = 1024  # entries
ROUNDING = 1e-3  # relative; two GPUs may compute the same value with different kernels


class JaxAdapter(PlainAdapter):
    """The adapter for JAX.

    ``device`` and ``strategy`` are None, because the script creates its own mesh.
    """

    to_node = staticmethod(to_node)
    from_node = staticmethod(from_node)

    def __init__(self) -> None:
        self.store = jax_group.CoordinationStore() if jax_group.has_joined() else None
        # Weak references to each part's arrays, until the first step.
        self._initial_arrays: dict[str, list[Callable[[], Any]]] = {}
        # Each part, and its arrays after the last step.
        self._arrays_at_last_step: list[tuple[Any, list[Callable[[], Any]]]] = []
        self._resumed = False
        # The length of each part that is a list, as the script has built it.
        self._initial_list_lengths: dict[str, int] = {}
        # Parts that may grow, such as a history, are saved whole instead of by their leaves.
        self._growing_parts: set[str] = set()
        self._growing_parts_saved_by_leaves: set[str] = set()  # see ``_needs_leaves``

    @classmethod
    def join(cls, config: RankConfig) -> JaxAdapter:
        # Check the private names that we need for joining and for restoring arrays.
        JOIN.check(jax=jax)
        ARRAYS.check(jax=jax)  # now, and not in the first restart
        if (
            config.position.world_size > 1
            and not jax_group.has_joined()
            and jax._src.xla_bridge.backends_are_initialized()
        ):
            raise RuntimeError(
                "keepstep.start connects the devices of all ranks, "
                "so call it before jax.devices() and the first JAX array"
            )
        jax_group.join_ranks()
        return cls()

    def begin(self, parts: dict[str, Any]) -> None:
        """Take note of the parts: which ones may grow, and which arrays they start with.

        ``run.restore`` calls this, and so does ``run.step`` after the script has replaced a part.
        """
        super().begin(parts)
        self._initial_list_lengths = {
            name: len(part) for name, part in parts.items() if type(part) is list
        }
        self._growing_parts = {name for name, part in parts.items() if not _is_pytree(part)}
        if not self._arrays_at_last_step:  # no step has finished, so this is ``run.restore``
            # Connect now, because the first collective allows too little time for that.
            jax_group.connect_devices()
            # The first step compares its arrays with these, to find parts that do not train.
            self._initial_arrays = {name: _make_array_refs(part) for name, part in parts.items()}

    def _is_growing(self, name: str, part: Any) -> bool:
        """Return whether the part may grow. A list counts as such once its length has changed."""
        if type(part) is list and len(part) != self._initial_list_lengths.get(name, len(part)):
            self._growing_parts.add(name)
        return name in self._growing_parts

    def _select_pytrees(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Return the parts that are saved by their leaves.

        A growing part is saved whole, because its leaves would not fit the script's new one.
        """
        growing = {name for name, part in parts.items() if self._is_growing(name, part)}
        saved_whole = growing - self._growing_parts_saved_by_leaves
        return {
            name: part
            for name, part in parts.items()
            if name not in saved_whole and _is_pytree(part)
        }

    def wait_for_step(
        self, parts: dict[str, Any], passed: Collection[str]
    ) -> tuple[EventReason, str] | None:
        """Wait until the parts' arrays are computed.

        After the first step, return a warning if the parts were not updated, or if the ranks do not
        train together. ``passed`` names the arguments of ``run.step``.
        """
        self._wait_for_arrays(parts)
        initial_arrays = self._initial_arrays
        self._initial_arrays = {}
        if not initial_arrays:  # this is not the first step
            return None
        stale_names = _find_stale_parts(parts, initial_arrays, passed)
        if stale_names:
            arguments = ", ".join(f"{name}={name}" for name in stale_names)
            warning = STALE_ARRAYS_WARNING.format(names=", ".join(stale_names), arguments=arguments)
            return EventReason.STATE_NOT_SAVED, warning
        if _trains_alone(parts):
            return EventReason.STATE_NOT_SAVED, NOT_JOINED
        difference = self._compare_copies(parts)
        if difference:
            return EventReason.STATE_NOT_SAVED, difference
        return None

    def _wait_for_arrays(self, parts: dict[str, Any]) -> None:
        """Remember the parts' arrays after this step, and wait until they are ready."""
        watched_parts = [
            part
            for name, part in parts.items()
            if not (self._is_growing(name, part) and _has_long_list(part))  # skip long histories
        ]
        self._arrays_at_last_step = [(part, _make_array_refs(part)) for part in watched_parts]
        for _, references in self._arrays_at_last_step:
            for reference in references:
                # The references are weak, and JAX may have deleted an array, as after donating it
                # to a jitted function.
                array = reference()
                if array is not None and not array.is_deleted():
                    array.block_until_ready()

    def _compare_copies(self, parts: dict[str, Any]) -> str | None:
        """Return a warning if a replicated array differs from its copy on a neighboring rank.

        Each rank publishes fingerprints, and reads those that its neighbors have published so far.
        So the later of two ranks notices a difference, and neither waits.
        """
        # A single rank has no store. After a restore, all copies come from the same saved array.
        if self.store is None or self._resumed:
            return None
        leaves = {
            name + path: leaf
            for name, part in parts.items()
            if _is_pytree(part)
            for path, leaf in _get_leaves_by_path(part).items()
        }
        own_fingerprints = {
            path: fingerprint_replica(leaf)
            for path, leaf in leaves.items()
            if _is_live_replica(leaf)
        }
        rank = jax.process_index()
        self.store.set(f"keepstep/copies/{rank}", json.dumps(own_fingerprints))
        for other in (rank - 1, rank + 1):
            # This ``compare_set`` only reads, and gives "{}" if the key is not there yet.
            other_fingerprints = json.loads(
                self.store.compare_set(f"keepstep/copies/{other}", "{}", "{}")
            )
            for path, value in own_fingerprints.items():
                if abs(value - other_fingerprints.get(path, value)) > ROUNDING * value:
                    return COPIES_DIFFER.format(path=path, rank=rank, other=other)
        return None

    def changed_since_step(self) -> bool:
        """Whether the next step has donated an array, or replaced one inside a part."""
        return not all(
            _has_same_arrays(part, references) for part, references in self._arrays_at_last_step
        )

    def settings(self, parts: dict[str, Any]) -> JaxHyperparameters:
        """Return the script's hyperparameters, so that changed ones can win over restored ones.

        The result reads and replaces them through the two functions that it gets here.
        """
        return JaxHyperparameters(
            parts,
            lambda part: _get_leaves_by_path(part) if _is_pytree(part) else {},
            _replace_leaves,
        )

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        """Return the arrays that are replicated on all ranks, and the rest as this rank's state.

        Pytrees are saved by their leaves. The other parts are saved whole, as for plain code.
        """
        trees = {
            name: _get_leaves_by_path(part) for name, part in self._select_pytrees(parts).items()
        }
        other_parts = {name: part for name, part in parts.items() if name not in trees}
        shared, rank_local = super().capture(other_parts)
        # A growing part may now hold something that cannot be saved whole. Then we save it by its
        # leaves after all, now and in later snapshots.
        for name, state in rank_local.parts.items():
            if _is_pytree(parts[name]) and _needs_leaves(parts[name], state):
                self._growing_parts_saved_by_leaves.add(name)
                trees[name] = _get_leaves_by_path(parts[name])
        for name, leaves in trees.items():
            # Add the entry even if it stays empty: ``apply`` recognizes pytrees by it.
            shared[name] = {}
            rank_local.parts[name] = {}
            for path, leaf in leaves.items():
                if not isinstance(leaf, jax.Array):
                    rank_local.parts[name][path] = pack_sequences(leaf, to_node)
                    continue
                try:
                    node = array_to_node(leaf)
                    destination = shared if is_on_all_ranks(leaf.sharding) else rank_local.parts
                    destination[name][path] = node
                except StateError as error:
                    raise StateError(f"state at {name}{path}: {error}") from None
        return shared, rank_local

    def apply(
        self, parts: dict[str, Any], shared: dict[str, Any], rank_local: RankLocalState
    ) -> dict[str, Any]:
        """Return the restored parts.

        NNX objects are changed in place. Raises StateError naming the leaf.
        """
        self._resumed = True
        # ``shared`` has an entry for exactly the parts that were saved by their leaves.
        meshes = _find_meshes([parts[name] for name in shared])
        trees = {
            name: _restore_part(name, parts[name], shared[name] | rank_local.parts[name], meshes)
            for name in shared
        }
        other_parts = {name: part for name, part in parts.items() if name not in trees}
        return parts | trees | super().apply(other_parts, shared={}, rank_local=rank_local)

    def structure(self, parts: dict[str, Any]) -> dict[str, dict[str, Any]]:
        """Return the shape of each leaf by part and path, which a saved state must fit."""
        trees = {
            name: _get_leaves_by_path(part) for name, part in self._select_pytrees(parts).items()
        }
        return {
            name: {path: getattr(leaf, "shape", ()) for path, leaf in leaves.items()}
            for name, leaves in trees.items()
        }

    def choose_samples(self, name: str, part: Any) -> LeafSelector | None:
        """Choose some arrays of a pytree once, and return a function that picks them again.

        KeepStep samples these arrays around each step, to check that a restart is exact. The
        function finds them by their positions among the leaves, which is faster than by path.
        """
        if self._is_growing(name, part) or not _is_pytree(part):
            return None
        leaves_with_path = jax.tree.leaves_with_path(_unwrap_nnx(part))
        arrays = {index: leaf for index, (_, leaf) in enumerate(leaves_with_path) if is_array(leaf)}
        kind_by_index = choose_arrays(arrays, ReadingKind.ARRAY, 2 * MAJOR_ARRAYS)
        key_paths = [key_path for key_path, _ in leaves_with_path]
        paths = {index: f"/{jax.tree_util.keystr(key_paths[index])}" for index in kind_by_index}
        leaf_count = len(leaves_with_path)

        def select(tree: Any) -> SelectedLeaves:
            # A list may have begun to grow since, which shifts the positions.
            if self._is_growing(name, tree):
                return select_from_state(tree)
            leaves = jax.tree.leaves(_unwrap_nnx(tree))
            if len(leaves) != leaf_count:  # the positions no longer mean the same arrays
                return []
            return [(paths[index], kind, leaves[index]) for index, kind in kind_by_index.items()]

        return select

    def open_all_reduce(self) -> AllReduce:
        jax_group.connect_devices()
        return measurements.prepare_all_reduce

    def gradient_bytes(self, parts: dict[str, Any]) -> int | None:
        return measurements.gradient_bytes(
            {name: part for name, part in parts.items() if _is_pytree(part)}
        )

    def communicates(self) -> bool:
        """Return whether there are several ranks, or an array spans several devices."""
        devices_per_array = [
            len(array.sharding.device_set)
            for part, _ in self._arrays_at_last_step
            for array in _list_arrays(part)
        ]
        # If we know no array, assume that the script uses all devices.
        return bool(
            jax.process_count() > 1 or max(devices_per_array, default=jax.device_count()) > 1
        )


def _find_stale_parts(
    parts: dict[str, Any],
    initial_arrays: dict[str, list[Callable[[], Any]]],
    passed: Collection[str],
) -> list[str]:
    """Return the names of the parts whose updates do not seem to reach us after the first step.

    They still hold ``initial_arrays``, the weak references that ``run.restore`` has taken.
    """
    unchanged = [
        name
        for name, references in initial_arrays.items()
        if _has_same_arrays(parts[name], references)
    ]
    if len(unchanged) < len(initial_arrays):
        # Another part has changed, so the script trains. We would see the updates of a part that
        # it passes to ``run.step``, or that changes in place. So such a part is just frozen.
        unchanged = [
            name for name in unchanged if name not in passed and not _changes_in_place(parts[name])
        ]
    # A part without arrays has nothing to update.
    return [name for name in unchanged if initial_arrays[name]]


def _trains_alone(parts: dict[str, Any]) -> bool:
    """Return whether this is rank 0 of several, and each of its arrays is on a single device.

    The results of ``pmap`` do not count as such, because they have another type of sharding.
    """
    is_on_single_device = {
        isinstance(array.sharding, jax.sharding.SingleDeviceSharding)
        for part in parts.values()
        for array in _list_arrays(part)
    }
    return is_on_single_device == {True} and jax.process_count() > 1 and jax.process_index() == 0


def _is_live_replica(leaf: Any) -> bool:
    """Return whether it is an array that all ranks hold whole, and that was not donated."""
    return isinstance(leaf, jax.Array) and not leaf.is_deleted() and is_on_all_ranks(leaf.sharding)


def _is_nnx(node: Any) -> bool:
    return isinstance_by_name(node, *NNX_CLASSES)


def _changes_in_place(part: Any) -> bool:
    """Return whether the part consists only of Flax NNX objects, which are updated in place."""
    return all(map(_is_nnx, jax.tree.leaves(part, is_leaf=_is_nnx)))


def _is_pytree(part: Any) -> bool:
    """Return whether the part is saved by its leaves, instead of whole.

    Random generators and objects with a ``state_dict`` are saved whole, as for plain code. So are
    plain containers without arrays, so that they may grow.
    """
    if _is_nnx(part):
        return True
    if hasattr(part, "state_dict") or is_generator(part):
        return False
    return type(part) not in (list, deque, *MAPPINGS.values()) or _holds_arrays(part)


def _needs_leaves(part: Any, whole_state: Any) -> bool:
    """Return whether a growing part can no longer be saved whole, as ``whole_state``.

    That is so if it holds a class that only JAX can take apart, or an array on several devices. To
    restore such an array, we need the mesh of the script's own array in its place.
    """
    try:
        flatten_tree(whole_state, scalars=[])
    except StateError:
        return True
    return jax.device_count() > 1 and any(
        array.ndim and array.sharding.num_devices > 1 for array in _list_arrays(part)
    )


def _has_long_list(node: Any) -> bool:
    if isinstance(node, dict):
        return any(map(_has_long_list, node.values()))
    return type(node) is list and len(node) > LONG_LIST


def _holds_arrays(node: Any) -> bool:
    """Return whether an array or an NNX object lies anywhere in the tree."""
    if type(node) in (list, *MAPPINGS.values()):
        items = list(node.values()) if isinstance(node, dict) else node
        # ``are_scalars`` is a shortcut, so that a long list of numbers is not searched item by
        # item.
        return not are_scalars(items) and any(map(_holds_arrays, items))
    return any(
        _is_nnx(leaf) or hasattr(leaf, "shape") for leaf in jax.tree.leaves(node, is_leaf=_is_nnx)
    )


def _unwrap_nnx(part: Any) -> Any:
    """Return the part with each NNX object replaced by its state."""
    if "flax.nnx" not in sys.modules:
        return part
    return jax.tree.map(
        lambda node: sys.modules["flax.nnx"].state(node) if _is_nnx(node) else node,
        part,
        is_leaf=_is_nnx,
    )


def _get_leaves_by_path(part: Any) -> dict[str, Any]:
    """Return the leaves by path, except for functions."""
    leaves = {}
    for path, leaf in jax.tree.leaves_with_path(_unwrap_nnx(part)):
        is_function = callable(leaf) and inspect.isroutine(inspect.unwrap(leaf))
        if not is_function:
            leaves[jax.tree_util.keystr(path)] = leaf
    return leaves


def _list_arrays(part: Any) -> list[jax.Array]:
    if not _is_pytree(part):
        return []
    return [leaf for leaf in jax.tree.leaves(_unwrap_nnx(part)) if isinstance(leaf, jax.Array)]


def _make_array_refs(part: Any) -> list[Callable[[], Any]]:
    return [weakref.ref(array) for array in _list_arrays(part)]


def _has_same_arrays(part: Any, references: Sequence[Callable[[], Any]]) -> bool:
    """Return whether the part holds exactly the weakly referenced arrays, and none was donated."""
    live_ids = [id(array) for array in _list_arrays(part) if not array.is_deleted()]
    return live_ids == [id(reference()) for reference in references]


def _find_meshes(parts: Sequence[Any]) -> list[jax.sharding.Mesh]:
    """Return the distinct meshes of the parts' arrays, and then JAX's current mesh."""
    candidates = [
        getattr(getattr(leaf, "sharding", None), "mesh", None)
        for leaf in jax.tree.leaves(_unwrap_nnx(parts))
    ]
    if hasattr(jax.sharding, "get_mesh"):
        candidates.append(jax.sharding.get_mesh())
    return [mesh for mesh in dict.fromkeys(candidates) if isinstance(mesh, jax.sharding.Mesh)]


def _replace_leaves(name: str, part: Any, nodes: dict[str, Any]) -> Any:
    """Return the part with the leaves at the paths of ``nodes`` rebuilt from those nodes."""
    return _restore_part(name, part, _get_leaves_by_path(part) | nodes, _find_meshes([part]))


def _restore_part(
    name: str, part: Any, saved: dict[str, Any], meshes: Sequence[jax.sharding.Mesh]
) -> Any:
    """Return a tree like ``part``, with the leaves that ``saved`` has by path.

    NNX objects in it are updated in place. Raises StateError if the leaves do not fit.
    """
    remedy = "Create the state the same way before run.restore"
    unmatched_paths = sorted(_get_leaves_by_path(part).keys() ^ saved.keys())
    if unmatched_paths:
        first_path = unmatched_paths[0]
        side = "saved" if first_path in saved else "new"
        raise StateError(f"restore: {name}{first_path} is only in the {side} state. {remedy}")

    def restore_leaf(key_path: Any, new_leaf: Any) -> Any:
        path = jax.tree_util.keystr(key_path)
        node = saved.get(path, new_leaf)  # functions are not saved
        try:
            # A leaf was saved as a plain value, as the node of a deque, or as that of a JAX array.
            if not isinstance(node, dict):
                return load_tree(node)
            if DEQUE in node:
                return unpack_sequences(load_tree(node), from_node)
            return node_to_array(node, new_leaf, meshes)
        except (StateError, ValueError) as error:
            raise StateError(f"restore: {name}{path}: {error}. {remedy}") from error

    def update_nnx_in_place(old: Any, new: Any) -> Any:
        if not _is_nnx(old):
            return new
        sys.modules["flax.nnx"].update(old, new)
        return old

    restored = jax.tree.map_with_path(restore_leaf, _unwrap_nnx(part))
    return jax.tree.map(update_nnx_in_place, part, restored, is_leaf=_is_nnx)
