"""Deletes ended jobs after ``keep_days``, and code bundles that no job uses.

Also finishes interrupted deletions.

- Whatever fails is tried again every ``INTERVAL_S``.
- Jobs are deleted like with ``keepstep job delete``, so a pinned checkpoint or a reference keeps a
  job.
- A bundle stays for ``UNUSED_S`` after its last upload or check, because its job may not be
  submitted yet.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import AbstractContextManager

from orchestrator.clock import WallClock
from orchestrator.errors import NotFoundError, RefusedError, Unavailable, UnreadableRecordError
from orchestrator.jobs.service.deletion import DeletionService
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.records import DAY
from orchestrator.storage.bundles import BundleStore
from workers.system.background import background_loop

_log = logging.getLogger(__name__)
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
