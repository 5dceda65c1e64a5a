"""The rule: whatever is carried from step to step and changes must be in the snapshot.

Verification finds lost state that the next step reads. This rule is for state that is read only
later, such as a best score or an average of weights. In doubt we stay silent, because false alarms
teach users to ignore the true ones.
"""

from __future__ import annotations

import random
import sys
import time
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from types import FunctionType
from typing import Any

from keepstep.accelerators.torch_build import accelerator_type
from keepstep.common.user_code import user_files
from keepstep.diagnostics import advice
from keepstep.diagnostics.object_walk import (
    CandidateKind,
    ObjectWalker,
    StateCandidate,
    fields_of,
    is_data_source,
)
from keepstep.diagnostics.script_analysis import ScriptAnalysis
from keepstep.diagnostics.snapshot_coverage import SavedStateIndex
from keepstep.state import arrays
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.elastic import copy_tree, trees_equal
from keepstep.state.parts import get_part_state
from keepstep.state.rank_local import RankLocalState

SAMPLES = 128  # unsaved arrays that we read for each part or variable
# Attached notes whose numbers could equal a counter by chance.
_NOT_STATE = ("settings", "prefetching", "interval")
SnapshotTrees = tuple[dict[str, Any], RankLocalState]  # from FrameworkAdapter.capture


@dataclass(frozen=True)
class ObjectMark:
    """What we remember of an object until the next look. It keeps no array alive."""

    owner: Callable[[], Any]
    value: Any
    at: float  # seconds of ``monotonic``


class StateInspection:
    """Judges what one walk has found.

    ``listed`` has the ids of variables that the adapter saves.
    """

    def __init__(
        self,
        script: ScriptAnalysis,
        walk: ObjectWalker,
        parts: dict[str, Any],
        trees: SnapshotTrees | None,
        listed: set[int],
        in_place: Collection[str],
    ) -> None:
        self._dropped = script.dropped - {*in_place}
        self._script = script
        self._walk = walk
        self._parts = parts
        self._listed = listed
        self._shared, self._own = trees or ({}, RankLocalState())
        self._part_ids = {id(part) for part in parts.values()}
        weights = (found.value for found in walk.found if self._is_weight_of_part(found))
        self._shapes = {tuple(weight.shape) for weight in weights if not _is_lazy(weight)}

    def _is_weight_of_part(self, found: StateCandidate) -> bool:
        if found.place.variable:
            return False
        return found.kind is CandidateKind.WEIGHT or (
            found.kind is CandidateKind.ARRAY and found.place.holder in self._parts
        )

    @cached_property
    def _all(self) -> SavedStateIndex:
        return self._index(self._parts)

    @cached_property
    def _handmade(self) -> SavedStateIndex:
        """The state that the user's code puts together.

        Only it can hold a copy of something that no part reaches.
        """
        return self._index([name for name, part in self._parts.items() if _is_handmade(part)])

    @cached_property
    def _trained(self) -> set[int]:
        return {
            id(weight)
            for found in self._walk.found
            if found.kind is CandidateKind.OPTIMIZER
            for weight in _weights_of(found.value)
        }

    def _index(self, names: Iterable[str]) -> SavedStateIndex:
        # A restart does not change every plain tree in place, so the script must take the restored
        # one.
        names = [
            name
            for name in names
            if not (name in self._dropped and advice.is_tree(self._parts[name]))
        ]
        rest = [tree for key, tree in self._own.attached.items() if key not in _NOT_STATE]
        return SavedStateIndex(
            [
                *rest,
                *(states.get(name) for name in names for states in (self._shared, self._own.parts)),
            ]
        )

    def candidates(self) -> Iterator[StateCandidate]:
        """Yield what may be state and is not obviously saved."""
        read: Counter[str] = Counter()
        for found in self._walk.found:
            value = found.value
            place = found.place
            if id(value) in self._listed or (
                id(value) in self._part_ids and not advice.is_tree(value)
            ):
                continue
            # Reading it would wait for its device.
            if found.kind is CandidateKind.ARRAY and self._is_in_restored_tree(found):
                continue
            if found.kind in (CandidateKind.WEIGHT, CandidateKind.ARRAY):
                if (
                    _is_lazy(value)
                    or _is_padding(value)
                    or not self._may_be_state(found)
                    or self._all.shares_memory(value)
                ):
                    continue
                if arrays.is_jax_array(value) and (
                    id(value) in self._walk.in_parts or place.variable in self._parts
                ):
                    continue  # the adapter for JAX reports a part that is never passed to run.step
                read[place.variable] += 1
                if read[place.variable] > SAMPLES * (1 if place.variable else 8):
                    continue
            yield found

    def _is_in_restored_tree(self, found: StateCandidate) -> bool:
        name = found.place.holder
        return (
            not found.place.variable
            and name in self._parts
            and name not in self._dropped
            and advice.is_tree(self._parts[name])
        )

    def _may_be_state(self, found: StateCandidate) -> bool:
        like_weights = not found.place.library and tuple(found.value.shape) in self._shapes
        if self._is_carried(found):
            return found.kind is CandidateKind.WEIGHT or like_weights or self._steers(found)
        return self._script.overwritten.isdisjoint(found.place.keys) and (
            found.kind is CandidateKind.WEIGHT or like_weights
        )

    def _steers(self, found: StateCandidate) -> bool:
        return not self._script.steering.isdisjoint(found.place.keys[-1:])

    def _is_carried(self, found: StateCandidate) -> bool:
        keys = {*found.place.keys, found.place.variable}
        return bool(keys & self._script.carried - self._script.overwritten)

    def is_looped_over(self, found: StateCandidate) -> bool:
        """Whether the training loop is a ``for`` over this data.

        We cannot see the iterator of a running loop.
        """
        return found.kind is CandidateKind.DATA and not self._script.iterated.isdisjoint(
            found.place.keys[-1:]
        )

    def changed(
        self, found: StateCandidate, before: ObjectMark, now: ObjectMark, steps: int
    ) -> bool:
        """Whether training has carried the object on to another value in the last
        ``steps`` steps.
        """
        script = self._script
        place = found.place
        kept = before.owner() is found.owner
        if found.kind is CandidateKind.NUMBER:
            if (
                not self._is_carried(found)
                or before.value == now.value
                or now.value != now.value
                or _is_time(now.value, before.at)
            ):
                return False
            counts = (
                isinstance(now.value, int)
                and now.value - before.value == steps
                and script.reset.isdisjoint(place.keys)
            )
            # A divisor belongs to a mean.
            return (counts or self._steers(found)) and script.divisors.isdisjoint(place.keys)
        if found.kind not in (CandidateKind.WEIGHT, CandidateKind.ARRAY):
            return (
                kept
                and not trees_equal(before.value, now.value)
                and (
                    found.kind is not CandidateKind.GENERATOR
                    or script.overwritten.isdisjoint(place.keys)
                )
            )
        if arrays.is_jax_array(found.value):
            differs = before.value() is not found.value
        else:
            differs = (
                before.value is not None
                and now.value is not None
                and not arrays.samples_equal(before.value, now.value)
            )
        if not differs or (found.kind is CandidateKind.WEIGHT and kept):
            return differs
        if self._is_carried(found):
            return arrays.local_size(found.value) > 1 or self._steers(found)
        # An average of weights moves slowly, but a scratch buffer of the same shape jumps.
        return (
            kept
            and arrays.local_size(found.value) > 1
            and bool(abs(now.value - before.value).sum() < abs(before.value).sum() / 2)
        )

    def is_saved(self, found: StateCandidate, before: ObjectMark | None, now: ObjectMark) -> bool:
        """Whether a restart gets the object back: from the snapshot, or because the script computes
        it from ``run.steps``.
        """
        script = self._script
        value = found.value
        place = found.place
        in_part = (
            id(value) in self._walk.in_parts
            if found.kind is not CandidateKind.NUMBER
            else not place.variable
        )
        saved = self._all if in_part else self._handmade
        if found.kind is CandidateKind.OPTIMIZER:
            if not isinstance_by_name(
                value, "torch.optim.Optimizer"
            ):  # all that we read is its count of steps, which a saved one may share
                saved = self._handmade
            return all(
                id(one) in self._listed or self._holds(saved, "", one) for one in _moments_of(value)
            )
        if found.kind is not CandidateKind.WEIGHT and script.from_steps & {
            *place.keys,
            place.variable,
        }:
            return True
        if in_part and script.loaded & {*place.keys[:1]}:  # an adapter may save it in any form
            return True
        if found.kind is CandidateKind.NUMBER:
            return self._handmade.has_number("", value) or (
                in_part and saved.has_number(place.keys[-1][1:], value)
            )
        if found.kind is CandidateKind.GENERATOR:
            return (
                _is_global(value)
                or (in_part and self._has_source())
                or saved.has_tree(get_part_state(value))
            )
        if found.kind is CandidateKind.DATA:
            return self._has_position(found)
        if found.kind is CandidateKind.STATEFUL:
            assert before is not None
            fields = {
                key: one
                for key, one in _state_fields(value).items()
                if not trees_equal(before.value.get(key), now.value[key])
            }
            return any(self._holds(saved, key, one) for key, one in fields.items())
        # A copy of saved weights is made again, but an optimizer would go on from its own stale
        # ones.
        may_be_copy = id(value) not in self._trained and (
            found.kind is CandidateKind.WEIGHT or not self._is_carried(found)
        )
        return (self._all if may_be_copy else self._handmade).has_values(value)

    def _holds(self, saved: SavedStateIndex, key: str, value: Any) -> bool:
        return (
            (self._all.shares_memory(value) or saved.has_values(value))
            if arrays.is_array(value)
            else saved.has_number(key, value)
        )

    def _has_source(self) -> bool:
        return any(
            found.kind is CandidateKind.DATA
            and not found.place.variable
            and is_data_source(found.value)
            for found in self._walk.found
        )

    def _has_position(self, found: StateCandidate) -> bool:
        value = found.value
        place = found.place
        fields = fields_of(found.value)
        if self._walk.in_trainer or self._script.from_restore & {*place.keys, place.variable}:
            return True
        if isinstance_by_name(value, "keepstep.data.Batches"):
            return id(value) in self._walk.in_parts
        sampler = fields.get("batch_sampler") or fields.get("_index_sampler")
        inner = (
            value,
            sampler,
            getattr(sampler, "sampler", None),
            fields.get("sampler"),
            fields.get("dataset"),
            fields.get("_dataset"),
        )
        # Not by the loader's iterator: a thread may begin the next epoch while we look.
        owned = (
            getattr(part, "_index_sampler", part) is fields.get("_index_sampler")
            for part in self._parts.values()
            if is_data_source(part)
        )
        stateful = (
            id(one) in self._walk.in_parts and hasattr(type(one), "state_dict") for one in inner
        )
        return any(stateful) or any(owned) or type(sampler).__module__.startswith("keepstep.")


def mark_object(found: StateCandidate) -> ObjectMark:
    return ObjectMark(_reference(found.owner), _sample_object(found), time.monotonic())


def _sample_object(found: StateCandidate) -> Any:
    """Return a small value that changes with the object."""
    value = found.value
    if found.kind in (CandidateKind.WEIGHT, CandidateKind.ARRAY):
        return _reference(value) if arrays.is_jax_array(value) else arrays.sample_values(value)
    if found.kind is CandidateKind.GENERATOR:
        return copy_tree(get_part_state(value))
    if found.kind is CandidateKind.STATEFUL:
        return {
            key: arrays.sample_values(one) if arrays.is_array(one) else one
            for key, one in _state_fields(value).items()
        }
    if found.kind is CandidateKind.OPTIMIZER:
        return [arrays.sample_values(one) for one in _moments_of(value)[:2]]
    if found.kind is CandidateKind.DATA:
        return fields_of(value).get("_num_yielded", fields_of(value).get("_batch"))
    return value


def _is_time(number: float, since: float) -> bool:
    """Whether a clock has shown this number since that time of ``monotonic``."""
    return any(
        0 <= now - number <= time.monotonic() - since for now in (time.time(), time.perf_counter())
    )


def _state_fields(value: Any) -> dict[str, Any]:
    """Return the numbers and arrays of a library's object, with the first item for each list.

    Its state_dict might start a collective.
    """
    fields = {
        key: item[0] if isinstance(item, list) and item else item
        for key, item in fields_of(value).items()
    }
    return {
        key: item
        for key, item in fields.items()
        if type(item) in (int, float) or arrays.is_array(item)
    }


def _weights_of(optimizer: Any) -> list[Any]:
    return [
        weight for group in getattr(optimizer, "param_groups", ()) for weight in group["params"]
    ]


def _moments_of(optimizer: Any) -> list[Any]:
    if isinstance_by_name(optimizer, "torch.optim.Optimizer"):
        entries = (entry for entry in optimizer.state.values() if isinstance(entry, dict))
        return [
            value
            for entry in entries
            for value in entry.values()
            if arrays.is_array(value) and arrays.local_size(value)
        ]
    return [optimizer.iterations] if arrays.is_variable(optimizer.iterations) else []


def _is_lazy(array: Any) -> bool:
    return isinstance_by_name(array, "torch.nn.parameter.UninitializedTensorMixin")


def _is_padding(array: Any) -> bool:
    """Whether DeepSpeed has given this rank no element of a small parameter.

    Its padding may still change.
    """
    if (
        not isinstance_by_name(array, "torch.Tensor")
        or (group := vars(array).get("ds_process_group")) is None
    ):
        return False
    return bool(group.rank() * arrays.local_size(array) >= array.ds_numel)


def _is_global(generator: Any) -> bool:
    numpy = sys.modules.get("numpy.random")
    torch = sys.modules.get("torch")
    known = (
        getattr(random.getstate, "__self__", None),
        numpy and numpy.rand.__self__,
        torch and torch.default_generator,
    )
    of_devices = (
        getattr(torch.get_device_module(kind), "default_generators", ())
        if torch and (kind := accelerator_type())
        else ()
    )
    return any(generator is one for one in (*known, *of_devices))


def _is_handmade(part: Any) -> bool:
    save = getattr(type(part), "state_dict", None)
    custom = (getattr(type(part), name, None) for name in ("state_dict", "get_extra_state"))
    by_user = any(isinstance(method, FunctionType) and user_files(method) for method in custom)
    is_ours = type(part).__module__.startswith(("keepstep.frameworks", "keepstep.integrations"))
    return by_user or (save is None and not hasattr(type(part), "variables")) or is_ours


def _reference(value: Any) -> Callable[[], Any]:
    try:
        return weakref.ref(value)
    except TypeError:
        kept = None if isinstance(value, list | tuple) else value
        return lambda: kept
