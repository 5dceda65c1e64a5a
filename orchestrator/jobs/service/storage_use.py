"""Measures what the jobs hold in storage, and answers from those measurements.

A walk of all folders would take far too long for a request, so a thread does it in between.
"""

import logging
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager

from orchestrator.accounts.principal import ScopedService
from orchestrator.clock import WallClock
from orchestrator.errors import Unavailable, UnreadableRecordError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.storage_use import FolderSize, JobFilter, StoredJob
from orchestrator.jobs.store.folder_sizes import ACTIVE_EVERY_S
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from workers.system.background import background_loop

_log = logging.getLogger(__name__)
PASS_S = 20.0


class StorageUseService(ScopedService):
    """``folder_of`` returns the URL of a job's folder. Methods raise Unavailable."""

    def __init__(
        self,
        store: SqlStore,
        clock: WallClock,
        stored: StoredCheckpoints,
        folder_of: Callable[[Job], str],
    ) -> None:
        self._store = store
        self._clock = clock
        self._stored = stored
        self._folder_of = folder_of
        self._retry_at: dict[str, float] = {}  # by job id

    def list_jobs(self, wanted: JobFilter) -> list[StoredJob]:
        """Return the jobs with their sizes, the largest first."""
        return self._store.folder_sizes.list_jobs(wanted, self.principal)

    def measure(self, job: Job) -> None:
        began_at = self._clock.now()
        size = FolderSize(*self._stored.measure_folder(self._folder_of(job)))
        self._store.folder_sizes.save(job.id, size, began_at)

    def measure_outdated(self, is_stopping: Callable[[], bool] = lambda: False) -> None:
        """Measure all folders that are due. One that cannot be read waits for a while."""
        now = self._clock.now()
        for job_id in self._store.folder_sizes.list_outdated(now):
            if is_stopping():
                return
            try:
                if self._retry_at.get(job_id, 0) <= now and (job := self._store.job(job_id)):
                    self.measure(job)
            except (Unavailable, UnreadableRecordError) as error:
                self._retry_at[job_id] = now + ACTIVE_EVERY_S
                _log.debug("its folder cannot be measured: %s", error, extra={"job": job_id})

    def measuring(self, wait_s: float) -> AbstractContextManager[None]:
        """Measure in a thread until the context ends. Then wait up to ``wait_s`` for it."""
        stopping = threading.Event()

        def run() -> None:
            while not stopping.wait(PASS_S):
                try:
                    self.measure_outdated(stopping.is_set)
                except Unavailable:  # the control loop reports an outage of the database
                    pass
                except Exception:
                    _log.exception("measuring the jobs' folders failed")

        return background_loop("storage-use", run, stopping.set, wait_s)
