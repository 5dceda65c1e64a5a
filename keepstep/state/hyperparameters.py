"""Lets a setting that the user changed win over the restored one, such as the learning rate of a
retry.

Each snapshot records the settings as the script made them before ``run.restore``. So a restart
knows three values: the ``old`` one from that record, the ``new`` one from the script, and the
``saved`` one, which training may have changed. If old and new are equal, saved stays.
"""

from __future__ import annotations

import inspect
import json
import math
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from keepstep.reasons import EventReason
from keepstep.state.elastic import trees_equal
from keepstep.state.tree import SCALARS, flatten_tree, unflatten_tree

CHANGED = "Settings have changed since the restored state was saved: {changes}"
KEPT = "not applied, because training has changed it to {saved}"
NEEDS_RETRY = "not applied, because a restart keeps the saved value. To change it, retry the job"
SAMPLED = 1024  # values of an array, such as a table of rates
LISTED = 12  # changes in one event


@dataclass(frozen=True)
class HyperparameterChange:
    name: str
    old: Any
    new: Any
    note: str = ""

    def __str__(self) -> str:
        text = f"{self.name} from {format_value(self.old)} to {format_value(self.new)}"
        return f"{text} ({self.note})" if self.note else text


def format_value(value: Any) -> str:
    if isinstance(value, Counter):
        value = sorted(value.elements())
    return f"{value:g}" if isinstance(value, float) else str(value)[:80]


def to_plain_value(value: Any) -> Any:
    """Return a tree of Python values that stands for ``value`` in a comparison.

    An array becomes a checksum of a sample, unless it has one element. Any other object, and bytes,
    count only by the name of their type.
    """
    # Bytes are not compared: they may be a pickle, and pickles of equal values may differ.
    if type(value) in SCALARS and type(value) is not bytes:
        return value
    if isinstance(value, dict):
        items = {
            key if type(key) in (str, int) else str(key): to_plain_value(item)
            for key, item in value.items()
        }
        return Counter(items) if isinstance(value, Counter) else items
    if isinstance(value, list | tuple):
        sequence_type = list if isinstance(value, list) else tuple
        return sequence_type(map(to_plain_value, value))
    if hasattr(value, "shape") and hasattr(value, "tolist"):
        size = math.prod(value.shape)
        stride = (size // SAMPLED) | 1  # `| 1` keeps it from being 0 for a small array
        sample = value.reshape(-1)[::stride].tolist()
        if size == 1:
            return sample[0]
        return f"{size} values with checksum {zlib.crc32(repr(sample).encode()):08x}"
    return type(value).__name__


def find_changes(name: str, old: Any, new: Any) -> Iterator[HyperparameterChange]:
    """Yield the differences between two results of ``to_plain_value``, under dotted names.

    A key that only one of them has is no difference. A list of scalars counts as one value.
    """
    are_lists_of_same_length = type(old) is list and type(new) is list and len(old) == len(new)
    if type(old) is dict and type(new) is dict:
        for key in old:
            if key in new:
                yield from find_changes(f"{name}.{str(key).lstrip('_')}", old[key], new[key])
    elif are_lists_of_same_length and not SCALARS.issuperset(map(type, old)):
        for index, (old_item, new_item) in enumerate(zip(old, new, strict=True)):
            yield from find_changes(f"{name}.{index}", old_item, new_item)
    elif old != new and not trees_equal(old, new):  # in the second test, NaN equals NaN
        yield HyperparameterChange(name, old, new)


def merge_changes(old: Any, new: Any, saved: Any) -> Any:
    """Return the tree ``saved`` with the values that the script has changed and training has not.

    ``old`` is a result of ``to_plain_value``.
    """
    if trees_equal(old, to_plain_value(new)):
        return saved
    if type(old) is dict and type(new) is dict and type(saved) is dict:
        return {
            key: merge_changes(old[key], new[key], item) if key in old and key in new else item
            for key, item in saved.items()
        }
    return new if trees_equal(old, to_plain_value(saved)) else saved


def rescale_rate(old: float, new: float, saved: float) -> float:
    """Return the rate ``new``, scaled by the factor that training has applied to ``old``.

    ``saved`` is what training has made of ``old``.
    """
    if new == old:
        return saved
    if not old or math.isclose(old, saved):
        return new
    return saved * (new / old)


def is_close(a: Any, b: Any) -> bool:
    return math.isclose(a, b) if isinstance(a, float) and isinstance(b, float) else bool(a == b)


@cache
def _constructor_arguments(kind: type) -> frozenset[str]:
    """Return the names of the parameters of ``__init__``, in this class and its bases."""
    constructors = (vars(base).get("__init__") for base in kind.__mro__)
    return frozenset(
        name
        for constructor in constructors
        if inspect.isfunction(constructor)
        for name in inspect.signature(constructor).parameters
    )


def _read_arguments(owner: Any) -> dict[str, Any]:
    """Return the numbers that an object keeps under the names of its constructor's arguments.

    Examples are ``patience`` and ``decay``.
    """
    # Leave out sources of data, because their saved position depends on their arguments.
    if type(owner).__module__.startswith("keepstep.") or hasattr(type(owner), "__iter__"):
        return {}
    kind: type = type(owner)
    fields = getattr(owner, "__dict__", {})
    return {
        name: value
        for name, value in fields.items()
        if type(value) in (int, float) and name in _constructor_arguments(kind)
    }


class PartHyperparameters:
    """Records the settings of the parts, and applies those that the user changed to a restore.

    The parts are the objects that the script passes to ``run.restore``. Create this before they are
    restored. Subclasses add the optimizers of a framework.
    """

    def __init__(self, parts: Mapping[str, Any]) -> None:
        # The objects, such as callbacks, that an ``AttributeTracker`` among the parts saves.
        self._attribute_owners: dict[str, Any] = {}
        for part in parts.values():
            self._attribute_owners.update(getattr(part, "__dict__", {}).get("attribute_owners", {}))
        self._objects = self._attribute_owners | {
            name: part for name, part in parts.items() if self.has_arguments(part)
        }
        self._arguments: dict[str, dict[str, Any]] = {}  # as the script has set them, by object
        for name, owner in self._objects.items():
            arguments = _read_arguments(owner)
            if arguments:
                self._arguments[name] = arguments
        self._record_text: str | None = None  # the cached result of ``state``
        self._old_record: dict[str, Any] = {}  # from the restored snapshot
        self._optimizer_changes: list[HyperparameterChange] = []
        self._argument_changes: list[HyperparameterChange] = []
        self.is_other_job = False  # another job has saved the restored state
        # The script may have built its parts as they were at the restored step.
        self.is_rebuilt = False

    def has_arguments(self, part: Any) -> bool:
        """Whether the part has settings in attributes that ``load_state_dict`` may overwrite."""
        return hasattr(type(part), "load_state_dict")

    def optimizers(self) -> dict[str, Any]:
        """Return the settings of the optimizers by name, as results of ``to_plain_value``."""
        return {}

    def merge_optimizers(
        self, parts: dict[str, Any], old: dict[str, Any]
    ) -> tuple[dict[str, Any], list[HyperparameterChange]]:
        """Apply what has changed since ``optimizers`` returned ``old``.

        Return the parts and the changes.
        """
        return parts, []

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Record the settings of optimizers that have replaced others."""
        self._record_text = None

    def find_overwritten(self) -> list[HyperparameterChange]:
        """Return the rates that the script has set itself since ``merge_optimizers``.

        Call it at the end of the first step.
        """
        return []

    def state(self) -> str:
        """Return the record for a snapshot.

        It is text, so that snapshots need not walk through it.
        """
        if self._record_text is None:
            record = {"arguments": self._arguments, "optimizers": self.optimizers()}
            skeleton, _ = flatten_tree(record)  # it has no arrays
            self._record_text = json.dumps(skeleton)
        return self._record_text

    def load(self, text: str | None, is_other_job: bool, is_rebuilt: bool = False) -> None:
        """Take the record of the restored snapshot, a result of ``state``."""
        self._old_record = unflatten_tree(json.loads(text), []) if text else {}
        self.is_other_job = is_other_job
        self.is_rebuilt = is_rebuilt

    def merge(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Apply the changed settings to parts that were just restored, and return them."""
        if self._old_record:
            parts, self._optimizer_changes = self.merge_optimizers(
                parts, self._old_record["optimizers"]
            )
            self._argument_changes = list(self._merge_arguments(self._old_record["arguments"]))
        return parts

    def _merge_arguments(self, old_arguments: dict[str, Any]) -> Iterator[HyperparameterChange]:
        """Yield each argument that the script has changed, and apply it if this is a retry.

        ``old`` is the script's value at the snapshot, ``new`` its present one, and ``saved`` the
        restored one. If ``saved`` equals ``old``, training has not touched the argument. A retry,
        which is another job, then gets the new value, but a restart of the same job keeps the saved
        one. If training has changed it, the saved value always stays.
        """
        for name, arguments in self._arguments.items():
            owner = self._objects[name]
            for key, new in arguments.items():
                old = old_arguments.get(name, {}).get(key, new)
                saved = getattr(owner, key, new)
                if old == new or trees_equal(old, new):  # in the second test, NaN equals NaN
                    continue
                # The restore has left the new value alone. We report that only for a callback.
                if saved == new and name not in self._attribute_owners:
                    continue
                note = ""
                if saved == old and self.is_other_job:
                    setattr(owner, key, new)
                elif saved == old:
                    # The user cannot have changed the same job, so the script must pick another
                    # value at every start, as with a seed.
                    note = NEEDS_RETRY
                    # Keep recording the old value, so that a retry still sees the change.
                    arguments[key] = old
                    self._record_text = None
                elif saved != new:
                    note = KEPT.format(saved=format_value(saved))
                yield HyperparameterChange(f"{name}.{key}", old, new, note)

    @property
    def changed_names(self) -> list[str]:
        """The settings that were changed on purpose, so training should not continue as before."""
        arguments = self._argument_changes if self.is_other_job else []
        return [change.name for change in self._optimizer_changes + arguments][:LISTED]

    @property
    def redrawn_names(self) -> list[str]:
        """The fractional arguments that have another value, as in a random search.

        Whole numbers may be seeds.
        """
        names = [change.name for change in self._argument_changes if isinstance(change.new, float)]
        return names[:LISTED]

    def events(self) -> list[tuple[EventReason, str]]:
        """Return an event that lists the changed settings, if any. Call it once, in the first step.

        The list includes the learning rates that the script has overwritten since the restore.
        """
        # The restore is over, so ``merge`` has nothing more to apply.
        self._old_record = {}
        changes = self.find_overwritten() + self._optimizer_changes + self._argument_changes
        if not changes:
            return []
        return [(EventReason.SETTINGS_CHANGED, CHANGED.format(changes=format_changes(changes)))]


def format_changes(changes: Sequence[HyperparameterChange]) -> str:
    more = f"; and {len(changes) - LISTED} more" if len(changes) > LISTED else ""
    return "; ".join(map(str, changes[:LISTED])) + more
