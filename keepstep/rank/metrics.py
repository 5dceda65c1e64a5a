"""Publishes metrics on the status page, and since when any were NaN or infinite, because a reader does not see every step."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from keepstep.protocol.status_page import StatusPage, unix_time
from keepstep.rank.metric_buffer import MetricBuffer

PERSISTENT = 3  # consecutive reports with a non-finite metric


class Metrics:
    """``nonfinite_since`` is the first step of the current series of non-finite reports, once there are PERSISTENT of them; else 0."""

    def __init__(self, board: StatusPage, history: MetricBuffer | None) -> None:
        self._board, self._history = board, history
        self._first_nonfinite: dict[str, int] = {}  # metric -> first non-finite step of this generation
        self._nonfinite_steps: tuple[int, ...] = ()  # steps of the first reports of the current non-finite series
        self.nonfinite_since = 0

    def publish(self, step: int, values: Mapping[str, Any]) -> None:
        """Publish the metrics of a step. Raises ValueError for a value that is not a number."""
        metrics = {name: value if type(value) is float else _number(name, value) for name, value in values.items()}
        if self._history:
            self._history.append(step, unix_time(), metrics)
        if not metrics:
            return
        bad = [name for name, value in metrics.items() if not math.isfinite(value)]
        for name in bad:
            self._first_nonfinite.setdefault(name, step)
        self._nonfinite_steps = (*self._nonfinite_steps, step) if bad else ()
        self.nonfinite_since = self._nonfinite_steps[0] if len(self._nonfinite_steps) >= PERSISTENT else 0
        self._nonfinite_steps = self._nonfinite_steps[:PERSISTENT]
        self._board.metrics(metrics, self._first_nonfinite, self.nonfinite_since)


def _number(name: str, value: Any) -> float:
    try:
        if isinstance(value, str | bytes):  # float("1") would accept it
            raise TypeError(value)
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError) as error:
        raise ValueError(f"run.step: metric {name!r} is a {type(value).__qualname__}. Pass a number or a one-element tensor") from error
