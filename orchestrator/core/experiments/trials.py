"""The curve of a member's metric. PURE values."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class CurvePoint(NamedTuple):
    """A metric at one step. ``at``: Unix seconds. ``value``: None for NaN and infinity."""

    step: int
    at: float
    value: float | None


TrialCurve = Sequence[CurvePoint]
