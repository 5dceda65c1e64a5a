"""The price table, and the hourly rate of what a job holds. PURE.

Invariant: a missing price is named. It never counts as zero without notice.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from orchestrator.costs.model import HOUR, HardwareShare
from orchestrator.nodes.model.node import GPU_TYPE, RAY_GPU_TYPE, get_label


def parse_full_hour(given: object) -> datetime:
    """Parse a date or time in ISO 8601, by default in UTC.

    Raises ValueError unless it is a full hour, where periods are cut.
    """
    with suppress(ValueError):
        at = datetime.fromisoformat(str(given))
        at = at if at.tzinfo else at.replace(tzinfo=UTC)
        if at.timestamp() % HOUR == 0:
            return at
    raise ValueError(
        "must be a date or a full hour in UTC, such as 2026-03-01 or 2026-03-01T14:00:00Z"
    )


FullHour = Annotated[datetime, BeforeValidator(parse_full_hour)]
PriceAmount = Annotated[float, Field(ge=0, le=1e12)]


class Price(BaseModel):
    """One row of the table. It applies to nodes that have ``gpu_type`` and all ``labels``."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    gpu_hour: PriceAmount | None = None
    cpu_hour: PriceAmount | None = None
    gpu_type: str | None = None
    labels: dict[str, str] = {}
    valid_from: FullHour = datetime.fromtimestamp(0, UTC)

    @model_validator(mode="after")
    def _has_an_amount(self) -> Self:
        if self.gpu_hour is None and self.cpu_hour is None:
            raise ValueError("needs gpu_hour, cpu_hour or both")
        return self

    @property
    def conditions(self) -> set[tuple[str, str]]:
        """The pairs of label and value that a node must have for this price."""
        conditions = set(self.labels.items())
        if self.gpu_type:
            conditions.add((RAY_GPU_TYPE, self.gpu_type))
        return conditions


@dataclass(frozen=True)
class HourlyRate:
    """The price per hour of the hardware that a job holds.

    ``hourly``: of all that has a price; None if nothing has. ``missing``: what has none.
    """

    hourly: float | None
    missing: frozenset[str] = frozenset()


def compute_rate(prices: Sequence[Price], share: HardwareShare, at: float) -> HourlyRate:
    """Return what GPUs and cores on one kind of node cost per hour at the Unix time ``at``.

    Of the rows that apply to the node, the one with the most conditions wins, then the newest, then
    the last listed. Cores that come with GPUs need no price, because GPU prices usually include
    them.
    """
    gpu_type = get_label(dict(share.labels), GPU_TYPE)
    # A row names its GPU type by Ray's label, so put the node's effective type under that name.
    labels = {*share.labels, (RAY_GPU_TYPE, gpu_type)}
    rows = [row for row in prices if row.valid_from.timestamp() <= at and row.conditions <= labels]
    best_first = sorted(rows, key=lambda row: (len(row.conditions), row.valid_from))[::-1]
    gpu_price = next((row.gpu_hour for row in best_first if row.gpu_hour is not None), None)
    cpu_price = next((row.cpu_hour for row in best_first if row.cpu_hour is not None), None)
    amounts = [
        count * price
        for count, price in ((share.gpus, gpu_price), (share.cpus, cpu_price))
        if count and price is not None
    ]
    hourly = sum(amounts) if amounts else None
    if share.gpus and gpu_price is None:
        return HourlyRate(hourly, frozenset([f"gpu_hour for {gpu_type or 'GPUs of unknown type'}"]))
    if not share.gpus and cpu_price is None:
        return HourlyRate(hourly, frozenset(["cpu_hour"]))
    return HourlyRate(hourly)
