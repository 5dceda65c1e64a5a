"""The names of the ledger's rows and their shares, for the server, commands and pages alike."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

BUCKETS = {
    "productive": "training new steps",
    "data_wait": "waiting for data",
    "communication": "waiting for other ranks",
    "checkpoint": "saving state",
    "between_steps": "work between steps",
    "recovery": "recovering from failures",
    "repeated_steps": "repeating lost steps",
    "moving": "moving to other nodes",
    "preparing": "preparing the nodes",
    "startup": "starting",
    "first_step": "first step, compiling",
    "ending": "ending",
    "unmeasured": "no steps reported",
    "spare": "spare nodes",
    "idle_gpus": "holding idle GPUs",
}
# The buckets that count seconds. The other two have only a cost.
TIMED = tuple(name for name in BUCKETS if name not in ("spare", "idle_gpus"))
FAILURES = ("recovery", "repeated_steps")
OVERHEAD = tuple(name for name in BUCKETS if name not in ("productive", "unmeasured", *FAILURES))
BucketAmounts = Mapping[Any, float]  # by bucket


@dataclass(frozen=True)
class ShareBasis:
    """The total that goodput and all other percentages of a job's ledger refer to.

    ``name`` is "cost", "GPU hours" or "CPU hours". ``amounts`` has that measure for each bucket.
    """

    name: str
    amounts: BucketAmounts

    @classmethod
    def choose(
        cls,
        costs: BucketAmounts,
        gpu_hours: BucketAmounts,
        cpu_hours: BucketAmounts,
        lacks_prices: bool,
    ) -> ShareBasis:
        """Prefer money if all prices are known, then GPU hours."""
        if any(costs.values()) and not lacks_prices:
            return cls("cost", costs)
        if any(gpu_hours.values()):
            return cls("GPU hours", gpu_hours)
        return cls("CPU hours", cpu_hours)

    def share(self, buckets: Iterable[str]) -> float:
        """Return the part that ``buckets`` have together, from 0 to 1."""
        whole = sum(self.amounts.values())
        return sum(self.amounts.get(bucket, 0.0) for bucket in buckets) / whole if whole else 0.0
