"""What users do with a job's checkpoints."""

from collections.abc import Callable

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.sanitizing import escape_text
from keepstep.snapshot.checkpoints.export_formats import ExportOptions
from orchestrator.accounts.principal import ScopedService
from orchestrator.clock import WallClock
from orchestrator.errors import NotFoundError, RefusedError
from orchestrator.jobs.model.entities import Job, JobEvent, TrackedCheckpoint
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.service.inventory import InventoryUpdater
from orchestrator.jobs.service.live_jobs import CheckpointRequest
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.service import JobService
from orchestrator.jobs.service.start_from import (
    CHECKPOINTS_SEARCHED,
    explain_no_checkpoint,
    find_newest_valid,
)
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from orchestrator.storage.export import stream_export
from orchestrator.storage.tar_stream import ArchiveStream
from workers.contract.messages import CheckpointCheck

EVENTS_SEARCHED = 10
_STATES_THAT_SAVE = (JobState.RUNNING, JobState.RECOVERING, JobState.CANCELLING)


class CheckpointService(ScopedService):
    """Finds, verifies, pins, downloads and exports checkpoints."""

    def __init__(
        self,
        jobs: JobService,
        references: DataReferences,
        store: SqlStore,
        clock: WallClock,
        stored: StoredCheckpoints,
        inventory: InventoryUpdater,
    ) -> None:
        self._jobs = jobs
        self._references = references
        self._store = store
        self._clock = clock
        self._stored = stored
        self._inventory = inventory

    def latest_step(self, job: Job) -> int:
        """Return the step of the newest checkpoint that is neither damaged nor ruined by NaN.

        Raises NotFoundError ``checkpoint_not_found``.
        """
        checkpoints, _ = self._jobs.queries.checkpoints(job.id, CHECKPOINTS_SEARCHED, None)
        newest_by_step: dict[int, TrackedCheckpoint] = {}
        for checkpoint in checkpoints:
            # A step can have several checkpoints. Whoever asks for that step gets the newest, so
            # only that one counts here. It comes first in the list.
            newest_by_step.setdefault(checkpoint.step, checkpoint)
        newest = find_newest_valid(job, list(newest_by_step.values()))
        if newest is None:
            raise NotFoundError(
                "checkpoint_not_found",
                f"job {job.id} has no intact checkpoint; "
                f"`keepstep job checkpoints {job.id}` lists all",
            )
        return newest.step

    def checkpoint(self, ref: str, step: int) -> TrackedCheckpoint:
        """Return the newest checkpoint of a step.

        Raises NotFoundError ``job_not_found``, ``checkpoint_not_found``.
        """
        job = self._jobs.job(ref)
        found = self._jobs.queries.checkpoint(job.id, step)
        if found is None:
            raise NotFoundError("checkpoint_not_found", explain_no_checkpoint(job, step))
        return found

    def verify_checkpoint(self, ref: str, step: int) -> TrackedCheckpoint:
        """Read every byte of a checkpoint and save the result. Raises NotFoundError."""
        checkpoint = self.checkpoint(ref, step)
        problem = self._stored.verify(checkpoint.url)
        # It may only look damaged because retention has removed it meanwhile. So update the list
        # first. If the step is gone, ``checkpoint`` then raises NotFoundError.
        if problem is not None:
            self._inventory.refresh(self._jobs.job(checkpoint.job_id))
            was_replaced = self.checkpoint(checkpoint.job_id, step).url != checkpoint.url
            if was_replaced:  # by a newer one of the same step
                return self.verify_checkpoint(checkpoint.job_id, step)
        self._store.save_check(
            checkpoint.job_id, CheckpointCheck(checkpoint.url, self._clock.now(), problem)
        )
        if problem is not None and checkpoint.problem is None:  # the damage is news
            text = f"the checkpoint of step {step} ({checkpoint.url}) is damaged: {problem}"
            self._jobs.add_event(
                self._jobs.job(checkpoint.job_id),
                JobEvent(
                    checkpoint.job_id, self._clock.now(), str(EventReason.STATE_UNUSABLE), text
                ),
            )
        return self.checkpoint(checkpoint.job_id, step)

    def pin_checkpoint(self, ref: str, step: int, pinned: bool) -> TrackedCheckpoint:
        """Pin a checkpoint, so that retention keeps it, or unpin it.

        Raises NotFoundError, RefusedError ``checkpoint_damaged``, ``checkpoint_in_use``,
        ``input_in_use``.

        The pin is a file in storage, which the job's coordinator respects. New jobs rely on its
        copy in the database, which must therefore never show a pin that storage lacks. So a pin
        goes into storage first, and leaves the database first.
        """
        checkpoint = self.checkpoint(ref, step)
        if pinned and not _ask_storage(checkpoint, self._stored.pin):
            raise NotFoundError(
                "checkpoint_not_found",
                f"the checkpoint of step {step} is no longer in storage; retention has removed it",
            )
        if not pinned:
            # This refuses if another job still needs the checkpoint.
            self._references.begin_unpin(checkpoint)
            _ask_storage(checkpoint, self._stored.unpin)
        was_pinned = checkpoint.pinned_at is not None
        if pinned != was_pinned:
            now = self._clock.now()
            if not self._store.save_pin(checkpoint.job_id, checkpoint.url, now if pinned else None):
                raise NotFoundError(
                    "checkpoint_not_found",
                    f"job {checkpoint.job_id} is being deleted, with its checkpoints",
                )
            text = "is pinned, so KeepStep will not remove it" if pinned else "is no longer pinned"
            self._jobs.add_event(
                self._jobs.job(checkpoint.job_id),
                JobEvent(
                    checkpoint.job_id,
                    now,
                    str(EventReason.REQUESTED),
                    f"the checkpoint of step {step} {text}",
                ),
            )
        return self.checkpoint(checkpoint.job_id, step)

    def checkpoint_archive(self, ref: str, step: int) -> tuple[TrackedCheckpoint, ArchiveStream]:
        """Return a checkpoint and its files as a tar.

        Raises NotFoundError, RefusedError ``checkpoint_damaged``.
        """
        checkpoint = self.checkpoint(ref, step)
        return checkpoint, _ask_storage(checkpoint, self._stored.archive)

    def export(self, ref: str, step: int, options: ExportOptions) -> ArchiveStream:
        """Return a model from a checkpoint as a tar.

        Raises NotFoundError, RefusedError ``export_not_possible``, and OSError.
        """
        checkpoint = self.checkpoint(ref, step)
        try:
            return stream_export(checkpoint.job_id, checkpoint.url, options)
        except ValueError as error:
            raise RefusedError("export_not_possible", escape_text(str(error))) from error

    def find_requested(self, request: CheckpointRequest) -> TrackedCheckpoint | None:
        """Return the checkpoint that fulfills a request; None if it is still to come.

        Raises NotFoundError, RefusedError ``job_not_running``, ``checkpoint_not_possible``.
        """
        job = self._jobs.job(request.job_id)
        newest, _ = self._jobs.queries.checkpoints(job.id, 1, None)
        for checkpoint in newest:
            # After a rollback, an unusable checkpoint from before may have a later step.
            is_usable = checkpoint.problem is None and not checkpoint.ruined
            if checkpoint.step >= request.step and (
                is_usable or checkpoint.committed_at > request.at
            ):
                return checkpoint
        events, _ = self._jobs.queries.events(job.id, EVENTS_SEARCHED, None, newest_first=True)
        for event in events:
            if event.at > request.at and event.reason == EventReason.CHECKPOINT_FAILED:
                text = f"{event.message.rstrip('.')}. The job keeps trying to save"
                raise RefusedError("checkpoint_not_possible", text)
        if job.attempt != request.attempt or job.state not in _STATES_THAT_SAVE:
            raise RefusedError(
                "job_not_running",
                f"job {job.id} left its nodes before it saved step {request.step}, and is "
                f"{job.state}; `keepstep job checkpoints {job.id}` lists what it has saved",
            )
        return None


def _ask_storage[T](checkpoint: TrackedCheckpoint, ask: Callable[[str], T]) -> T:
    """Call ``ask`` with the URL of a checkpoint.

    Raises RefusedError if the checkpoint is damaged.
    """
    try:
        return ask(checkpoint.url)
    except ValueError as error:
        raise RefusedError(
            "checkpoint_damaged",
            f"the checkpoint of step {checkpoint.step} cannot be read: {error}",
        ) from error
