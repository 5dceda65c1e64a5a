"""Publishes metrics on the status page, and since when any were NaN or infinite, because a reader
does not see every step.

A value on an accelerator arrives later than its step. Steps are published in order, each under its
own number and time.

The training thread publishes them. Another thread's queries would break a CUDA graph's capture.
"""

from __future__ import annotations

import contextlib
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

from keepstep.frameworks.base import DeviceQueue, LateValue
from keepstep.protocol.status_page import StatusPage, metrics_fit, unix_time
from keepstep.run.reporting.metric_buffer import MetricBuffer

PERSISTENT_REPORTS = 3  # consecutive reports with a non-finite metric
LONGEST_FLOAT = -sys.float_info.min  # the float with the longest text
SALVAGE_S = 0.1  # how long a failed script's last metrics may delay its exit

MetricValues = Mapping[str, float | LateValue]


class MetricPublisher:
    """Publishes a rank's metrics on the status page.

    A value on an accelerator is read without waiting, so its step stays pending until it arrives.

    ``nonfinite_since`` is the first step of the current series of non-finite reports, once there
    are PERSISTENT_REPORTS; else 0. It covers all steps only after ``settle``.
    """

    def __init__(
        self,
        status_page: StatusPage,
        history: MetricBuffer | None,
        queue: DeviceQueue | None = None,
    ) -> None:
        self._status_page = status_page
        self._history = history
        self._device_queue = queue
        self._pending: deque[tuple[int, float, MetricValues]] = deque()  # step, Unix time, values
        # Any thread may announce a phase, such as an evaluation, which also publishes metrics.
        self._lock = threading.RLock()
        # Metric -> first non-finite step of this generation.
        self._first_nonfinite: dict[str, int] = {}
        # Steps of the first reports of the current non-finite series.
        self._nonfinite_steps: tuple[int, ...] = ()
        self.nonfinite_since = 0

    def publish(self, step: int, values: Mapping[str, Any]) -> None:
        """Publish the metrics of a step, now or once they arrive.

        Raises ValueError for a value that is not a number, or for too many.
        """
        # Without an accelerator that runs behind the host, all values are ready now.
        if self._device_queue is None:
            at = unix_time()
            floats = {
                name: value if type(value) is float else _to_float(name, value)
                for name, value in values.items()
            }
            self._write(step, at, floats)
            return
        # ``read_later`` starts to copy a value from the device, and returns None for any other.
        metrics = {
            name: self._device_queue.read_later(value) or _to_float(name, value)
            for name, value in values.items()
        }
        with self._lock:
            self._pending.append((step, unix_time(), metrics))
            self.publish_arrived()
        # If the pending values could overflow the status page in the worst case, wait for them.
        # Then the error comes from the call that has caused it.
        if self._pending and not metrics_fit(
            dict.fromkeys(metrics, LONGEST_FLOAT),
            self._first_nonfinite | dict.fromkeys(metrics, step),
        ):
            self.settle()

    def settle(self) -> None:
        """Wait for the values of all steps, and publish them."""
        with self._lock:
            # Once the newest has arrived, the others usually have too.
            for _, _, metrics in reversed(self._pending):
                for value in _iter_pending_values(metrics):
                    value.wait()
            self.publish_arrived()

    def settle_until(self, step: int) -> None:
        """Like ``settle`` for the steps up to ``step``.

        The thread that trains can publish meanwhile.
        """
        with self._lock:
            pending = [
                metrics for pending_step, _, metrics in self._pending if pending_step <= step
            ]
        for metrics in reversed(pending):
            for value in _iter_pending_values(metrics):
                value.wait()
        self.publish_arrived()

    def salvage(self) -> None:
        """Publish what arrives within SALVAGE_S.

        After a failure, the device may be broken or stuck in a collective.
        """
        deadline = time.monotonic() + SALVAGE_S
        with contextlib.suppress(RuntimeError):
            self.publish_arrived()
            while self._pending and time.monotonic() < deadline:
                time.sleep(0.001)
                self.publish_arrived()

    def publish_arrived(self) -> None:
        """Publish the steps whose values have all arrived. It never waits for the device."""
        with self._lock:
            while self._pending:
                step, at, metrics = self._pending[0]
                if any(_iter_pending_values(metrics)):
                    break
                self._pending.popleft()
                self._write(step, at, {name: float(value) for name, value in metrics.items()})

    def _write(self, step: int, at: float, metrics: dict[str, float]) -> None:
        """Add a step's values to the history, track NaN and infinity, and update the page."""
        if self._history:
            self._history.append(step, at, metrics)
        # A step without metrics leaves the page and the series of non-finite reports as they are.
        if not metrics:
            return
        nonfinite_names = [name for name, value in metrics.items() if not math.isfinite(value)]
        for name in nonfinite_names:
            self._first_nonfinite.setdefault(name, step)
        # A report with only finite values ends the series. A series counts once it has
        # PERSISTENT_REPORTS reports, so we need not remember more of its steps.
        self._nonfinite_steps = (*self._nonfinite_steps, step) if nonfinite_names else ()
        self.nonfinite_since = (
            self._nonfinite_steps[0] if len(self._nonfinite_steps) >= PERSISTENT_REPORTS else 0
        )
        self._nonfinite_steps = self._nonfinite_steps[:PERSISTENT_REPORTS]
        self._status_page.metrics(metrics, self._first_nonfinite, self.nonfinite_since)


def _iter_pending_values(metrics: MetricValues) -> Iterator[LateValue]:
    """Yield the values that have not arrived from the device, newest first.

    A caller that waits for the newest one usually finds that the others have arrived too.
    """
    return (
        value
        for value in reversed([*metrics.values()])
        if not isinstance(value, float) and not value.has_arrived()
    )


def _to_float(name: str, value: Any) -> float:
    try:
        # Check these first: ``float`` accepts text, and for a tensor with several elements, torch
        # raises the same type of error as for a broken GPU.
        if isinstance(value, str | bytes) or (hasattr(value, "numel") and value.numel() != 1):
            raise TypeError(value)
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"run.step: metric {name!r} is a {type(value).__qualname__}. "
            "Pass a number or a one-element tensor"
        ) from error
