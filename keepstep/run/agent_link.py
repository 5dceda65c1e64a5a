"""Carries a rank's phase, steps, metrics and warnings to its agent, and the agent's requests back.

Both use the status page, a small file in shared memory. The processes of a rank share it. A reader
does not see every step, so the page also says since when metrics were NaN or infinite.

A metric on an accelerator arrives later than its step. Steps are published in order, each under its
own number and time. The training thread publishes them, because another thread's queries would
break a CUDA graph's capture.
"""

from __future__ import annotations

import contextlib
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Set
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.common.stopwatch import COMMUNICATION, PROGRESS, STOPWATCH
from keepstep.frameworks.base import DeviceQueue, FrameworkAdapter, LateValue
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage, metrics_fit, unix_time
from keepstep.run.metric_buffer import MetricBuffer
from keepstep.run.step_plan import StepRequests

if TYPE_CHECKING:
    from keepstep.run.trial_facts import TrialFactsLogger


PERSISTENT_REPORTS = 3  # consecutive reports with a non-finite metric
LONGEST_FLOAT = -sys.float_info.min  # the float with the longest text
SALVAGE_S = 0.1  # how long a failed script's last metrics may delay its exit
MAX_SHOWN_LOGS = 50  # of a step, on the status page. The history takes all

MetricValues = Mapping[str, float | LateValue]


class _PendingStep(NamedTuple):
    step: int
    at: float  # Unix time
    values: MetricValues
    logged_names: Set[str]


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
        self._pending: deque[_PendingStep] = deque()
        # Any thread may announce a phase, such as an evaluation, which also publishes metrics.
        self._lock = threading.RLock()
        # Metric -> first non-finite step of this generation.
        self._first_nonfinite: dict[str, int] = {}
        # Steps of the first reports of the current non-finite series.
        self._nonfinite_steps: tuple[int, ...] = ()
        self.nonfinite_since = 0

    def publish(self, step: int, values: Mapping[str, Any], logs: Mapping[str, Any]) -> None:
        """Publish the metrics of a step, now or once they arrive.

        ``logs`` are the numbers that a trainer has logged. They only add curves, so they are never
        too many, and their NaN is left out: under fp16, a healthy gradient's norm overflows.

        Raises ValueError for a value that is not a number, or for too many ``values``.
        """
        logged_names = logs.keys() - values.keys()
        numbers = {**values, **logs, **values}  # ``values`` come first, and win
        # Without an accelerator that runs behind the host, all values are ready now. No step is
        # ever pending, so other threads have nothing to publish, and we need no lock.
        if self._device_queue is None:
            at = unix_time()
            floats = {
                name: value if type(value) is float else _to_float(name, value)
                for name, value in numbers.items()
            }
            self._write(step, at, floats, logged_names)
            return
        # ``read_later`` starts to copy a value from the device, and returns None for any other.
        metrics = {
            name: self._device_queue.read_later(value) or _to_float(name, value)
            for name, value in numbers.items()
        }
        with self._lock:
            self._pending.append(_PendingStep(step, unix_time(), metrics, logged_names))
            self.publish_arrived()
        # Wait for values that may not fit, so that the error comes from the call that caused it.
        if self._pending and self._may_overflow_page(step, values):
            self.settle()

    def _may_overflow_page(self, step: int, metrics: Mapping[str, Any]) -> bool:
        """Return whether the status page is too small for the worst values that could arrive."""
        longest_values = dict.fromkeys(metrics, LONGEST_FLOAT)
        all_nonfinite = self._first_nonfinite | dict.fromkeys(metrics, step)
        return not metrics_fit(longest_values, all_nonfinite)

    def settle(self) -> None:
        """Wait for the values of all steps, and publish them."""
        with self._lock:
            # Once the newest has arrived, the others usually have too.
            for pending in reversed(self._pending):
                for value in _iter_pending_values(pending.values):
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
                step, at, metrics, logged_names = self._pending[0]
                if any(_iter_pending_values(metrics)):
                    break
                self._pending.popleft()
                floats = {name: float(value) for name, value in metrics.items()}
                self._write(step, at, floats, logged_names)

    def _write(
        self, step: int, at: float, metrics: dict[str, float], logged_names: Set[str]
    ) -> None:
        """Add a step's values to the history, track NaN and infinity, and update the page."""
        logs = {}
        if logged_names:
            logs = {name: metrics.pop(name) for name in list(metrics) if name in logged_names}
            logs = {name: value for name, value in logs.items() if math.isfinite(value)}
        if self._history:
            self._history.append(step, at, metrics | logs)
        # A step without metrics leaves the page and the series of non-finite reports as they are.
        if metrics:
            self._track_nonfinite(step, metrics)
        if logs:
            # The last ones, because a step's validation comes after its other logs.
            shown = metrics | dict(list(logs.items())[-MAX_SHOWN_LOGS:])
            metrics = shown if metrics_fit(shown, self._first_nonfinite) else metrics
        if metrics:
            self._status_page.metrics(metrics, self._first_nonfinite, self.nonfinite_since)

    def _track_nonfinite(self, step: int, metrics: dict[str, float]) -> None:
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


class AgentLink:
    """A rank's side of the status page.

    ``status_page`` and ``metrics`` are None outside a job. Only a trial's rank 0 has
    ``trial_facts``.
    """

    def __init__(self, config: RankConfig) -> None:
        self._config = config
        self.position = config.position
        self.status_page = (
            StatusPage.open(NodeFiles(config.shm).status_page(config.position.rank))
            if config.shm
            else None
        )
        # The page as we found it. An earlier process of this rank may have run a stage.
        self.earlier_status = self.status_page.read() if self.status_page else None
        self.metrics: MetricPublisher | None = None
        self.trial_facts: TrialFactsLogger | None = None
        self.device_queue: DeviceQueue | None = None
        self.current_phase = RankPhase.START
        self.trainer_logs: Mapping[str, Any] = {}  # of the step that is reported next
        self._phases_s = 0.0  # time in announced phases since the last step
        self._reported_restore = bool(self.earlier_status and self.earlier_status.restored_at)
        self._warned: set[tuple[EventReason, str]] = set()

    def begin(
        self, framework: FrameworkAdapter, job_steps: int, parts: Callable[[], dict[str, Any]]
    ) -> None:
        """Start measuring, and show the agent that this process reports steps.

        ``job_steps`` were finished before this process. ``parts`` returns the current stage's
        objects by name.
        """
        shm = self._config.shm
        position = self._config.position
        if self.status_page and shm:
            warn = partial(self.warn, EventReason.NOTICE)
            # The first and the last rank keep a history. In a pipeline, only the last has the loss.
            history = None
            if position.rank in (0, position.world_size - 1):
                history = MetricBuffer(
                    shm,
                    position.generation,
                    warn,
                    continues=job_steps > 0,
                    is_last_rank=position.rank > 0,
                )
            self.device_queue = framework.queue
            self.metrics = MetricPublisher(self.status_page, history, self.device_queue)
            if self._config.trial and position.rank == 0:
                # Import these here, so that other jobs never load them.
                from keepstep.run.trial_facts import TrialFactsLogger

                self.trial_facts = TrialFactsLogger(framework, position.world_size, parts)
        # Continue the step times of this rank's earlier process, if there was one.
        STOPWATCH.reset(self.earlier_status.times if self.earlier_status else None)
        PROGRESS.attach(self.status_page)
        if self.status_page:
            self.status_page.attach()
            # The earlier process has shown that it was done, but now the rank works again.
            if self.earlier_status and self.earlier_status.phase is RankPhase.DONE:
                self.status_page.phase(RankPhase.START)

    def first_step(self, framework: FrameworkAdapter) -> None:
        """Record zero communication time, instead of "unknown", if one device trains alone."""
        is_alone = self._config.position.world_size == 1 and self._config.role is None
        if is_alone and not framework.communicates():
            STOPWATCH.add(COMMUNICATION, 0.0)

    def report_restore(self, elastic: bool) -> None:
        """Show the agent that this rank has restored its state, so the agent may free that state.

        ``elastic``: the current stage can continue with another number of ranks.
        """
        # Only the first stage that gets here reports the restored step.
        if self.status_page and not self._reported_restore:
            self.status_page.restored(self._config.restore.step if self._config.restore else 0)
        if self.status_page:
            self.status_page.allow_resize(elastic)
        self._reported_restore = True

    def read_requests(self) -> StepRequests:
        if self.status_page is None:
            return StepRequests()
        return StepRequests(self.status_page.checkpoint_request, self.status_page.pause_request)

    def report_step(self, job_steps: int, metrics: dict[str, Any] | None) -> None:
        """Publish a step. Raises ValueError for a metric that is not a number."""
        if self.status_page is None:
            return
        if self.current_phase is not RankPhase.STEP:
            self.set_phase(RankPhase.STEP)
        if self.metrics and (metrics is not None or self.trainer_logs):
            self.metrics.publish(job_steps, metrics or {}, self.trainer_logs)
            self.trainer_logs = {}
        elif self.metrics and self.device_queue:
            # This step has no metrics, but those of earlier steps may have come from the device.
            self.metrics.publish_arrived()
        self.status_page.times(job_steps, STOPWATCH.finish_step())
        self.status_page.finish_step(job_steps, unix_time(), self._phases_s)
        self._phases_s = 0.0
        if self.trial_facts:
            self.trial_facts.step_finished()

    def settle_metrics(self) -> None:
        """Wait for the metrics that are still on the device, and publish them."""
        if self.status_page and self.metrics:  # a fork has no status page
            self.metrics.settle()

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Show the phase ``name`` during the block, and then the previous one again."""
        self.settle_metrics()  # the next step may be hours away
        previous_phase = self.current_phase
        started_at = time.perf_counter()
        self.set_phase(RankPhase(name))
        try:
            yield
        finally:
            self._phases_s += time.perf_counter() - started_at
            self.set_phase(previous_phase)

    def set_phase(self, phase: RankPhase) -> None:
        self.current_phase = phase
        STOPWATCH.phase(phase)
        if self.status_page:
            self.status_page.phase(phase)

    def warn(self, reason: EventReason, key: str, text: str) -> None:
        """Print ``text`` and add it to the job's events, once for each ``key``."""
        if (reason, key) in self._warned:
            return
        self._warned.add((reason, key))
        if self._config.shm:
            leave_note(self._config.shm, self._config.position.rank, reason, key, text)
        print(f"keepstep: {text}", file=sys.stderr, flush=True)
