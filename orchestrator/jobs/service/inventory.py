"""Updates the database with what storage knows about its jobs.

Checkpoints may have been written or removed while no server ran. A database that was restored from
a backup also lacks later attempts.

Invariant: only what was listed before the folder was read is taken off the list, so a checkpoint
that is reported meanwhile stays.
"""

import logging
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace

from keepstep.protocol.reasons import Reason
from keepstep.snapshot.checkpoint_format import PINNED
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.entities import Attempt, Job, JobEvent
from orchestrator.jobs.model.states import AWAITING_RESUME, Stop, StopCause
from orchestrator.jobs.rules.lifecycle.group_spec import build_storage_layout
from orchestrator.jobs.rules.lifecycle.lost_attempts import catch_up_job
from orchestrator.jobs.rules.lifecycle.stopping import begin_takedown
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from workers.storage.folders import open_folder
from workers.storage.records import read_outcome, read_owner

_log = logging.getLogger(__name__)


class InventoryUpdater:
    """Updates the list of a job's checkpoints from storage."""

    def __init__(
        self, store: SqlStore, stored: StoredCheckpoints, folder_of: Callable[[Job], str]
    ) -> None:
        self._store = store
        self._stored = stored
        self._folder_of = folder_of

    def refresh(self, job: Job) -> None:
        """Update the list of the job's checkpoints.

        Raises Unavailable if storage does not respond.
        """
        in_database = self._store.checkpoint_urls(job.id)
        # With ``expected``, a folder that looks unmounted raises Unavailable, so it cannot empty
        # the list.
        in_storage = self._stored.list_records(self._folder_of(job), expected=bool(in_database))
        # Skip unreadable manifests, and checkpoints that another job has written.
        own_records = {
            url: record
            for url, record in in_storage.items()
            if record is not None and record.job_id == job.id
        }
        # A rollback may mark a checkpoint as ruined after it was listed, so save those again.
        new = [
            record for url, record in own_records.items() if url not in in_database or record.ruined
        ]
        gone = in_database - in_storage.keys()
        if new or gone:
            self._store.relist(job.id, sorted(new, key=lambda record: record.committed_at), gone)

    def refresh_after_attempt(self, job_id: str) -> None:
        """Update the list after an attempt has ended.

        Logs errors instead of raising them: the job has ended in any case.
        """
        try:
            job = self._store.job(job_id)
            if job is not None:
                self.refresh(job)
        except Unavailable as error:
            _log.warning(
                "the job's list of checkpoints may be out of date: %s", error, extra={"job": job_id}
            )
        except Exception:
            _log.exception("its list of checkpoints may be old", extra={"job": job_id})


JOBS_PER_PAGE = 500
NO_FOLDER = (
    "`keepstep db restore` suspended the job, because its folder is gone. "
    "Was it deleted after the backup?"
)


@dataclass
class BackupReconciliation:
    """The result of updating a restored database from storage, as job ids.

    ``continuing``: the next server runs them. ``missing``: their folders are gone. ``unknown``:
    they have a folder in the server's storage, but are not in the backup. ``unreadable``: why their
    checkpoints and pins could not be updated.
    """

    continuing: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    unreadable: dict[str, str] = field(default_factory=dict)


def update_from_storage(store: SqlStore, storage: str, fence: int) -> BackupReconciliation:
    """Update the attempts, checkpoints and pins of all jobs, and return what we have found.

    Jobs may have gone on after the backup, and their folders show how far. No server may use
    ``store``. ``fence``: the number of its lease. Raises the errors of storage.
    """
    layout = build_storage_layout(storage)
    result = BackupReconciliation()
    inventory = InventoryUpdater(store, StoredCheckpoints(), layout.folder_of)
    unknown_ids = set(open_folder(layout.jobs).folders())
    _, attempts = store.open_jobs()
    for job in list_all_jobs(store):
        unknown_ids.discard(job.id)
        url = layout.folder_of(job)
        # A job that has never started has no folder to lose.
        is_missing = job.started_at is not None and not open_folder(url).exists()
        if not job.state.final:
            job = _account_for_attempts(store, job, attempts.get(job.id), url, fence)
            should_run = job.stop_cause not in (StopCause.CANCEL, *AWAITING_RESUME)
            # A job that has lost its folder must not silently train from zero again.
            if is_missing and should_run:
                store.save_intent(
                    job.with_stop(Stop(StopCause.SUSPEND)),
                    JobEvent(job.id, time.time(), Reason.STOPPING, NO_FOLDER),
                )
            elif should_run and read_outcome(url, job.id) is None:
                # It has not left a final outcome in its folder, so the next server runs it.
                result.continuing.append(job.id)
        if is_missing:
            result.missing.append(job.id)
            continue
        try:
            # List the checkpoints that storage has now. A file in each one says whether it is
            # pinned.
            inventory.refresh(job)
            for checkpoint in store.checkpoint_urls(job.id):
                is_pinned = open_folder(checkpoint).size(PINNED) is not None
                store.save_pin(job.id, checkpoint, time.time() if is_pinned else None)
        except (Unavailable, OSError) as error:
            # A job can cause this, and must not prevent the restore of all others.
            result.unreadable[job.id] = str(error)
    return replace(result, unknown=sorted(unknown_ids))


def forget_other_jobs(store: SqlStore, kept_ids: Collection[str]) -> None:
    """Remove jobs from the database whose folders were deleted while no server ran."""
    for job in list_all_jobs(store):
        if job.id not in kept_ids:
            store.delete_job(job.id)


def list_all_jobs(store: SqlStore) -> list[Job]:
    jobs, after = store.jobs(None, {}, JOBS_PER_PAGE, None)
    while after is not None:
        more, after = store.jobs(None, {}, JOBS_PER_PAGE, after)
        jobs += more
    return jobs


def _account_for_attempts(
    store: SqlStore, job: Job, attempt: Attempt | None, url: str, fence: int
) -> Job:
    """Advance a job past the attempts that ran after the backup, and return it.

    ``attempt`` is the job's open attempt in the backup, if any. The owner record, a file in the
    job's folder at ``url``, names the newest attempt that has really run. If the backup's attempt
    is still the newest and looks live, we mark it as stopped on purpose, as `keepstep down` does.
    Then its end costs no restart budget.
    """
    owner = read_owner(url)
    if owner and owner.job_id == job.id:
        # One step ends the backup's attempt, and another adds the newest one as lost.
        while update := catch_up_job(job, attempt, owner.attempt, owner.generation, time.time()):
            job = store.save_update(update, fence)
            attempt = update.attempt
    if attempt is None:
        return job
    takedown = begin_takedown(job, attempt, time.time())
    return job if takedown is None else store.save_update(takedown, fence)
