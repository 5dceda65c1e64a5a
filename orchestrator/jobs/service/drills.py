"""Injects real faults into running jobs, so that users can test their recovery."""

from __future__ import annotations

import threading
from dataclasses import replace

from keepstep.protocol.reasons import EventReason
from keepstep.schemas.drills import DrillFault
from orchestrator.accounts.model.permissions import Permission
from orchestrator.accounts.principal import ScopedService
from orchestrator.clock import WallClock
from orchestrator.cluster.backends import GroupBackend
from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import Job, JobEvent, attempt_source
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.report_validation import validate_response
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.service import JobService
from orchestrator.jobs.service.start_from import CHECKPOINTS_SEARCHED
from orchestrator.nodes.service.nodes import NodeService
from workers.checkpoint.damage import NEWEST_IS_PINNED
from workers.contract.health import GPU_DRILL


class DrillService(ScopedService):
    """Passes a drill to a job's group and records it. ``wake`` starts the next reconciler pass."""

    def __init__(
        self,
        jobs: JobService,
        references: DataReferences,
        nodes: NodeService,
        clock: WallClock,
        groups: GroupBackend,
        wake: threading.Event,
    ) -> None:
        self._jobs = jobs
        self._references = references
        self._nodes = nodes
        self._clock = clock
        self._groups = groups
        self._wake = wake

    def drill(self, ref: str, fault: DrillFault, rank: int) -> str:
        """Inject a real fault into a running job. Return a sentence that says what was done.

        Raises NotFoundError, ForbiddenError, RefusedError ``job_not_running``,
        ``rank_out_of_range``, ``drill_not_possible``, ``ambiguous_name``, ``checkpoint_in_use``,
        ``input_in_use``.
        """
        if fault == GPU_DRILL:  # it drains a node, and so moves other people's jobs too
            replace(self.principal, permission=Permission.OPERATE).require()
        job = self._jobs.find_unambiguous(ref)
        if job.state is not JobState.RUNNING or job.stop is not None:
            raise RefusedError(
                "job_not_running",
                f"job {job.id} is {job.state}; a drill needs a job that is RUNNING",
            )
        world_size = job.spec.resources.world_size
        if not 0 <= rank < world_size:
            raise RefusedError(
                "rank_out_of_range",
                f"rank: job {job.id} has ranks 0 to {world_size - 1}, not {rank}",
            )
        if fault == GPU_DRILL:
            description = self._play_gpu_fault(job, rank)
        else:
            description = self._inject(job, fault, rank)
        # The description may come from the job, so name the attempt as the event's source.
        source = attempt_source(job.attempt)
        self._jobs.add_event(
            job,
            JobEvent(
                job.id,
                self._clock.now(),
                str(EventReason.REQUESTED),
                description,
                source,
                attempt=job.attempt,
                rank=rank,
            ),
        )
        # The audit log gets our own words instead of the text that the job answered with.
        self.principal.audit(target=job.id, detail=f"drill {fault} on rank {rank}")
        self._wake.set()
        return description

    def _inject(self, job: Job, fault: DrillFault, rank: int) -> str:
        """Let the job's coordinator inject the fault. Check its answer, which a job made."""
        if fault == "corrupt_checkpoint":
            self._protect_newest_checkpoint(job)
        try:
            answer = self._groups.drill(job.id, job.attempt, fault, rank)
            description: str = validate_response(str, answer)
        except ValueError as error:
            raise RefusedError("drill_not_possible", str(error)) from error
        return description

    def _play_gpu_fault(self, job: Job, rank: int) -> str:
        attempt = self._jobs.queries.attempt(job.id, job.attempt)
        assert attempt is not None  # the job is RUNNING
        indexes = {report.node_index for report in attempt.ranks if report.rank == rank}
        place = next((place for place in attempt.nodes if place.index in indexes), None)
        if place is None:
            raise RefusedError(
                "drill_not_possible", f"rank {rank} is not running; try again when the job trains"
            )
        node = self._nodes.start_drill(place.node_id, job.id)
        return f"the monitor of node {node.record.name}, which has rank {rank}, plays a fatal XID"

    def _protect_newest_checkpoint(self, job: Job) -> None:
        """Raise RefusedError if the newest intact checkpoint is pinned, or another job needs it.

        The drill ``corrupt_checkpoint`` would damage that one. Coordinators check the pin too.
        """
        checkpoints, _ = self._jobs.queries.checkpoints(job.id, CHECKPOINTS_SEARCHED, None)
        newest = next(
            (checkpoint for checkpoint in checkpoints if checkpoint.problem is None), None
        )
        if newest is None:
            return
        self._references.refuse_damage(newest)
        if newest.pinned_at is not None:
            raise RefusedError("drill_not_possible", NEWEST_IS_PINNED)
