"""Notices whether the value of an attribute has changed in place, at a cost that does not grow with
its size.

A large constant, such as a dataset or a frozen teacher, is never copied or read in full. Of a large
array or container we compare a sample.

A "watch" remembers one value as it was when training began. As a rule, only values that have
changed since are saved, because a restart runs the script again, which builds the others.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from operator import is_
from typing import TYPE_CHECKING, Any

import numpy as np
import xxhash

from keepstep.frameworks.attributes.allowlist import RestoreAllowlist, may_set
from keepstep.frameworks.attributes.kinds import (
    CONTAINERS,
    FUNCTIONS,
    fields_of,
    has_state_dict,
    is_helper,
    is_module,
    is_tool,
)
from keepstep.frameworks.attributes.values import (
    MAX_DEPTH,
    KnownObjects,
    UnsavableValueError,
    ValueLoader,
    ValueNode,
    ValueSaver,
    fill_container,
)
from keepstep.frameworks.tensorflow.keras_variables import (
    assign_variables,
    read_variables,
    variables_of,
)
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.elastic import copy_tree, trees_equal
from keepstep.state.in_place import write_in_place
from keepstep.state.parts import get_part_state, is_generator, restore_part
from keepstep.state.tree import SCALARS, is_array, is_torch_tensor

if TYPE_CHECKING:
    import torch

SAMPLED_VALUES = 4096
SAMPLED_IN_TENSOR = 256
# NumPy does not count writes as torch does, so we read more of its arrays.
MAX_WHOLLY_COMPARED_BYTES = 1 << 20
COMPARED_ITEMS = 4096  # of a container, by identity
# We look inside all items up to these numbers, and else inside a sample.
WATCHED_ITEMS = 256
WATCHED_ARRAYS = 2048
SAMPLED_ITEMS = 32
SHARDED = (
    "deepspeed.DeepSpeedEngine",
    "torch.distributed.fsdp.FullyShardedDataParallel",
    "torch.distributed.fsdp.FSDPModule",
)


class ValueWatch:
    """Remembers a value as it was when training began, to tell whether it has changed in place.

    This base class is for values that cannot change in place, or whose changes are not state. Once
    ``dirty``, the attribute is saved even if it changes back.
    """

    def __init__(self, value: Any) -> None:
        self.value = value
        self.dirty = False

    def changed(self) -> bool:
        return False

    def save(self, saver: ValueSaver, path: str) -> Any:
        """Return what ``load`` needs to change the value in place. Raises UnsavableValueError."""

    def load(self, saved: Any, loader: ValueLoader, path: str) -> None:
        """Change the value in place."""


class OpaqueWatch(ValueWatch):
    """Stands for a value whose state we can neither see nor set, such as an iterator's position."""

    def changed(self) -> bool:
        return True

    def save(self, saver: ValueSaver, path: str) -> Any:
        raise UnsavableValueError(self.value)


def make_sample_index(shape: Sequence[int], count: int) -> tuple[Any, ...]:
    """Return an index that picks about ``count`` values from all over an array."""
    long_axes = [size for size in shape if size > 1]
    values_per_axis = count ** (1 / max(1, len(long_axes)))
    strides = [max(1, math.ceil(size / values_per_axis)) for size in shape]
    # With the ellipsis, an array without axes stays an array.
    return (*(slice(None, None, stride) for stride in strides), ...)


class _ArrayWatch(ValueWatch):
    """Watches a NumPy array through a checksum of all its values, or of a sample if it is large."""

    def __init__(self, array: Any) -> None:
        super().__init__(array)
        self._sample = (
            ...
            if array.nbytes <= MAX_WHOLLY_COMPARED_BYTES
            else make_sample_index(array.shape, SAMPLED_VALUES)
        )
        self._initial = self._checksum()

    def _checksum(self) -> int:
        return xxhash.xxh3_64_intdigest(self.value[self._sample].tobytes())

    def changed(self) -> bool:
        return self._checksum() != self._initial

    def save(self, saver: ValueSaver, path: str) -> Any:
        return saver.save(np.asarray(self.value), path)

    def load(self, saved: Any, loader: ValueLoader, path: str) -> None:
        self.value[...] = saved["value"]


class _TensorWatch(ValueWatch):
    """Watches a tensor through torch's version counter, and through a sample of its values.

    The sample finds writes through ``.data``, which the counter misses.
    """

    def __init__(self, value: Any) -> None:
        super().__init__(value)
        torch = sys.modules["torch"]
        is_dense = (
            type(value) in (torch.Tensor, torch.nn.Parameter)
            and value.layout is torch.strided
            and not value.is_meta
        )
        # A tensor from inference mode has no version counter.
        self._initial_version = None if value.is_inference() else value._version
        self._shape = value.shape
        self._sample = make_sample_index(value.shape, SAMPLED_IN_TENSOR)
        self._initial = value.detach()[self._sample].clone() if is_dense else None

    def changed(self) -> bool:
        tensor: torch.Tensor = self.value
        if tensor.shape != self._shape:
            return True
        if self._initial_version is not None and tensor._version != self._initial_version:
            return True
        if self._initial is None:  # it is not dense, so we have no sample
            return False
        sample = tensor.detach()[self._sample].to(self._initial.device)
        if sample.dtype != self._initial.dtype:
            return True
        # ``equal`` is False if there is a NaN, so ask the slower ``trees_equal`` then.
        return not (sample.equal(self._initial) or trees_equal(sample.cpu(), self._initial.cpu()))

    def save(self, saver: ValueSaver, path: str) -> Any:
        return saver.save(self.value, path)

    def load(self, saved: Any, loader: ValueLoader, path: str) -> None:
        """Restore the saved values into the watched tensor, so that references to it stay valid."""
        torch = sys.modules["torch"]
        # The list has the data first, then the device type and two flags.
        tensor = saved["tensor"][0]
        with torch.inference_mode(self.value.is_inference()), torch.no_grad():
            # If the shape or type has changed, a copy is impossible, so swap the tensor's data.
            if not write_in_place(self.value, tensor):
                self.value.data = tensor.to(self.value.device)


class _StatefulWatch(ValueWatch):
    """Watches a random generator, or an object with a ``state_dict``.

    The latter may be large, so it is saved without a comparison.
    """

    def __init__(self, value: Any) -> None:
        super().__init__(value)
        self._initial = None if has_state_dict(value) else copy_tree(get_part_state(value))

    def changed(self) -> bool:
        return self._initial is None or not trees_equal(self._initial, get_part_state(self.value))

    def save(self, saver: ValueSaver, path: str) -> Any:
        return saver.save(get_part_state(self.value), path)

    def load(self, saved: Any, loader: ValueLoader, path: str) -> None:
        restore_part(self.value, loader.load(saved, path))


class _VariablesWatch(ValueWatch):
    """Watches a Keras object.

    Its variables can only be read whole, so we compare the small ones, and the smallest of the
    others.
    """

    def __init__(self, value: Any) -> None:
        super().__init__(value)
        by_size = sorted(variables_of(value) or [], key=lambda variable: math.prod(variable.shape))
        small = [variable for variable in by_size if math.prod(variable.shape) <= SAMPLED_VALUES]
        self._compared_variables = by_size[: len(small) + 1]
        self._variable_count = len(by_size)
        self._initial = copy_tree(read_variables(self._compared_variables))

    def changed(self) -> bool:
        if len(variables_of(self.value) or []) != self._variable_count:
            return True
        return not trees_equal(self._initial, read_variables(self._compared_variables))

    def save(self, saver: ValueSaver, path: str) -> Any:
        return read_variables(variables_of(self.value) or [])

    def load(self, saved: Any, loader: ValueLoader, path: str) -> None:
        assign_variables(variables_of(self.value) or [], saved)


class ContainerWatch(ValueWatch):
    """Watches a container that is saved whole, through its length and some of its items."""

    def __init__(self, value: Any, item_watches: Collection[ValueWatch]) -> None:
        super().__init__(value)
        self._item_watches = item_watches
        self._length = len(value)
        self._initial = self._sample()

    def _sample(self) -> list[Any]:
        """Return the items that we compare by identity. For a dict, these are keys and values."""
        value = self.value
        if isinstance(value, list | tuple):
            return list(value[:: len(value) // COMPARED_ITEMS + 1])
        items = list(islice(value, COMPARED_ITEMS))
        if isinstance(value, dict):
            items.extend(islice(value.values(), COMPARED_ITEMS))
        return items

    def changed(self) -> bool:
        if len(self.value) != self._length or not all(map(is_, self._sample(), self._initial)):
            return True
        return any(watch.changed() for watch in self._item_watches)

    def save(self, saver: ValueSaver, path: str) -> Any:
        if isinstance(self.value, tuple | frozenset):  # ``load`` could not fill it in place
            raise UnsavableValueError(self.value)
        return saver.items(self.value, path)

    def load(self, saved: Any, loader: ValueLoader, path: str) -> None:
        fill_container(self.value, loader.items(saved, path))


class FieldsWatch(ValueWatch):
    """Watches an object or a short container whose fields are saved one by one.

    ``weights``: see ``fields_of``. ``skipped`` names the fields that are not ours to save.
    """

    def __init__(
        self,
        value: Any,
        watcher: WatchFactory,
        depth: int,
        weights: bool = True,
        skipped: Collection[str] = (),
    ) -> None:
        super().__init__(value)
        self._includes_weights = weights
        self._skipped = skipped
        self.locked: Collection[str] = ()  # fields that keep the script's value
        watcher.allowlist.add_type(type(value))
        self.watches = {key: watcher.watch(item, depth + 1) for key, item in self.fields().items()}
        # Prepare the shortcut of ``is_untouched``, for a module whose fields are all constants.
        is_layer = (
            is_module(value)
            and not weights
            and not isinstance(value, CONTAINERS)
            and not value._non_persistent_buffers_set
        )
        is_constant = is_layer and all(type(watch) is ValueWatch for watch in self.watches.values())
        self._constant_names = list(vars(value)) if is_constant else None

    def fields(self) -> dict[Any, Any]:
        """Return the current fields, without the skipped ones."""
        fields = fields_of(self.value, self._includes_weights)
        if not self._skipped:
            return fields
        return {key: item for key, item in fields.items() if key not in self._skipped}

    def is_untouched(self) -> bool:
        """Return whether it is a torch module that still holds only its initial constants.

        This check is far faster than ``fields``, and is true of most layers.

        It has the same attribute names as at first, no buffer that its ``state_dict`` leaves out,
        and the same objects in its fields. A ``dirty`` field has changed once, and must be saved.
        """
        if self._constant_names is None:
            return False
        attributes = vars(self.value)
        if list(attributes) != self._constant_names or attributes["_non_persistent_buffers_set"]:
            return False
        return all(
            attributes[key] is watch.value and not watch.dirty
            for key, watch in self.watches.items()
        )

    def rewind(self, earlier: FieldsWatch, keys: Iterable[Any]) -> None:
        """Compare the fields ``keys`` with their values in the ``earlier`` watch from now on.

        So changes between the two watches get saved too. A field that ``earlier`` lacks counts as
        new.
        """
        # Turn off the shortcut of ``is_untouched``.
        self._constant_names = None
        for key in keys:
            self.watches.pop(key, None)
            if key in earlier.watches:
                self.watches[key] = earlier.watches[key]

    def may_restore(self, key: Any) -> bool:
        """Whether saved state may change this field.

        It may change a field that the object had when training began. It may add a new one only as
        data: not over a method, and not over a submodule whose weights are saved elsewhere.
        """
        if key in self.locked or key in self._skipped:
            return False
        if key in self.watches:
            return True
        if not may_set(self.value, key):
            return False
        is_excluded_submodule = (
            is_module(self.value) and not self._includes_weights and key in self.value._modules
        )
        return not is_excluded_submodule

    @property
    def by_field(self) -> bool:
        """Whether the fields are still saved one by one.

        False once a container has gained, lost or moved items. It is saved whole from then on.
        """
        if isinstance(self.value, dict | list):
            return not self.dirty and list(self.fields()) == list(self.watches)
        return True

    def changed(self) -> bool:
        fields = self.fields()
        return list(fields) != list(self.watches) or any(
            fields[key] is not watch.value or watch.changed() for key, watch in self.watches.items()
        )

    def save(self, saver: ValueSaver, path: str) -> ValueNode:
        return saver.items(self.value, path)

    def load(self, saved: Any, loader: ValueLoader, path: str) -> None:
        fill_container(self.value, loader.items(saved, path))


class WatchFactory:
    """Creates the right watch for each value, and adds the types and functions to ``allowlist``.

    An object that several attributes hold is watched at the first of them.
    """

    def __init__(self, known: KnownObjects, allowlist: RestoreAllowlist) -> None:
        self.known = known
        self.allowlist = allowlist
        self.watched: set[int] = set()

    def watch(self, value: Any, depth: int = 0) -> ValueWatch:
        """Return a watch for ``value``, which lies ``depth`` levels inside an attribute."""
        # The script has put this function or class here, so a restore may refer to it too.
        if isinstance(value, FUNCTIONS):
            self.allowlist.add_callable(value)
        # A plain ``ValueWatch`` never reports a change. It suits values that are constant, too
        # deep, already watched, saved elsewhere, or tools without state, such as loggers.
        if (
            type(value) in SCALARS
            or depth > MAX_DEPTH
            or id(value) in self.watched
            or self.known.reference(value)
            or is_tool(value)
        ):
            return ValueWatch(value)
        self.watched.add(id(value))
        if isinstance(value, np.ndarray):
            return _ArrayWatch(value)
        if is_torch_tensor(value):
            is_lazy_weight = type(value).__name__.startswith("Uninitialized")
            return ValueWatch(value) if is_lazy_weight else _TensorWatch(value)
        if isinstance(value, CONTAINERS):
            return self._watch_container(value, depth)
        # DeepSpeed's ZeRO-3 gives ``ds_id`` to the modules that it shards.
        if isinstance_by_name(value, *SHARDED) or (is_module(value) and "ds_id" in vars(value)):
            return self.watch_sharded(value, depth)
        # Keras and TensorFlow objects keep their state in variables.
        if variables_of(value) is not None:
            return _VariablesWatch(value)
        if has_state_dict(value) or (not is_module(value) and is_generator(value)):
            self.allowlist.add_type(type(value))
            return _StatefulWatch(value)
        # A helper is an object whose fields are its state, such as a meter.
        if is_helper(value, self.allowlist.packages):
            return FieldsWatch(value, self, depth)
        # An iterator has a position that we cannot save, so its watch refuses to save it.
        return OpaqueWatch(value) if isinstance(value, Iterator) else ValueWatch(value)

    def watch_sharded(self, model: Any, depth: int) -> ValueWatch:
        """Return the watch for a sharded model. Only a subclass that knows PyTorch can save one."""
        return OpaqueWatch(model)

    def _watch_container(self, value: Any, depth: int) -> ValueWatch:
        """Watch a short container item by item where that is possible, and any other as a whole.

        Item by item (``FieldsWatch``), only the items that change are saved. That needs keys that
        can name them, and is of no use for a list of scalars. A ``ContainerWatch`` saves all items
        after any change. In a long container, it looks inside only a sample of them.
        """
        # The script has built this container, so a restore may build one of its kind too.
        self.allowlist.add_type(type(value))
        if isinstance(value, defaultdict) and isinstance(value.default_factory, FUNCTIONS):
            self.allowlist.add_callable(value.default_factory)
        items = value.values() if isinstance(value, dict) else value
        first = next(iter(items), None)
        max_items = WATCHED_ARRAYS if is_array(first, type(first)) else WATCHED_ITEMS
        if len(value) <= max_items:
            has_simple_keys = (
                isinstance(value, dict) and value and {str, int}.issuperset(map(type, value))
            )
            is_list_of_objects = isinstance(value, list | tuple) and not SCALARS.issuperset(
                map(type, value)
            )
            if has_simple_keys or is_list_of_objects:
                return FieldsWatch(value, self, depth)
            if type(value) in (tuple, frozenset):  # it cannot change in place
                return ValueWatch(value)
            watched_items = items
        else:
            # Spread about SAMPLED_ITEMS over the first COMPARED_ITEMS. ``| 1`` makes the stride
            # odd, and so never 0.
            stride = min(len(value), COMPARED_ITEMS) // SAMPLED_ITEMS | 1
            watched_items = islice(items, 0, COMPARED_ITEMS, stride)
        item_watches = [
            self.watch(item, depth + 1) for item in watched_items if type(item) not in SCALARS
        ]
        return ContainerWatch(value, item_watches)
