"""The state that belongs to one rank, and what a resize does with each of its fields. PURE."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any

REBUILT = {"resize": "rebuild"}  # ``adapt_local_state`` builds it from the values of all ranks
COPIED = {"resize": "copy"}  # each rank takes the value of one saved rank
DROPPED = {"resize": "drop"}  # it goes back to its default
REFUSED = {"resize": "refuse"}  # a resize fails unless it is empty


@dataclass
class RankLocalState:
    """The state that belongs to one rank.

    The field names are keys in checkpoints, so never rename one. A new field needs an empty
    default, which older checkpoints get.
    """

    parts: dict[str, Any] = field(default_factory=dict, metadata=REBUILT)
    random: dict[str, Any] = field(default_factory=dict, metadata=REBUILT)  # the global generators
    # An open accumulation window. Only checkpoints of release 0.3 have one.
    window: dict[str, Any] = field(default_factory=dict, metadata=REFUSED)
    # The order of DDP's gradient buckets, by part.
    buckets: dict[str, Any] = field(default_factory=dict, metadata=DROPPED)
    # Parts that all ranks take from rank 0 in a resize.
    lead: list[str] = field(default_factory=list, metadata=DROPPED)
    # Flags that training has changed.
    requires_grad: dict[str, dict[str, bool]] = field(default_factory=dict, metadata=COPIED)
    # By part, the tensors that were on an accelerator.
    on_device: dict[str, Any] = field(default_factory=dict, metadata=COPIED)
    # See ``OriginalArrays``.
    replaced: dict[str, list[str]] = field(default_factory=dict, metadata=COPIED)
    elastic: bool = field(default=False, metadata=DROPPED)  # the script passed elastic=True
    # See ``Training.attach``.
    attached: dict[str, Any] = field(default_factory=dict, metadata=COPIED)
    nonfinite_since: int = field(default=0, metadata=DROPPED)  # see ``MetricPublisher``
    # By part, what an export needs to know about its adapter.
    lora: dict[str, str] = field(default_factory=dict, metadata=DROPPED)
    # Replicas differ, so the own tree holds the shared state too.
    has_own_replica: bool = field(default=False, metadata=COPIED)
    # The DDP modules that skip their next copy of rank 0's buffers.
    unsynced: list[str] = field(default_factory=list, metadata=DROPPED)
    # The keys that a later version has added.
    unknown: dict[str, Any] = field(default_factory=dict, metadata=REFUSED)

    @classmethod
    def from_tree(cls, tree: dict[str, Any]) -> RankLocalState:
        """Undo ``tree``. Keys that this version does not know go into ``unknown``."""
        unknown = {key: value for key, value in tree.items() if key not in _KEYS}
        return cls(**{key: tree[key] for key in _KEYS if key in tree}, unknown=unknown)

    def tree(self) -> dict[str, Any]:
        """Return this state as the dict that is saved.

        It always has ``parts`` and ``random``. Other fields are left out if they are empty, and get
        their default when they are loaded. Keys from a later version are passed on unchanged.
        """
        return (
            {"parts": self.parts, "random": self.random}
            | {key: value for key in _KEYS if (value := getattr(self, key))}
            | self.unknown
        )


# What a resize does with each field. The import fails if a field does not say that.
ON_RESIZE = {each.name: each.metadata["resize"] for each in fields(RankLocalState)}
_KEYS = [name for name in ON_RESIZE if name != "unknown"]
