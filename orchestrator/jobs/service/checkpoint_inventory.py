"""Updates the list of a job's checkpoints from storage, because some may have been written or
removed while no server ran.

Invariant: only what was listed before the folder was read is taken off the list, so a checkpoint
that is reported meanwhile stays.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from orchestrator.errors import Unavailable
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.storage.checkpoints import StoredCheckpoints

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
