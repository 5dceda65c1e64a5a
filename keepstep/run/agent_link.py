"""Carries a rank's phase, steps, metrics and warnings to its agent, and the agent's requests back.

Both use the status page, a small file in shared memory. The processes of a rank share it.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from keepstep.common.progress import PROGRESS
from keepstep.common.stopwatch import COMMUNICATION, STOPWATCH
from keepstep.frameworks.base import DeviceQueue, FrameworkAdapter
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage, unix_time
from keepstep.run.reporting.metric_buffer import MetricBuffer
from keepstep.run.reporting.metrics import MetricPublisher
from keepstep.run.step_plan import StepRequests

if TYPE_CHECKING:
    from keepstep.run.reporting.trial_facts import TrialFactsLogger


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
                from keepstep.run.reporting.trial_facts import TrialFactsLogger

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
        if self.metrics and metrics is not None:
            self.metrics.publish(job_steps, metrics)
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
