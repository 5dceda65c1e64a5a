"""The rule: whatever is carried from step to step and changes must be in the snapshot.

Verification finds lost state that the next step reads. This rule is for state that is read only
later, such as a best score or an average of weights. In doubt we stay silent, because false alarms
teach users to ignore the true ones.

A *part* is an object that the script passes to ``run.restore``, and a *plain tree* is a part
without methods for its state, such as a dict. A *candidate* is an object that may be
state. Its ``location.variable`` is the script's variable that leads to it, or empty if a part leads
to it. Its ``location.keys`` are its names in the sets of ``ScriptAnalysis``, which say how the
source uses each name. A *mark* is a sample of a candidate, taken at one look.

An *index* tells whether a snapshot holds a value. The *handmade* index covers only the state that
the user's code or ours puts together, because a framework's ``state_dict`` holds no copies of
unrelated objects.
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

# Limits for the number of unsaved arrays that we read.
MAX_ARRAYS_PER_VARIABLE = 128
MAX_ARRAYS_IN_PARTS = 1024
# Attached notes whose numbers could equal a counter by chance.
_NOT_STATE = ("settings", "prefetching", "interval")
SnapshotTrees = tuple[dict[str, Any], RankLocalState]  # from FrameworkAdapter.capture


@dataclass(frozen=True)
class ObjectMark:
    """What we remember of an object until the next look. It keeps no array alive."""

    owner: Callable[[], Any]  # returns the candidate's owner, or None if that is gone
    sample: Any  # from ``_sample_object``
    marked_at: float  # seconds of ``monotonic``


class StateInspection:
    """Judges the candidates of one walk: have they changed, and does the snapshot hold them?

    ``trees`` is the state in this step's snapshot, if there is one. ``saved_variable_ids`` are
    those of the objects that the adapter copies. ``in_place`` names the plain parts that a restart
    fills in place.
    """

    def __init__(
        self,
        script: ScriptAnalysis,
        walk: ObjectWalker,
        parts: dict[str, Any],
        trees: SnapshotTrees | None,
        saved_variable_ids: set[int],
        in_place: Collection[str],
    ) -> None:
        # The script ignores what run.restore returns for these, and they are not filled in place.
        self._ignored_parts = script.parts_with_unused_result - {*in_place}
        self._script = script
        self._walk = walk
        self._parts = parts
        self._saved_variable_ids = saved_variable_ids
        self._replicated, self._rank_local = trees or ({}, RankLocalState())
        self._part_ids = {id(part) for part in parts.values()}
        weights = (
            candidate.value for candidate in walk.candidates if self._is_weight_of_part(candidate)
        )
        self._weight_shapes = {tuple(weight.shape) for weight in weights if not _is_lazy(weight)}

    def _is_weight_of_part(self, candidate: StateCandidate) -> bool:
        """Whether this is a weight inside a part, or an array of a part that is a plain tree."""
        if candidate.location.variable:
            return False
        return candidate.kind is CandidateKind.WEIGHT or (
            candidate.kind is CandidateKind.ARRAY and candidate.location.holder in self._parts
        )

    @cached_property
    def _saved_index(self) -> SavedStateIndex:
        """The index of the saved state of all parts."""
        return self._build_index(self._parts)

    @cached_property
    def _handmade_index(self) -> SavedStateIndex:
        """The index of the state that the user's code puts together, as in its own ``state_dict``.

        Only such state can hold a copy of an object that no part reaches.
        """
        return self._build_index([name for name, part in self._parts.items() if _is_handmade(part)])

    @cached_property
    def _trained_weight_ids(self) -> set[int]:
        """The ids of the weights that any optimizer of the walk updates."""
        return {
            id(weight)
            for candidate in self._walk.candidates
            if candidate.kind is CandidateKind.OPTIMIZER
            for weight in _weights_of(candidate.value)
        }

    def _build_index(self, part_names: Iterable[str]) -> SavedStateIndex:
        """Index what a restart gets back of these parts, and the state that is attached to them."""
        # Saving a plain tree is useless if the script ignores the restored one.
        restored_names = [
            name
            for name in part_names
            if not (name in self._ignored_parts and advice.is_tree(self._parts[name]))
        ]
        # Attached state is what KeepStep and its callbacks save beside the parts.
        trees = [tree for key, tree in self._rank_local.attached.items() if key not in _NOT_STATE]
        for name in restored_names:
            trees += [self._replicated.get(name), self._rank_local.parts.get(name)]
        return SavedStateIndex(trees)

    def candidates(self) -> Iterator[StateCandidate]:
        """Yield what may be state and is not obviously saved."""
        arrays_by_variable: Counter[str] = Counter()  # all parts share the key ""
        for candidate in self._walk.candidates:
            value = candidate.value
            if id(value) in self._saved_variable_ids:
                continue
            # A part is restored in place. But a plain tree is lost if the script ignores the
            # restored one.
            if id(value) in self._part_ids and not advice.is_tree(value):
                continue
            if candidate.kind in (CandidateKind.WEIGHT, CandidateKind.ARRAY):
                if not self._is_worth_reading(candidate):
                    continue
                # Each read may wait for a device, so limit the number of arrays.
                variable = candidate.location.variable
                limit = MAX_ARRAYS_PER_VARIABLE if variable else MAX_ARRAYS_IN_PARTS
                arrays_by_variable[variable] += 1
                if arrays_by_variable[variable] > limit:
                    continue
            yield candidate

    def _is_worth_reading(self, candidate: StateCandidate) -> bool:
        """Whether an array may be unsaved state. Reading its values would wait for its device."""
        array = candidate.value
        if candidate.kind is CandidateKind.ARRAY and self._is_in_restored_tree(candidate):
            return False
        if _is_lazy(array) or _is_padding(array) or not self._may_be_state(candidate):
            return False
        if self._saved_index.shares_memory(array):
            return False
        # Leave out the JAX arrays of parts. The adapter for JAX has its own report for a part that
        # is never passed to run.step.
        is_in_jax_part = arrays.is_jax_array(array) and (
            id(array) in self._walk.ids_reached_by_parts
            or candidate.location.variable in self._parts
        )
        return not is_in_jax_part

    def _is_in_restored_tree(self, candidate: StateCandidate) -> bool:
        """Whether the array lies in a part that is a plain tree, and that the script gets back."""
        name = candidate.location.holder
        return (
            not candidate.location.variable
            and name in self._parts
            and name not in self._ignored_parts
            and advice.is_tree(self._parts[name])
        )

    def _may_be_state(self, candidate: StateCandidate) -> bool:
        """Whether an array looks like state, by its kind, its shape and the script's use of it.

        If the script computes the array from its last value, it must resemble a weight or steer the
        training, as in a condition. Any other array must resemble a weight, and is only scratch
        space if the script overwrites it.
        """
        # An average or a copy of a weight has its shape.
        has_weight_shape = (
            not candidate.location.is_from_library
            and tuple(candidate.value.shape) in self._weight_shapes
        )
        is_like_weight = candidate.kind is CandidateKind.WEIGHT or has_weight_shape
        if self._is_carried(candidate):
            return is_like_weight or self._steers_training(candidate)
        is_overwritten = not self._script.overwritten.isdisjoint(candidate.location.keys)
        return is_like_weight and not is_overwritten

    def _steers_training(self, candidate: StateCandidate) -> bool:
        """Whether a condition of the script compares the object, or it decays with ``*=``."""
        innermost_key = candidate.location.keys[-1:]
        return not self._script.steering.isdisjoint(innermost_key)

    def _is_carried(self, candidate: StateCandidate) -> bool:
        """Whether the script computes the object's next value from its last one."""
        carried = self._script.carried - self._script.overwritten
        return not carried.isdisjoint((*candidate.location.keys, candidate.location.variable))

    def is_looped_over(self, candidate: StateCandidate) -> bool:
        """Whether the training loop is a ``for`` over this data.

        Only the source tells us that, because we cannot see the iterator of a running loop.
        """
        innermost_key = candidate.location.keys[-1:]
        return candidate.kind is CandidateKind.DATA and not self._script.iterated.isdisjoint(
            innermost_key
        )

    def has_changed(
        self, candidate: StateCandidate, before: ObjectMark, now: ObjectMark, steps: int
    ) -> bool:
        """Whether training has carried the object on to another value.

        ``steps`` is the number of steps between the two marks.
        """
        if candidate.kind is CandidateKind.NUMBER:
            return self._has_number_changed(candidate, before, now, steps)
        if candidate.kind in (CandidateKind.WEIGHT, CandidateKind.ARRAY):
            return self._has_array_changed(candidate, before, now)
        # The other kinds count only if the same object has changed. A new object at this path has
        # carried nothing over.
        was_replaced = before.owner() is not candidate.owner
        if was_replaced or trees_equal(before.sample, now.sample):
            return False
        # A generator that each step seeds again carries nothing.
        is_overwritten = not self._script.overwritten.isdisjoint(candidate.location.keys)
        return not (candidate.kind is CandidateKind.GENERATOR and is_overwritten)

    def _has_number_changed(
        self, candidate: StateCandidate, before: ObjectMark, now: ObjectMark, steps: int
    ) -> bool:
        """Whether a number has changed that counts the steps or steers the training.

        Other numbers that change, such as timestamps and the sums and counts of a mean, only feed
        logs. Losing them needs no warning.
        """
        if not self._is_carried(candidate) or before.sample == now.sample:
            return False
        is_nan = now.sample != now.sample
        if is_nan or _is_timestamp(now.sample, since=before.marked_at):
            return False
        keys = candidate.location.keys
        # A counter of steps grows by one per step, and no loop sets it back to a constant.
        counts_steps = (
            isinstance(now.sample, int)
            and now.sample - before.sample == steps
            and self._script.reset.isdisjoint(keys)
        )
        is_divisor = not self._script.divisors.isdisjoint(keys)  # then it belongs to a mean
        return (counts_steps or self._steers_training(candidate)) and not is_divisor

    def _has_array_changed(
        self, candidate: StateCandidate, before: ObjectMark, now: ObjectMark
    ) -> bool:
        """Whether an array has changed as state does, and not as a scratch buffer.

        Three kinds of change count: a weight has changed in place, the source computes the array
        from its last value, or the array has changed in place by only a little.
        """
        if arrays.is_jax_array(candidate.value):
            # It is immutable, so its mark is a reference instead of values.
            differs = before.sample() is not candidate.value
        else:
            are_readable = before.sample is not None and now.sample is not None
            differs = are_readable and not arrays.samples_equal(before.sample, now.sample)
        if not differs:
            return False
        is_same_object = before.owner() is candidate.owner
        if candidate.kind is CandidateKind.WEIGHT and is_same_object:
            return True
        if self._is_carried(candidate):
            # As with a number, a scalar counts only if it steers the training.
            return arrays.local_size(candidate.value) > 1 or self._steers_training(candidate)
        if not is_same_object or arrays.local_size(candidate.value) <= 1:
            return False
        # An average of weights moves slowly, but a scratch buffer of the same shape jumps.
        distance = abs(now.sample - before.sample).sum()
        return bool(distance < abs(before.sample).sum() / 2)

    def is_saved(
        self, candidate: StateCandidate, before: ObjectMark | None, now: ObjectMark
    ) -> bool:
        """Whether a restart gets the object back.

        First we ask the source: the script may compute the object from ``run.steps``, or save it in
        its own ``state_dict``. Otherwise we look for its value in the snapshot, in a way that
        depends on its kind.
        """
        value = candidate.value
        location = candidate.location
        if candidate.kind is CandidateKind.NUMBER:
            # Equal numbers can share an id, so go by where the walk has found this one.
            is_in_part = not location.variable
        else:
            is_in_part = id(value) in self._walk.ids_reached_by_parts
        # An object that no part reaches can only be saved as a copy, in handmade state.
        index = self._saved_index if is_in_part else self._handmade_index

        if candidate.kind is CandidateKind.OPTIMIZER:
            return self._is_optimizer_saved(value, index)
        # A restart computes such a value again from ``run.steps``, but it cannot recompute a
        # weight.
        is_from_steps = not self._script.from_steps.isdisjoint((*location.keys, location.variable))
        if is_from_steps and candidate.kind is not CandidateKind.WEIGHT:
            return True
        # A state_dict of the script mentions this attribute, and may save it in any form.
        if is_in_part and not self._script.in_state_dict.isdisjoint(location.keys[:1]):
            return True

        if candidate.kind is CandidateKind.NUMBER:
            # Handmade state may hold the number under any key, which "" stands for.
            if self._handmade_index.has_number("", value):
                return True
            # The last key is the number's name, after a dot.
            return is_in_part and index.has_number(location.keys[-1][1:], value)
        if candidate.kind is CandidateKind.GENERATOR:
            # Each snapshot holds the global generators. If a loader is saved, we assume that a
            # generator inside a part is saved with it.
            return (
                _is_global_generator(value)
                or (is_in_part and self._is_loader_among_parts())
                or index.has_tree(get_part_state(value))
            )
        if candidate.kind is CandidateKind.DATA:
            return self._has_position(candidate)
        if candidate.kind is CandidateKind.STATEFUL:
            assert before is not None
            return self._is_changed_field_saved(value, before, now, index)
        return self._is_array_saved(candidate)

    def _is_optimizer_saved(self, optimizer: Any, index: SavedStateIndex) -> bool:
        """Whether the snapshot holds all state arrays of the optimizer."""
        if not isinstance_by_name(optimizer, "torch.optim.Optimizer"):
            # Of a Keras optimizer, we read only the count of steps. Another optimizer in the
            # snapshot may have the same count, so only a match in handmade state is evidence.
            index = self._handmade_index
        return all(
            id(moment) in self._saved_variable_ids or self._is_in_index(index, "", moment)
            for moment in _moments_of(optimizer)
        )

    def _is_changed_field_saved(
        self, stateful: Any, before: ObjectMark, now: ObjectMark, index: SavedStateIndex
    ) -> bool:
        """Whether the index holds any field of the object that differs between the two marks."""
        changed_fields = {
            name: value
            for name, value in _read_state_fields(stateful).items()
            if not trees_equal(before.sample.get(name), now.sample[name])
        }
        return any(self._is_in_index(index, name, value) for name, value in changed_fields.items())

    def _is_array_saved(self, candidate: StateCandidate) -> bool:
        """Whether a saved array with the same values can stand in for this one."""
        # If the array equals saved weights, we assume that it is a copy that the script makes again
        # after a restart. That does not hold for weights that an optimizer updates, or for a
        # carried array: only handmade state counts for these.
        may_be_copy = id(candidate.value) not in self._trained_weight_ids and (
            candidate.kind is CandidateKind.WEIGHT or not self._is_carried(candidate)
        )
        index = self._saved_index if may_be_copy else self._handmade_index
        return index.has_values(candidate.value)

    def _is_in_index(self, index: SavedStateIndex, key: str, value: Any) -> bool:
        """Whether an array or a number is saved. A number must stand under ``key``, if any."""
        if arrays.is_array(value):
            return self._saved_index.shares_memory(value) or index.has_values(value)
        return index.has_number(key, value)

    def _is_loader_among_parts(self) -> bool:
        return any(
            candidate.kind is CandidateKind.DATA
            and not candidate.location.variable
            and is_data_source(candidate.value)
            for candidate in self._walk.candidates
        )

    def _has_position(self, candidate: StateCandidate) -> bool:
        """Whether a restart resumes this loader, or this iterator of a loader, at its position.

        That holds if our callback for a trainer saves the position, if the script builds the data
        from the result of ``run.restore``, or if a part saves the loader, its sampler or its
        dataset.
        """
        data = candidate.value
        location = candidate.location
        fields = fields_of(data)
        is_from_restore = not self._script.from_restore.isdisjoint(
            (*location.keys, location.variable)
        )
        if self._walk.in_trainer or is_from_restore:
            return True
        if isinstance_by_name(data, "keepstep.data.Batches"):
            return id(data) in self._walk.ids_reached_by_parts

        # A loader has the public names, and its iterator the private ones.
        batch_sampler = fields.get("batch_sampler") or fields.get("_index_sampler")
        position_holders = (
            data,
            batch_sampler,
            getattr(batch_sampler, "sampler", None),
            fields.get("sampler"),
            fields.get("dataset"),
            fields.get("_dataset"),
        )
        for holder in position_holders:
            if id(holder) in self._walk.ids_reached_by_parts and hasattr(
                type(holder), "state_dict"
            ):
                return True
        # Is it the iterator of a saved loader? Compare their samplers, because a thread may give
        # the loader the iterator of the next epoch while we look.
        for loader in filter(is_data_source, self._parts.values()):
            # The default is ``loader`` and not None, so that two missing samplers do not match.
            if getattr(loader, "_index_sampler", loader) is fields.get("_index_sampler"):
                return True
        # KeepStep's own samplers keep track of the position.
        return type(batch_sampler).__module__.startswith("keepstep.")


def mark_object(candidate: StateCandidate) -> ObjectMark:
    return ObjectMark(_make_reference(candidate.owner), _sample_object(candidate), time.monotonic())


def _sample_object(candidate: StateCandidate) -> Any:
    """Return a small value that changes with the object."""
    value = candidate.value
    if candidate.kind in (CandidateKind.WEIGHT, CandidateKind.ARRAY):
        # A JAX array is immutable, so its identity is enough.
        return _make_reference(value) if arrays.is_jax_array(value) else arrays.sample_values(value)
    if candidate.kind is CandidateKind.GENERATOR:
        return copy_tree(get_part_state(value))
    if candidate.kind is CandidateKind.STATEFUL:
        return {
            name: arrays.sample_values(field) if arrays.is_array(field) else field
            for name, field in _read_state_fields(value).items()
        }
    if candidate.kind is CandidateKind.OPTIMIZER:
        # Two of its state arrays, such as Adam's step count and first moment, keep the sample
        # small.
        return [arrays.sample_values(moment) for moment in _moments_of(value)[:2]]
    if candidate.kind is CandidateKind.DATA:
        # The count of batches, in the iterator of a DataLoader or in a ``Batches``.
        return fields_of(value).get("_num_yielded", fields_of(value).get("_batch"))
    return value


def _is_timestamp(number: float, since: float) -> bool:
    """Whether ``time.time`` or ``time.perf_counter`` has recently returned this number.

    ``since`` is the start of that period, in seconds of ``time.monotonic``.
    """
    return any(
        0 <= now - number <= time.monotonic() - since for now in (time.time(), time.perf_counter())
    )


def _read_state_fields(value: Any) -> dict[str, Any]:
    """Return the numbers and arrays among an object's attributes. A list gives its first item.

    We do not call the object's ``state_dict``, because that might start a collective.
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
    """Return the arrays that an optimizer keeps as state. For Keras, only its count of steps."""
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

    The rank then holds only padding, which may still change.
    """
    if not isinstance_by_name(array, "torch.Tensor"):
        return False
    group = vars(array).get("ds_process_group")
    if group is None:
        return False
    first_element = group.rank() * arrays.local_size(array)
    return bool(first_element >= array.ds_numel)


def _is_global_generator(generator: Any) -> bool:
    """Whether this is the default generator of Python, NumPy, PyTorch or one of its devices."""
    numpy_random = sys.modules.get("numpy.random")
    torch = sys.modules.get("torch")
    # The functions of these modules are bound methods of their default generator.
    defaults = [getattr(random.getstate, "__self__", None)]
    if numpy_random:
        defaults.append(numpy_random.rand.__self__)
    if torch:
        defaults.append(torch.default_generator)
        accelerator = accelerator_type()
        if accelerator:
            defaults += getattr(torch.get_device_module(accelerator), "default_generators", ())
    return any(generator is default for default in defaults)


def _is_handmade(part: Any) -> bool:
    """Whether the user's code or ours puts this part's state together, and not a framework."""
    cls = type(part)
    methods = (getattr(cls, name, None) for name in ("state_dict", "get_extra_state"))
    is_saved_by_user = any(
        isinstance(method, FunctionType) and user_files(method) for method in methods
    )
    # A framework's object has a ``state_dict`` in PyTorch, and ``variables`` in Keras.
    is_plain = getattr(cls, "state_dict", None) is None and not hasattr(cls, "variables")
    is_ours = cls.__module__.startswith(("keepstep.frameworks", "keepstep.integrations"))
    return is_saved_by_user or is_plain or is_ours


def _make_reference(value: Any) -> Callable[[], Any]:
    """Return a weak reference, or a stand-in for one if the value's type allows none."""
    try:
        return weakref.ref(value)
    except TypeError:
        # A list or a tuple could keep arrays alive.
        referent = None if isinstance(value, list | tuple) else value
        return lambda: referent
