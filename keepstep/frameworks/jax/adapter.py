"""The adapter for JAX: it saves pytrees and Flax NNX objects by the paths of their leaves.

Ranks share the arrays that are replicated across all of them. Shards, local arrays and all other
leaves belong to their rank. A pytree's structure is not saved, because it may hold functions: the
restored leaves go into the tree that the script passes.
"""

from __future__ import annotations

import inspect
import json
import sys
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import jax

from keepstep.frameworks.base import AllReduce
from keepstep.frameworks.exposed_communication import STEP_MARK, TraceEvent
from keepstep.frameworks.jax import distributed as jax_group
from keepstep.frameworks.jax import measurements
from keepstep.frameworks.jax.arrays import (
    array_to_node,
    fingerprint_replica,
    from_node,
    is_on_all_ranks,
    node_to_array,
    to_node,
)
from keepstep.frameworks.jax.hyperparameters import JaxHyperparameters
from keepstep.frameworks.plain import PlainAdapter
from keepstep.frameworks.profilers import stop_before_profilers
from keepstep.patches.jax import ARRAYS, JOIN, PROFILER
from keepstep.protocol.rank_config import RankConfig
from keepstep.reasons import EventReason
from keepstep.state.arrays import NNX_CLASSES, is_array, isinstance_by_name
from keepstep.state.parts import is_generator
from keepstep.state.rank_local import RankLocalState
from keepstep.state.saved_arrays import load_tree
from keepstep.state.sequences import DEQUE, LONG_LIST, pack_sequences, unpack_sequences
from keepstep.state.tree import MAPPINGS, StateError, are_scalars, flatten_tree
from keepstep.verification.selection import MAJOR_ARRAYS, choose_arrays, select_from_state
from keepstep.verification.sketch import LeafSelector, ReadingKind, SelectedLeaves

STALE = (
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
ROUNDING = 1e-3  # relative; two GPUs may compute the same value with different kernels


class JaxAdapter(PlainAdapter):
    """The adapter for JAX.

    ``device`` and ``strategy`` are None, because the script creates its own mesh.
    """

    may_profile = hasattr(jax.profiler, "ProfileData")  # older versions cannot read a profile
    to_node = staticmethod(to_node)
    from_node = staticmethod(from_node)

    def __init__(self) -> None:
        self.store = jax_group.CoordinationStore() if jax_group.has_joined() else None
        # Weak references to each part's arrays, until the first step.
        self._initial: dict[str, list[Callable[[], Any]]] = {}
        # Each part, and its arrays after the last step.
        self._finished: list[tuple[Any, list[Callable[[], Any]]]] = []
        self._resumed = False
        # Of the parts that are lists, as the script has built them.
        self._lengths: dict[str, int] = {}
        self._growing: set[str] = set()  # parts that are saved whole
        self._by_leaves: set[str] = set()  # except for these; see ``_needs_leaves``

    @classmethod
    def join(cls, environment: RankConfig) -> JaxAdapter:
        JOIN.check(jax=jax)
        ARRAYS.check(jax=jax)  # now, and not in the first restart
        if (
            environment.place.world_size > 1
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
        super().begin(parts)
        self._lengths = {name: len(part) for name, part in parts.items() if type(part) is list}
        self._growing = {name for name, part in parts.items() if not _is_pytree(part)}
        if not self._finished:  # called by ``restore``
            jax_group.connect_devices()
            self._initial = {name: _references(part) for name, part in parts.items()}

    def _grows(self, name: str, part: Any) -> bool:
        if type(part) is list and len(part) != self._lengths.get(name, len(part)):
            self._growing.add(name)
        return name in self._growing

    def _pytrees(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Return the parts that are saved by their leaves.

        A part that grows would not fit the script's new one.
        """
        whole = {name for name, part in parts.items() if self._grows(name, part)} - self._by_leaves
        return {
            name: part for name, part in parts.items() if name not in whole and _is_pytree(part)
        }

    def wait_for_step(
        self, parts: dict[str, Any], passed: Collection[str]
    ) -> tuple[EventReason, str] | None:
        watched = [
            part
            for name, part in parts.items()
            if not (self._grows(name, part) and _has_long_list(part))
        ]
        self._finished = [(part, _references(part)) for part in watched]
        for _, references in self._finished:
            for reference in references:
                array = reference()
                if array is not None and not array.is_deleted():
                    array.block_until_ready()
        initial = self._initial
        self._initial = {}
        stale = [
            name for name, references in initial.items() if _still_has(parts[name], references)
        ]
        if len(stale) < len(initial):  # something trains, so the rest may be frozen
            stale = [
                name for name in stale if name not in passed and not _changes_in_place(parts[name])
            ]
        names = [name for name in stale if initial[name]]
        if names:
            arguments = ", ".join(f"{name}={name}" for name in names)
            return EventReason.STATE_NOT_SAVED, STALE.format(
                names=", ".join(names), arguments=arguments
            )
        if initial and (
            text := NOT_JOINED if _trains_alone(parts) else self._compare_copies(parts)
        ):
            return EventReason.RANKS_NOT_JOINED, text
        return None

    def _compare_copies(self, parts: dict[str, Any]) -> str | None:
        """Return a warning if a replicated array differs from that of a neighbor.

        Of two ranks the later one notices, so neither waits.
        """
        if self.store is None or self._resumed:
            return None
        leaves = {
            name + path: leaf
            for name, part in parts.items()
            if _is_pytree(part)
            for path, leaf in _leaves(part).items()
        }
        ours = {
            path: fingerprint_replica(leaf)
            for path, leaf in leaves.items()
            if _is_live_replica(leaf)
        }
        rank = jax.process_index()
        self.store.set(f"keepstep/copies/{rank}", json.dumps(ours))
        for other in (rank - 1, rank + 1):
            theirs = json.loads(self.store.compare_set(f"keepstep/copies/{other}", "{}", "{}"))
            for path, value in ours.items():
                if abs(value - theirs.get(path, value)) > ROUNDING * value:
                    return COPIES_DIFFER.format(path=path, rank=rank, other=other)
        return None

    def step_finished(self) -> None:
        """Do nothing, because ``wait_for_step`` has noted the arrays."""

    def changed_since_step(self) -> bool:
        """Whether the next step has donated an array, or replaced one inside a part."""
        return not all(_still_has(part, references) for part, references in self._finished)

    def settings(self, parts: dict[str, Any]) -> JaxHyperparameters:
        return JaxHyperparameters(
            parts, lambda part: _leaves(part) if _is_pytree(part) else {}, _with_nodes
        )

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        trees = {name: _leaves(part) for name, part in self._pytrees(parts).items()}
        shared, own = super().capture(
            {name: part for name, part in parts.items() if name not in trees}
        )
        for name, state in own.parts.items():
            if _is_pytree(parts[name]) and _needs_leaves(parts[name], state):
                self._by_leaves.add(name)
                trees[name] = _leaves(parts[name])
        for name, leaves in trees.items():
            shared[name] = {}
            own.parts[name] = {}
            for path, leaf in leaves.items():
                if not isinstance(leaf, jax.Array):
                    own.parts[name][path] = pack_sequences(leaf, to_node)
                    continue
                try:
                    (shared if is_on_all_ranks(leaf.sharding) else own.parts)[name][path] = (
                        array_to_node(leaf)
                    )
                except StateError as error:
                    raise StateError(f"state at {name}{path}: {error}") from None
        return shared, own

    def apply(
        self, parts: dict[str, Any], shared: dict[str, Any], own: RankLocalState
    ) -> dict[str, Any]:
        """Return the restored parts.

        NNX objects are changed in place. Raises StateError naming the leaf.
        """
        self._resumed = True
        meshes = _meshes([parts[name] for name in shared])
        trees = {
            name: _restore_part(name, parts[name], shared[name] | own.parts[name], meshes)
            for name in shared
        }
        return (
            parts
            | trees
            | super().apply(
                {name: part for name, part in parts.items() if name not in trees}, {}, own
            )
        )

    def structure(self, parts: dict[str, Any]) -> dict[str, dict[str, Any]]:
        trees = {name: _leaves(part) for name, part in self._pytrees(parts).items()}
        return {
            name: {path: getattr(leaf, "shape", ()) for path, leaf in leaves.items()}
            for name, leaves in trees.items()
        }

    def choose_samples(self, name: str, part: Any) -> LeafSelector | None:
        if self._grows(name, part) or not _is_pytree(part):
            return None
        found = jax.tree.leaves_with_path(_unwrap_nnx(part))
        arrays = {index: leaf for index, (_, leaf) in enumerate(found) if is_array(leaf)}
        chosen = choose_arrays(arrays, ReadingKind.ARRAY, 2 * MAJOR_ARRAYS)
        paths = {index: f"/{jax.tree_util.keystr(found[index][0])}" for index in chosen}
        count = len(found)

        def select(tree: Any) -> SelectedLeaves:
            if self._grows(name, tree):
                return select_from_state(tree)
            leaves = jax.tree.leaves(_unwrap_nnx(tree))
            return (
                [(paths[index], kind, leaves[index]) for index, kind in chosen.items()]
                if len(leaves) == count
                else []
            )

        return select

    @contextmanager
    def trace(self, folder: Path, stop: Callable[[], None], **options: Any) -> Iterator[None]:
        starts = [(jax.profiler, "start_trace"), (jax._src.profiler, "start_trace")]
        with jax.profiler.trace(folder, **options), stop_before_profilers(PROFILER, stop, starts):
            yield

    def open_all_reduce(self) -> AllReduce:
        jax_group.connect_devices()
        return measurements.prepare_all_reduce

    def gradient_bytes(self, parts: dict[str, Any]) -> int | None:
        return measurements.gradient_bytes(
            {name: part for name, part in parts.items() if _is_pytree(part)}
        )

    def communicates(self) -> bool:
        spans = [
            len(array.sharding.device_set) for part, _ in self._finished for array in _arrays(part)
        ]
        return bool(jax.process_count() > 1 or max(spans, default=jax.device_count()) > 1)

    def trace_operations(
        self, folder: Path, stop: Callable[[], None]
    ) -> AbstractContextManager[object]:
        return self.trace(folder, stop, profiler_options=measurements.make_profiler_options())

    def step_mark(self) -> Any:
        return jax.profiler.TraceAnnotation(STEP_MARK)

    def events(self, file: Path) -> Iterator[TraceEvent]:
        return measurements.read_trace_events(file)


def _trains_alone(parts: dict[str, Any]) -> bool:
    """Whether this is the first of several ranks, and all its arrays are on one device.

    Results of ``pmap`` have another sharding.
    """
    alone = {
        isinstance(array.sharding, jax.sharding.SingleDeviceSharding)
        for part in parts.values()
        for array in _arrays(part)
    }
    return alone == {True} and jax.process_count() > 1 and jax.process_index() == 0


def _is_live_replica(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and not leaf.is_deleted() and is_on_all_ranks(leaf.sharding)


def _is_nnx(node: Any) -> bool:
    return isinstance_by_name(node, *NNX_CLASSES)


def _changes_in_place(part: Any) -> bool:
    return all(map(_is_nnx, jax.tree.leaves(part, is_leaf=_is_nnx)))


def _is_pytree(part: Any) -> bool:
    """Whether the part is saved by its leaves.

    Plain containers without arrays are saved whole, so that they may grow.
    """
    if _is_nnx(part):
        return True
    if hasattr(part, "state_dict") or is_generator(part):
        return False
    return type(part) not in (list, deque, *MAPPINGS.values()) or _holds_arrays(part)


def _needs_leaves(part: Any, whole_state: Any) -> bool:
    """Whether a growing part now holds a class that only JAX can take apart, or arrays that need
    the script's mesh.
    """
    try:
        flatten_tree(whole_state, scalars=[])
    except StateError:
        return True
    return jax.device_count() > 1 and any(
        array.ndim and array.sharding.num_devices > 1 for array in _arrays(part)
    )


def _has_long_list(node: Any) -> bool:
    if isinstance(node, dict):
        return any(map(_has_long_list, node.values()))
    return type(node) is list and len(node) > LONG_LIST


def _holds_arrays(node: Any) -> bool:
    if type(node) in (list, *MAPPINGS.values()):
        items = list(node.values()) if isinstance(node, dict) else node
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


def _leaves(part: Any) -> dict[str, Any]:
    """Return the leaves by path, except for functions."""
    found = jax.tree.leaves_with_path(_unwrap_nnx(part))
    return {
        jax.tree_util.keystr(path): leaf
        for path, leaf in found
        if not (callable(leaf) and inspect.isroutine(inspect.unwrap(leaf)))
    }


def _arrays(part: Any) -> list[Any]:
    return (
        [leaf for leaf in jax.tree.leaves(_unwrap_nnx(part)) if isinstance(leaf, jax.Array)]
        if _is_pytree(part)
        else []
    )


def _references(part: Any) -> list[Callable[[], Any]]:
    return [weakref.ref(array) for array in _arrays(part)]


def _still_has(part: Any, references: Sequence[Callable[[], Any]]) -> bool:
    return [id(array) for array in _arrays(part) if not array.is_deleted()] == [
        id(reference()) for reference in references
    ]


def _meshes(parts: Sequence[Any]) -> list[Any]:
    found = [
        getattr(getattr(leaf, "sharding", None), "mesh", None)
        for leaf in jax.tree.leaves(_unwrap_nnx(parts))
    ]
    if hasattr(jax.sharding, "get_mesh"):
        found.append(jax.sharding.get_mesh())
    return [mesh for mesh in dict.fromkeys(found) if isinstance(mesh, jax.sharding.Mesh)]


def _with_nodes(name: str, part: Any, nodes: dict[str, Any]) -> Any:
    return _restore_part(name, part, _leaves(part) | nodes, _meshes([part]))


def _restore_part(name: str, part: Any, saved: dict[str, Any], meshes: Sequence[Any]) -> Any:
    remedy = "Create the state the same way before run.restore"
    odd = sorted(_leaves(part).keys() ^ saved.keys())
    if odd:
        raise StateError(
            f"restore: {name}{odd[0]} is only in the {'saved' if odd[0] in saved else 'new'} "
            f"state. {remedy}"
        )

    def leaf(keys: Any, like: Any) -> Any:
        node = saved.get(path := jax.tree_util.keystr(keys), like)
        try:
            if isinstance(node, dict) and DEQUE in node:
                return unpack_sequences(load_tree(node), from_node)
            return node_to_array(node, like, meshes) if isinstance(node, dict) else load_tree(node)
        except (StateError, ValueError) as error:
            raise StateError(f"restore: {name}{path}: {error}. {remedy}") from error

    def merge(old: Any, new: Any) -> Any:
        if not _is_nnx(old):
            return new
        sys.modules["flax.nnx"].update(old, new)
        return old

    return jax.tree.map(
        merge, part, jax.tree.map_with_path(leaf, _unwrap_nnx(part)), is_leaf=_is_nnx
    )
