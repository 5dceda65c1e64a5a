"""Lists the objects that could be training state, starting from the parts and from the variables of
the user's code.

The walk reads only ``__dict__`` and containers, so it runs no property. It enters a library's
objects only if they hold state by design, like modules and optimizers. That leaves out progress
bars, loggers and the internals of DDP. Its cost has a fixed limit.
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

# Objects that one walk visits.
PER_PART = 30_000
PER_VARIABLE = 4000
IN_VARIABLES = 30_000
# A longer container is data, and we look at only a few of its items.
LONG = 2000
OF_LONG = 16
_GENERATORS = (
    "random.Random",
    "numpy.random.Generator",
    "numpy.random.RandomState",
    "torch.Generator",
)
_MODULE_FIELDS = ("_parameters", "_buffers", "_modules")
_INTERNAL = {*_MODULE_FIELDS, "_non_persistent_buffers_set"}
_EMPTY = (str, bytes, bool, type(None), type, ModuleType)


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

    path: str  # as the user would write it
    holder: str  # the start of the path that the user would pass to run.restore
    # In terms of ``ScriptAnalysis``: the last variable or attribute, and the string keys after it.
    keys: tuple[str, ...] = ()
    variable: str = ""  # at the start of the path; empty if a part is there
    library: bool = False  # a library's code manages it


class StateCandidate(NamedTuple):
    kind: CandidateKind
    place: CandidateLocation
    value: Any
    owner: Any  # if this is another object at the next look, then the value was replaced


class ObjectWalker:
    """Collects the objects that could be training state, in one walk.

    It has ``script`` read each file of the user that defines something we meet.
    """

    def __init__(self, script: ScriptAnalysis, in_trainer: bool) -> None:
        self.found: list[StateCandidate] = []
        self.in_parts: set[int] = set()  # ids of all that the parts reach
        self._script = script
        self.in_trainer = in_trainer
        self._seen: set[int] = set()
        self._kept: list[Any] = []  # so that no id is used twice
        self._left_out: set[int] = set()
        self._left = IN_VARIABLES

    def __len__(self) -> int:
        """The number of objects visited."""
        return len(self._kept)

    def parts(self, parts: dict[str, Any], owners: Collection[Any]) -> None:
        """Walk the parts.

        Leave out all that ``owners`` hold, now and later, because their attributes are saved.
        """
        self._seen |= {id(part) for part in parts.values()}  # each goes by its own name
        for owner in owners:
            self._seen.discard(id(owner))
            self._walk(CandidateLocation("", ""), owner, PER_PART)
            # The walk does not enter a library's trainer, which may hold a reference model.
            for held in fields_of(owner).values():
                if isinstance_by_name(held, "torch.nn.Module"):
                    self._walk(CandidateLocation("", ""), held, PER_PART)
        self._left_out = {
            id(found.value) for found in self.found if found.kind is not CandidateKind.NUMBER
        }
        self.found = []
        for name, part in parts.items():
            self._seen -= {id(part)} - {id(owner) for owner in owners}
            self._walk(CandidateLocation(name, name), part, PER_PART)
        self.in_parts = {id(value) for value in self._kept}

    def variables(self, variables: Iterable[tuple[str, Any]]) -> None:
        for name, value in variables:
            if (
                name not in self._script.overwritten
                or name in self._script.carried
                or name in self._script.iterated
            ):
                place = CandidateLocation(name, name, (name,), name)
                # Once the limit is reached, each variable still gets a short look.
                self._left -= self._walk(place, value, max(OF_LONG, min(PER_VARIABLE, self._left)))

    def _walk(self, start: CandidateLocation, root: Any, limit: int) -> int:
        todo = deque([(start, root)])
        count = 1
        while todo:
            place, value = todo.popleft()
            self._kept.append(value)
            for child in islice(self._visit(place, value), max(0, limit - count) + 1):
                todo.extend([child] if count < limit else [])
                count += 1
        return count

    def _note(
        self, kind: CandidateKind, place: CandidateLocation, value: Any, owner: Any = None
    ) -> None:
        if id(value) not in self._left_out:
            self.found.append(StateCandidate(kind, place, value, value if owner is None else owner))

    def _visit(
        self, place: CandidateLocation, value: Any
    ) -> Iterator[tuple[CandidateLocation, Any]]:
        """Note the value if it could be state, and yield what it holds."""
        kind = type(value)
        if issubclass(kind, _EMPTY):
            return
        if arrays.is_number(value):
            if not self._script.carried.isdisjoint(place.keys):
                self._note(CandidateKind.NUMBER, place, value)
        elif arrays.is_array(value):
            trains = arrays.is_variable(value) or (
                isinstance_by_name(value, "torch.Tensor") and value.requires_grad and value.is_leaf
            )
            self._note(CandidateKind.WEIGHT if trains else CandidateKind.ARRAY, place, value)
        elif isinstance_by_name(value, *_GENERATORS):
            if not place.library and not isinstance_by_name(value, "random.SystemRandom"):
                self._note(CandidateKind.GENERATOR, place, value)
        else:
            if not place.library and (
                is_data_source(value)
                or isinstance_by_name(value, "torch.utils.data.dataloader._BaseDataLoaderIter")
            ):
                self._note(CandidateKind.DATA, place, value)
            if id(value) not in self._seen:
                self._seen.add(id(value))
                yield from self._contents(place, value)

    def _contents(
        self, place: CandidateLocation, value: Any
    ) -> Iterator[tuple[CandidateLocation, Any]]:
        kind = type(value)
        if issubclass(kind, dict):
            for key, item in islice(dict.items(value), OF_LONG if len(value) > LONG else None):
                keys = (*place.keys, f".{key}") if isinstance(key, str) else place.keys
                yield (
                    place._replace(
                        path=f"{place.path}[{repr(key) if isinstance(key, str | int) else '...'}]",
                        keys=keys,
                    ),
                    item,
                )
        elif issubclass(kind, list | tuple | deque):
            for i, item in enumerate(islice(value, OF_LONG if len(value) > LONG else None)):
                yield place._replace(path=f"{place.path}[{i}]"), item
        elif kind is FunctionType:
            for file in user_files(value):
                self._script.read(file)
        elif hasattr(kind, "__next__") and kind.__module__ in ("builtins", "itertools"):
            # Such as a generator, which may read a loader.
            yield from (
                (place, item)
                for item in _held_by(value)
                if is_data_source(item) or hasattr(type(item), "__next__")
            )
        elif kind.__module__.startswith("keepstep."):
            return
        elif isinstance_by_name(value, *arrays.NNX_CLASSES) or (
            kind.__module__.startswith("flax.") and "jax" in sys.modules
        ):
            is_opaque = isinstance_by_name(value, "flax.nnx.Object") and not isinstance_by_name(
                value, "flax.nnx.Pytree"
            )  # in older versions
            tree = sys.modules["flax.nnx"].state(value) if is_opaque else value
            for keys, leaf in sys.modules["jax"].tree.leaves_with_path(tree):
                inner = place._replace(path=place.path + sys.modules["jax"].tree_util.keystr(keys))
                self._kept.append(leaf)
                if arrays.is_array(leaf):
                    self._note(
                        CandidateKind.WEIGHT
                        if isinstance_by_name(value, *arrays.NNX_CLASSES)
                        else CandidateKind.ARRAY,
                        inner,
                        leaf,
                        value,
                    )
        else:
            yield from self._object(place, value)

    def _object(
        self, place: CandidateLocation, value: Any
    ) -> Iterator[tuple[CandidateLocation, Any]]:
        kind = type(value)
        fields = fields_of(value)
        names = {base.__name__ for base in kind.__mro__}
        files = user_files(kind)
        for file in files:
            self._script.read(file)
        if names & {"Metric", "_BaseDataLoaderIter"}:
            return
        # Such as a progress bar around a loader.
        if place.path in self._script.iterated and not (files or is_data_source(value)):
            yield from ((place, item) for item in fields.values() if is_data_source(item))
        is_module = isinstance_by_name(value, "torch.nn.Module")
        if is_module:
            yield from self._module(place, fields)
        elif isinstance_by_name(value, "torch.optim.Optimizer") or (
            hasattr(kind, "apply_gradients") and hasattr(kind, "iterations")
        ):
            self._note(CandidateKind.OPTIMIZER, place, value)
            fields = {
                key: item
                for key, item in fields.items()
                if key in ("optimizer", "optim", "param_groups") or (files and key != "state")
            }
        elif isinstance_by_name(value, "tf_keras.Model"):
            # Its counters of batches are variables that it does not track.
            tracked = sys.modules["tensorflow"].train.TrackableView.children(value)
            fields = {
                key: item
                for key, item in fields.items()
                if key in tracked or not arrays.is_variable(item)
            }
        elif is_data_source(value):
            fields = self._unsaved_of_loader(value, fields)
        elif "LRScheduler" in names or (
            hasattr(kind, "state_dict") and not files and not place.library
        ):
            self._note(CandidateKind.STATEFUL, place, value)
        plain = bool(files) or isinstance(value, SimpleNamespace | Namespace)
        holds_variables = (
            bool(names & {"Layer", "Module", "Generator", "SeedGenerator"}) and not is_module
        )
        if (
            plain
            or is_module
            or holds_variables
            or is_data_source(value)
            or hasattr(kind, "state_dict")
        ):
            own = is_module or holds_variables or hasattr(kind, "state_dict")
            for key, item in islice(fields.items(), LONG):
                if not (
                    type(item) in _EMPTY
                    or key in _INTERNAL
                    or (key.startswith("_") and "hook" in key)
                    or key.startswith("_self_")
                ):
                    path = f"{place.path}.{key}"
                    holder = place.holder if own and place.variable else path
                    library = not plain and not is_data_source(value)
                    yield (
                        place._replace(
                            path=path, holder=holder, keys=(f".{key}",), library=library
                        ),
                        item,
                    )

    def _unsaved_of_loader(self, loader: Any, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the dataset, unless the loader saves it.

        A loader with a position also saves its samplers.
        """
        if hasattr(type(loader), "state_dict"):
            held = [fields.get(name) for name in ("dataset", "sampler", "batch_sampler")]
            self._seen |= {id(one) for one in held if hasattr(type(one), "state_dict")}
            self._kept += [
                *held,
                fields.get("generator"),
                *fields_of(fields.get("sampler")).values(),
            ]
        return {"dataset": fields.get("dataset")}

    def _module(
        self, place: CandidateLocation, fields: dict[str, Any]
    ) -> Iterator[tuple[CandidateLocation, Any]]:
        for group in _MODULE_FIELDS:
            for key, item in fields.get(group, {}).items():
                path = f"{place.path}[{key}]" if key.isdigit() else f"{place.path}.{key}"
                inner = place._replace(
                    path=path, keys=(f".{key}",), holder=place.holder if place.variable else path
                )
                if group == "_modules":
                    yield inner._replace(holder=place.holder), item
                elif item is not None:
                    self._kept.append(item)
                    self._note(
                        CandidateKind.WEIGHT if group == "_parameters" else CandidateKind.ARRAY,
                        inner,
                        item,
                    )


def fields_of(value: Any) -> dict[str, Any]:
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        return {}


def is_data_source(value: Any) -> bool:
    return isinstance_by_name(value, "torch.utils.data.DataLoader", "keepstep.data.Batches")


def _held_by(iterator: Any) -> list[Any]:
    held = gc.get_referents(iterator)
    # In Python 3.10, a generator has only its frame.
    return held + gc.get_referents(*(one for one in held if type(one) is FrameType))
