"""Deletes ended jobs, on request or after ``keep_days``, and code bundles that no job uses.

- Retention deletes jobs like ``keepstep job delete``, so a pinned checkpoint or a reference keeps a
  job. It also finishes interrupted deletions.
- Whatever fails is tried again every ``INTERVAL_S``.
- A bundle stays for ``UNUSED_S`` after its last upload or check, because its job may not be
  submitted yet.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager

from keepstep.common.formatting import format_quantity
from keepstep.protocol.reasons import EventReason, Reason
from orchestrator.accounts.model import AuditRecord
from orchestrator.accounts.principal import SERVER, ScopedService
from orchestrator.clock import WallClock
from orchestrator.errors import NotFoundError, RefusedError, Unavailable, UnreadableRecordError
from orchestrator.event_log import log_events
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.rules.lifecycle.allowed_requests import JobVerb
from orchestrator.jobs.service.inventory import InventoryUpdater
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.service import JobService, format_labels, require_verb_allowed
from orchestrator.jobs.service.storage_use import StorageUseService
from orchestrator.jobs.spec.job_spec import JOB_ID
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.records import DAY
from orchestrator.storage.bundles import BundleStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from workers.system.background import background_loop

_log = logging.getLogger(__name__)


class DeletionService(ScopedService):
    """Removes a job from storage and the database, unless something still needs it.

    ``folder_of`` returns the URL of a job's folder.
    """

    def __init__(
        self,
        jobs: JobService,
        references: DataReferences,
        store: SqlStore,
        clock: WallClock,
        stored: StoredCheckpoints,
        folder_of: Callable[[Job], str],
        inventory: InventoryUpdater,
        storage_use: StorageUseService,
    ) -> None:
        self._inventory = inventory
        self._storage_use = storage_use
        self._jobs = jobs
        self._references = references
        self._store = store
        self._clock = clock
        self._stored = stored
        self._folder_of = folder_of

    def delete(self, job_id: str, why: str = "a user deleted the job") -> None:
        """Delete an ended job with its checkpoints, logs and history.

        If this fails midway, ``RetentionLoop`` finishes it.

        ``why`` goes to the server's log, and to the audit log if the server itself deletes the job.

        Raises NotFoundError, RefusedError ``id_needed``, ``job_not_final``, ``job_not_removed``,
        ``checkpoint_pinned``, ``checkpoint_in_use``, ``input_in_use``.
        """
        job = self._find_ended(job_id)
        # This refuses if other jobs need the data. Otherwise it marks the job, so that no new job
        # can rely on it, and an interrupted deletion is finished later.
        self._references.begin_job_deletion(job.id, self._clock.now())
        self._remove_folder(job)
        self._store.delete_job(job.id)
        self._record_deletion(job, why)

    def delete_checkpoints(self, job_id: str) -> None:
        """Delete an ended job's checkpoints, except pinned ones. All else stays.

        Raises like ``delete``.
        """
        job = self._find_ended(job_id)
        self._inventory.refresh(job)
        urls = self._references.begin_checkpoint_deletion(job.id)
        try:
            self._stored.remove(self._folder_of(job), urls)
        finally:
            self._inventory.refresh(job)
        if urls:
            text = f"a user deleted {format_quantity(len(urls), 'checkpoint')}"
            event = JobEvent(job.id, self._clock.now(), str(EventReason.REQUESTED), text)
            self._jobs.add_event(self._jobs.job(job.id), event)
        self._storage_use.measure(job)

    def _find_ended(self, job_id: str) -> Job:
        """Return a job that no node writes to any more."""
        if not JOB_ID.fullmatch(job_id):
            raise RefusedError(
                "id_needed",
                f"{job_id!r} is not a job id; deletion is final, so it needs the id; "
                "run `keepstep ls` to see it",
            )
        job = self._jobs.job(job_id)
        require_verb_allowed(JobVerb.DELETE, job)
        newest = self._jobs.queries.attempt(job.id, job.attempt)
        if newest is not None and newest.state is not AttemptState.ENDED:
            text = f"KeepStep is still cleaning up after job {job.id}; try again in a moment"
            raise RefusedError("job_not_removed", text)
        return job

    def delete_labeled(self, labels: dict[str, str], project: str) -> list[str]:
        """Delete all jobs with these labels, newest first, and return their ids.

        If one is active, delete none. Stop at the first job that must stay. Raises like ``delete``
        and ``JobService.find_labeled_project``.
        """
        project = self._jobs.find_labeled_project(labels, project)
        first_jobs, _ = self._jobs.queries.jobs(
            None, labels, 1, None, active_first=True, project=project
        )
        for job in first_jobs:
            require_verb_allowed(JobVerb.DELETE, job)
        deleted_ids = []
        try:
            # Always ask for the first page, because the jobs of the previous one are gone.
            while page := self._jobs.queries.jobs(None, labels, 100, None, project=project)[0]:
                for job in page:
                    self.delete(job.id)
                    deleted_ids.append(job.id)
        finally:  # each deletion has made its job the subject of the audit entry
            detail = f"deleted {len(deleted_ids)} jobs"
            self.principal.audit(target=format_labels(labels), detail=detail)
        return deleted_ids

    def _remove_folder(self, job: Job) -> None:
        """Remove a job's folder. If storage fails, tell the user in an event and raise."""
        try:
            self._stored.remove_folder(self._folder_of(job))
        except Unavailable as error:
            text = f"its folder cannot be removed: {error}; KeepStep tries again every 10 minutes"
            if job.deleting_at is None:  # only at the first try, not at each retry
                self._jobs.add_event(
                    job, JobEvent(job.id, self._clock.now(), str(Reason.NEEDS_ACTION), text)
                )
            raise Unavailable(f"job {job.id} is not deleted yet: {text}") from error

    def _record_deletion(self, job: Job, why: str) -> None:
        """Write a finished deletion to the audit log and the server's log."""
        self.principal.audit(detail=f"its name was {job.name!r}")
        if self.principal == SERVER:  # no request is under way that would write the record
            self._store.audit.add(
                AuditRecord(
                    self._clock.now(),
                    SERVER.user,
                    str(EventReason.REQUESTED),
                    job.id,
                    job.project,
                    detail=why,
                )
            )
        log_events(
            JobEvent(
                job.id,
                self._clock.now(),
                str(EventReason.REQUESTED),
                f"{why}; its checkpoints, logs and history are gone",
            )
        )


INTERVAL_S = 600.0
UNUSED_S = 24 * 3600.0


class RetentionLoop:
    """Deletes old jobs and unused bundles.

    ``keep_days``: None keeps ended jobs forever.
    """

    def __init__(
        self,
        deletion: DeletionService,
        store: SqlStore,
        bundles: BundleStore,
        clock: WallClock,
        keep_days: float | None,
    ) -> None:
        self._deletion = deletion
        self._store = store
        self._bundles = bundles
        self._clock = clock
        self._keep_days = keep_days
        self._stopping = threading.Event()

    def once(self) -> None:
        """Delete everything that is due. Raises Unavailable, OSError."""
        # Our steady clock does not follow a corrected system clock. Take the earlier of the two, so
        # that new jobs never count as old.
        now = min(self._clock.now(), time.time())
        self._delete_jobs(self._store.being_deleted(), "its deletion was interrupted")
        if self._keep_days is not None:
            expired_ids = self._store.ended_before(now - self._keep_days * DAY)
            self._delete_jobs(expired_ids, f"it ended more than {self._keep_days:g} days ago")
        self._remove_unused_bundles(untouched_since=now - UNUSED_S)

    def _remove_unused_bundles(self, untouched_since: float) -> None:
        """Remove unneeded bundles and partial files that are untouched since a Unix time."""
        self._bundles.remove_parts(untouched_since)
        # List the old bundles first, and then what jobs need. A job that is submitted after that
        # resets the age of its bundle, so ``remove_older`` spares that bundle.
        old_bundles = self._bundles.older_than(untouched_since)
        if not old_bundles:
            return
        list_needed = self._store.references.list_needed_bundles
        for sha in sorted(old_bundles - list_needed()):
            # Ask again for each bundle, because storage may have refused to reset the age for a
            # new job.
            if sha not in list_needed() and self._bundles.remove_older(sha, untouched_since):
                self._store.projects.forget(sha)
                _log.info("removed bundle %s, which no job uses", sha)

    def _delete_jobs(self, ids: list[str], why: str) -> None:
        for job_id in ids:
            if self._stopping.is_set():
                return
            try:
                self._deletion.delete(job_id, why)
            except NotFoundError:  # someone else has just deleted it
                pass
            except (RefusedError, UnreadableRecordError) as error:
                _log.info("not deleted yet: %s", error, extra={"job": job_id})
            except Unavailable as error:
                _log.warning("%s", error, extra={"job": job_id})

    def running(self, wait_s: float) -> AbstractContextManager[None]:
        """Clean up in a thread until the context ends. Then wait up to ``wait_s`` for it."""
        return background_loop("retention", self._run, self._stopping.set, wait_s)

    def _run(self) -> None:
        while not self._stopping.wait(INTERVAL_S):
            try:
                self.once()
            except (Unavailable, OSError) as error:
                _log.warning(
                    "deleting old jobs and bundles failed; KeepStep tries again in 10 minutes: %s",
                    error,
                )
            except Exception:
                _log.exception(
                    "deleting old jobs and bundles failed; KeepStep tries again in 10 minutes"
                )
