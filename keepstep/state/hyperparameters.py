"""Lets an optimizer's setting that the user changed win over the restored one, such as the learning
rate of a retry.

Each snapshot records the settings as the script made them before ``run.restore``. So a restart
knows three values: the ``old`` one from that record, the ``new`` one from the script, and the
``saved`` one, which training may have changed. If old and new are equal, saved stays.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from keepstep.state.elastic import trees_equal
from keepstep.state.tree import SCALARS, flatten_tree, unflatten_tree

CHANGED = "Settings have changed since the restored state was saved: {changes}"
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

    An array of one element becomes a number. Any other array or object, and bytes, count only by
    the name of their type.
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
    if hasattr(value, "shape") and hasattr(value, "item") and math.prod(value.shape) == 1:
        return value.item()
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


def rescale_rate(old: float, new: float, saved: float) -> float:
    """Return the rate ``new``, scaled by the factor that training has applied to ``old``.

    ``saved`` is what training has made of ``old``.
    """
    if not old or math.isclose(old, saved):
        return new
    return saved * (new / old)


def describe_rate_change(name: str, old: float, new: float, now: float) -> HyperparameterChange:
    """Describe a changed rate. ``now`` is the result of ``rescale_rate``."""
    note = "" if now == new else f"its schedule is now at {format_value(now)}"
    return HyperparameterChange(name, old, new, note)


class PartHyperparameters:
    """Records the optimizers' settings, and applies those that the user changed to a restore.

    Create it before the parts are restored. Subclasses find the optimizers of a framework.
    """

    def __init__(self) -> None:
        self._record_text: str | None = None  # the cached result of ``state``
        self._old_optimizers: dict[str, Any] = {}  # from the restored snapshot
        self._changes: list[HyperparameterChange] = []
        self.is_other_job = False  # another job has saved the restored state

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

    def state(self) -> str:
        """Return the record for a snapshot.

        It is text, so that snapshots need not walk through it.
        """
        if self._record_text is None:
            skeleton, _ = flatten_tree({"optimizers": self.optimizers()})  # it has no arrays
            self._record_text = json.dumps(skeleton)
        return self._record_text

    def load(self, text: str | None, is_other_job: bool) -> None:
        """Take the record of the restored snapshot, a result of ``state``."""
        self._old_optimizers = unflatten_tree(json.loads(text), [])["optimizers"] if text else {}
        self.is_other_job = is_other_job

    def merge(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Apply the changed settings to parts that were just restored, and return them."""
        if self._old_optimizers:
            parts, self._changes = self.merge_optimizers(parts, self._old_optimizers)
        return parts

    @property
    def changed_names(self) -> list[str]:
        """The settings that the user has changed, so training may not continue as before."""
        return [change.name for change in self._changes[:LISTED]]

    def finish(self) -> str | None:
        """End the restore, so that ``merge`` applies nothing more.

        Return a message that lists the changed settings, or None if there are none.
        """
        self._old_optimizers = {}
        if not self._changes:
            return None
        listed = "; ".join(map(str, self._changes[:LISTED]))
        unlisted_count = len(self._changes) - LISTED
        more = f"; and {unlisted_count} more" if unlisted_count > 0 else ""
        return CHANGED.format(changes=listed + more)
