"""Lists the objects that could be training state, starting from the parts and from the variables of
the user's code.

The walk reads only ``__dict__`` and containers, so it runs no property. It enters a library's
objects only if they hold state by design, like modules and optimizers. That leaves out progress
bars, loggers and the internals of DDP. Its cost has a fixed limit.

A *candidate* is an object that could be state. Its *place* has the ``path`` to it, the ``holder``
that the user would pass to ``run.restore``, and the ``keys`` under which ``ScriptAnalysis`` knows
it: "name" for a variable, and ".name" for an attribute or a string key. A value is *carried* if the
script computes its next value from its last one.
"""

from __future__ import annotations

import gc
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from enum import Enum, auto
from itertools import islice
from types import FrameType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from keepstep.common.user_code import user_files
from keepstep.diagnostics.script_analysis import ScriptAnalysis
from keepstep.state import arrays
from keepstep.state.arrays import isinstance_by_name

# Limits for the number of objects that one walk visits.
MAX_OBJECTS_PER_PART = 30_000
MAX_OBJECTS_PER_VARIABLE = 4000
MAX_OBJECTS_IN_VARIABLES = 30_000
# A longer container is data, and we look at only a few of its items.
LONG_CONTAINER = 2000
ITEMS_OF_LONG_CONTAINER = 16
_GENERATORS = (
    "random.Random",
    "numpy.random.Generator",
    "numpy.random.RandomState",
    "torch.Generator",
)
_MODULE_FIELDS = ("_parameters", "_buffers", "_modules")
_INTERNAL_FIELDS = {*_MODULE_FIELDS, "_non_persistent_buffers_set"}
_STATELESS_TYPES = (str, bytes, bool, type(None), type, ModuleType)


class CandidateKind(Enum):
    WEIGHT = auto()  # an array that is state by design: a parameter or a variable
    ARRAY = auto()
    NUMBER = auto()
    GENERATOR = auto()
    OPTIMIZER = auto()
    STATEFUL = auto()  # a library's object with a state_dict, such as a scheduler
    DATA = auto()  # a loader or its iterator


class CandidateLocation(NamedTuple):
    """Where an object was found."""

    path: str  # as the user would write it, such as "model.layers[0].scale"
    holder: str  # the start of the path that the user would pass to run.restore
    # The keys of ``ScriptAnalysis``: the last variable or attribute, and the string keys after it.
    keys: tuple[str, ...] = ()
    variable: str = ""  # the variable at which the path starts; empty if it starts at a part
    is_from_library: bool = False  # a library's code manages the object


class StateCandidate(NamedTuple):
    """An object that could be training state."""

    kind: CandidateKind
    location: CandidateLocation
    value: Any
    owner: Any  # if this is another object at the next look, then the value was replaced


class ObjectWalker:
    """Collects the objects that could be training state, in one walk.

    A part is an object that the script has passed to ``run.restore``. If the walk meets a class or
    a function of the user, it lets ``script`` read the file that defines it.
    """

    def __init__(self, script: ScriptAnalysis, in_trainer: bool) -> None:
        self.candidates: list[StateCandidate] = []
        self.ids_reached_by_parts: set[int] = set()  # the ids of all objects that the parts reach
        self._script = script
        self.in_trainer = in_trainer
        self._entered_ids: set[int] = set()
        self._visited: list[Any] = []  # keeps them alive, so that Python reuses no id
        self._ids_saved_with_owners: set[int] = set()
        self._variables_budget = MAX_OBJECTS_IN_VARIABLES  # objects that we may still visit

    def __len__(self) -> int:
        """The number of objects visited."""
        return len(self._visited)

    def walk_parts(self, parts: dict[str, Any], owners: Collection[Any]) -> None:
        """Collect the candidates in the parts.

        ``owners`` are objects whose attributes our callback saves. We skip what they hold, both
        here and in the variables.
        """
        # Enter a part only under its own name, even if another part refers to it.
        self._entered_ids |= {id(part) for part in parts.values()}
        self._exclude_owned_objects(owners)
        owner_ids = {id(owner) for owner in owners}
        for name, part in parts.items():
            # Now it is this part's turn, unless we have already walked it as an owner.
            if id(part) not in owner_ids:
                self._entered_ids.discard(id(part))
            self._walk(CandidateLocation(path=name, holder=name), part, MAX_OBJECTS_PER_PART)
        self.ids_reached_by_parts = {id(value) for value in self._visited}

    def _exclude_owned_objects(self, owners: Collection[Any]) -> None:
        """Walk the owners, and keep what they hold from becoming a candidate later.

        Our callback saves the attributes of ``owners``, so these need no warning. The walk here
        only finds their ids, and its candidates are then thrown away.
        """
        nowhere = CandidateLocation(path="", holder="")
        for owner in owners:
            self._entered_ids.discard(id(owner))
            self._walk(nowhere, owner, MAX_OBJECTS_PER_PART)
            # The walk does not enter a library's trainer, which may hold a reference model.
            for attribute in fields_of(owner).values():
                if isinstance_by_name(attribute, "torch.nn.Module"):
                    self._walk(nowhere, attribute, MAX_OBJECTS_PER_PART)
        # Equal numbers can be one object, so their ids mean nothing.
        self._ids_saved_with_owners = {
            id(owned.value) for owned in self.candidates if owned.kind is not CandidateKind.NUMBER
        }
        self.candidates = []

    def walk_variables(self, variables: Iterable[tuple[str, Any]]) -> None:
        """Collect the candidates in the script's variables, which are given as (name, value)."""
        script = self._script
        for name, value in variables:
            # Skip scratch variables, such as a batch or a loss: each step sets them afresh, their
            # old value is not used, and the training loop does not run over them.
            is_scratch = (
                name in script.overwritten
                and name not in script.carried
                and name not in script.iterated
            )
            if is_scratch:
                continue
            location = CandidateLocation(path=name, holder=name, keys=(name,), variable=name)
            limit = min(MAX_OBJECTS_PER_VARIABLE, self._variables_budget)
            # Once the budget is spent, each variable still gets a short look.
            limit = max(ITEMS_OF_LONG_CONTAINER, limit)
            self._variables_budget -= self._walk(location, value, limit)

    def _walk(self, start: CandidateLocation, root: Any, limit: int) -> int:
        """Visit up to ``limit`` objects from ``root``, breadth first. Return how many we met."""
        queue = deque([(start, root)])
        met = 1
        while queue:
            location, value = queue.popleft()
            self._visited.append(value)
            # ``_visit`` is a generator, and adds its candidate only when it is iterated. So ask for
            # one child more than fits: then it runs even after the limit is reached.
            max_children = max(0, limit - met) + 1
            for child in islice(self._visit(location, value), max_children):
                if met < limit:
                    queue.append(child)
                met += 1
        return met

    def _add_candidate(
        self, kind: CandidateKind, location: CandidateLocation, value: Any, owner: Any = None
    ) -> None:
        if id(value) not in self._ids_saved_with_owners:
            self.candidates.append(
                StateCandidate(kind, location, value, value if owner is None else owner)
            )

    def _visit(
        self, location: CandidateLocation, value: Any
    ) -> Iterator[tuple[CandidateLocation, Any]]:
        """Add the value as a candidate if it could be state, and yield what it holds.

        Numbers, arrays and random generators end the walk. A loader is a candidate, and is entered
        too. Generators and loaders that a library manages are no candidates.
        """
        if issubclass(type(value), _STATELESS_TYPES):
            return
        if arrays.is_number(value):
            # A number can be state only if the script computes it from its last value, as with a
            # counter.
            is_carried = not self._script.carried.isdisjoint(location.keys)
            if is_carried:
                self._add_candidate(CandidateKind.NUMBER, location, value)
        elif arrays.is_array(value):
            is_weight = arrays.is_variable(value) or (
                isinstance_by_name(value, "torch.Tensor") and value.requires_grad and value.is_leaf
            )
            kind = CandidateKind.WEIGHT if is_weight else CandidateKind.ARRAY
            self._add_candidate(kind, location, value)
        elif isinstance_by_name(value, *_GENERATORS):
            # SystemRandom has no state.
            if not location.is_from_library and not isinstance_by_name(
                value, "random.SystemRandom"
            ):
                self._add_candidate(CandidateKind.GENERATOR, location, value)
        else:
            if not location.is_from_library and (
                is_data_source(value)
                or isinstance_by_name(value, "torch.utils.data.dataloader._BaseDataLoaderIter")
            ):
                self._add_candidate(CandidateKind.DATA, location, value)
            if id(value) not in self._entered_ids:
                self._entered_ids.add(id(value))
                yield from self._list_contents(location, value)

    def _list_contents(
        self, location: CandidateLocation, value: Any
    ) -> Iterator[tuple[CandidateLocation, Any]]:
        """Yield the items or attributes of a value that we should visit, with their places."""
        cls = type(value)
        if issubclass(cls, dict):
            for key, item in islice(dict.items(value), _limit_items(value)):
                keys = (*location.keys, f".{key}") if isinstance(key, str) else location.keys
                subscript = repr(key) if isinstance(key, str | int) else "..."
                yield location._replace(path=f"{location.path}[{subscript}]", keys=keys), item
        elif issubclass(cls, list | tuple | deque):
            for index, item in enumerate(islice(value, _limit_items(value))):
                yield location._replace(path=f"{location.path}[{index}]"), item
        elif cls is FunctionType:
            # A function holds no state, but its source shows how the script uses its variables.
            for file in user_files(value):
                self._script.read(file)
        elif hasattr(cls, "__next__") and cls.__module__ in ("builtins", "itertools"):
            # One of Python's iterators, such as a generator, may read a loader.
            for item in _list_referents(value):
                if is_data_source(item) or hasattr(type(item), "__next__"):
                    yield location, item
        elif cls.__module__.startswith("keepstep."):
            return
        elif isinstance_by_name(value, *arrays.NNX_CLASSES) or (
            cls.__module__.startswith("flax.") and "jax" in sys.modules
        ):
            self._visit_flax_object(location, value)
        else:
            yield from self._visit_object(location, value)

    def _visit_flax_object(self, location: CandidateLocation, value: Any) -> None:
        """Add the arrays of a Flax object as candidates. Those of an NNX object are weights."""
        is_nnx = isinstance_by_name(value, *arrays.NNX_CLASSES)
        kind = CandidateKind.WEIGHT if is_nnx else CandidateKind.ARRAY
        # In older versions of Flax, an NNX object is not a pytree.
        is_opaque = isinstance_by_name(value, "flax.nnx.Object") and not isinstance_by_name(
            value, "flax.nnx.Pytree"
        )
        tree = sys.modules["flax.nnx"].state(value) if is_opaque else value
        jax = sys.modules["jax"]
        for key_path, leaf in jax.tree.leaves_with_path(tree):
            leaf_location = location._replace(path=location.path + jax.tree_util.keystr(key_path))
            self._visited.append(leaf)
            if arrays.is_array(leaf):
                self._add_candidate(kind, leaf_location, leaf, owner=value)

    def _visit_object(
        self, location: CandidateLocation, value: Any
    ) -> Iterator[tuple[CandidateLocation, Any]]:
        """Add an optimizer or another stateful object as a candidate, and yield its attributes.

        For the kinds of objects that we know, ``fields`` is first narrowed to the attributes that
        may hold state.
        """
        cls = type(value)
        fields = fields_of(value)
        class_names = {base.__name__ for base in cls.__mro__}
        user_sources = user_files(cls)  # empty for a library's class
        for file in user_sources:
            self._script.read(file)
        # Do not enter a metric or a loader's iterator. ``_visit`` has already added the iterator as
        # a candidate.
        if class_names & {"Metric", "_BaseDataLoaderIter"}:
            return
        # The training loop may run over a library's wrapper of a loader, such as a progress bar.
        if location.path in self._script.iterated and not (user_sources or is_data_source(value)):
            yield from ((location, item) for item in fields.values() if is_data_source(item))

        if isinstance_by_name(value, "torch.nn.Module"):
            yield from self._visit_module(location, fields)
        elif _is_optimizer(value):
            self._add_candidate(CandidateKind.OPTIMIZER, location, value)
            # Follow a wrapped optimizer, the weights, and what the user's subclass has added. The
            # candidate above already covers the optimizer's own ``state``.
            fields = {
                name: item
                for name, item in fields.items()
                if name in ("optimizer", "optim", "param_groups")
                or (user_sources and name != "state")
            }
        elif isinstance_by_name(value, "tf_keras.Model"):
            # Leave out the variables that it does not track, such as its counters of batches.
            tracked = sys.modules["tensorflow"].train.TrackableView.children(value)
            fields = {
                name: item
                for name, item in fields.items()
                if name in tracked or not arrays.is_variable(item)
            }
        elif is_data_source(value):
            fields = self._enter_loader(value, fields)
        elif "LRScheduler" in class_names or (
            hasattr(cls, "state_dict") and not user_sources and not location.is_from_library
        ):
            # A scheduler or a library's object with a ``state_dict`` is judged as a whole, unless
            # the latter is managed by a library. The user's objects are judged by their fields.
            self._add_candidate(CandidateKind.STATEFUL, location, value)
        yield from _locate_fields(location, value, fields, class_names)

    def _enter_loader(self, loader: Any, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the only field of a loader that the walk follows: its dataset.

        A loader with a ``state_dict`` also saves that of its dataset and its samplers, so the walk
        does not enter those.
        """
        if hasattr(type(loader), "state_dict"):
            members = [fields.get(name) for name in ("dataset", "sampler", "batch_sampler")]
            self._entered_ids |= {
                id(member) for member in members if hasattr(type(member), "state_dict")
            }
            # These count as reached from the loader, although we do not visit them.
            self._visited += [
                *members,
                fields.get("generator"),
                *fields_of(fields.get("sampler")).values(),
            ]
        return {"dataset": fields.get("dataset")}

    def _visit_module(
        self, location: CandidateLocation, fields: dict[str, Any]
    ) -> Iterator[tuple[CandidateLocation, Any]]:
        """Add a torch module's parameters and buffers as candidates, and yield its submodules.

        ``fields`` is the module's ``__dict__``.
        """
        for registry in _MODULE_FIELDS:
            for name, item in fields.get(registry, {}).items():
                path = f"{location.path}[{name}]" if name.isdigit() else f"{location.path}.{name}"
                item_location = location._replace(path=path, keys=(f".{name}",))
                if registry == "_modules":
                    yield item_location, item
                elif item is not None:
                    # Without a variable, the module lies inside a part. Warnings are grouped by
                    # holder, so make each tensor there its own holder, to name it in the warning.
                    if not location.variable:
                        item_location = item_location._replace(holder=path)
                    kind = (
                        CandidateKind.WEIGHT if registry == "_parameters" else CandidateKind.ARRAY
                    )
                    self._visited.append(item)
                    self._add_candidate(kind, item_location, item)


def _locate_fields(
    location: CandidateLocation, value: Any, fields: dict[str, Any], class_names: set[str]
) -> Iterator[tuple[CandidateLocation, Any]]:
    """Yield the ``fields`` of an object with their places, or nothing if we do not enter it.

    ``class_names`` are the names of the object's class and its bases.

    We enter the user's own objects, loaders, and those objects of a library that could be passed to
    ``run.restore`` as a part.
    """
    is_from_user = bool(user_files(type(value))) or isinstance(value, SimpleNamespace | Namespace)
    can_be_part = (
        isinstance_by_name(value, "torch.nn.Module")
        # Keras's and TensorFlow's layers, modules and random generators.
        or bool(class_names & {"Layer", "Module", "Generator", "SeedGenerator"})
        or hasattr(type(value), "state_dict")
    )
    if not (is_from_user or can_be_part or is_data_source(value)):
        return
    is_from_library = not is_from_user and not is_data_source(value)
    for name, item in islice(fields.items(), LONG_CONTAINER):
        if type(item) in _STATELESS_TYPES or _is_internal_field(name):
            continue
        path = f"{location.path}.{name}"
        # An object in a variable stays the holder of its fields if the user could pass it as a
        # part. Otherwise, and inside an existing part, each field is its own holder.
        holder = location.holder if can_be_part and location.variable else path
        keys = (f".{name}",)
        yield (
            location._replace(path=path, holder=holder, keys=keys, is_from_library=is_from_library),
            item,
        )


def _is_internal_field(name: str) -> bool:
    """Whether an attribute belongs to a framework's bookkeeping, such as a registry of hooks."""
    is_hook = name.startswith("_") and "hook" in name
    return name in _INTERNAL_FIELDS or is_hook or name.startswith("_self_")


def _is_optimizer(value: Any) -> bool:
    """Whether the value is an optimizer of PyTorch, or looks like one of Keras."""
    cls = type(value)
    return isinstance_by_name(value, "torch.optim.Optimizer") or (
        hasattr(cls, "apply_gradients") and hasattr(cls, "iterations")
    )


def _limit_items(container: Collection[Any]) -> int | None:
    """Return how many of its items we visit, or None for all."""
    return ITEMS_OF_LONG_CONTAINER if len(container) > LONG_CONTAINER else None


def fields_of(value: Any) -> dict[str, Any]:
    """Return a copy of the value's ``__dict__``, or {}, without running any code of the value."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        return {}


def is_data_source(value: Any) -> bool:
    return isinstance_by_name(value, "torch.utils.data.DataLoader", "keepstep.data.Batches")


def _list_referents(iterator: Any) -> list[Any]:
    """Return the objects that an iterator refers to, such as the variables of a generator."""
    referents = gc.get_referents(iterator)
    # In Python 3.10, a generator refers only to its frame.
    frames = [referent for referent in referents if type(referent) is FrameType]
    return referents + gc.get_referents(*frames)
