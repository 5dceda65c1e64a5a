"""Brings the database from a backup up to date with storage, which knows what the jobs
did since.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field, replace

from keepstep.reasons import Reason
from keepstep.snapshot.formats.checkpoint_format import PINNED
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.storage.checkpoints import StoredCheckpoints
from orchestrator.core.lifecycle.backup_recovery import catch_up_job
from orchestrator.core.lifecycle.group_spec import build_storage_layout, storage_url
from orchestrator.core.lifecycle.transitions import begin_takedown
from orchestrator.core.model.entities import Attempt, Job, JobEvent
from orchestrator.core.model.states import DesiredJobState
from orchestrator.errors import Unavailable
from orchestrator.services.jobs.checkpoint_inventory import InventoryUpdater
from workers.storage.folders import open_folder
from workers.storage.outcome import read_outcome
from workers.storage.owner import read_owner

PAGE = 500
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
    """Update the attempts, checkpoints and pins of all jobs.

    No server may use ``store``. Raises the errors of storage.
    """
    places, found = build_storage_layout(storage), BackupReconciliation()
    inventory = InventoryUpdater(
        store, StoredCheckpoints(), lambda job: storage_url(job.id, job.spec, places)
    )
    unknown = set(open_folder(places.jobs).folders())
    attempts = store.open_jobs()[1]
    for job in _all_jobs(store):
        unknown.discard(job.id)
        url = storage_url(job.id, job.spec, places)
        is_missing = job.started_at is not None and not open_folder(url).exists()
        if not job.state.final:
            job = _account_for_attempts(store, job, attempts.get(job.id), url, fence)
            # It must not train again from zero by itself.
            if is_missing and job.desired is DesiredJobState.RUN:
                store.save_intent(
                    replace(job, desired=DesiredJobState.SUSPEND),
                    JobEvent(job.id, time.time(), Reason.SUSPEND_REQUESTED, NO_FOLDER),
                )
            elif job.desired is DesiredJobState.RUN and read_outcome(url, job.id) is None:
                found.continuing.append(job.id)
        if is_missing:
            found.missing.append(job.id)
            continue
        try:
            inventory.refresh(job)
            for checkpoint in store.checkpoint_urls(job.id):
                store.save_pin(
                    job.id,
                    checkpoint,
                    None if open_folder(checkpoint).size(PINNED) is None else time.time(),
                )
        except (Unavailable, OSError) as error:
            # A job can cause this, and must not prevent the restore of all others.
            found.unreadable[job.id] = str(error)
    return replace(found, unknown=sorted(unknown))


def _all_jobs(store: SqlStore, member_of: str = "") -> list[Job]:
    """Return members in place of their sets, which have no folders."""
    jobs, after = store.jobs(None, {}, PAGE, None, member_of=member_of)
    while after is not None:
        more, after = store.jobs(None, {}, PAGE, after, member_of=member_of)
        jobs += more
    return [each for job in jobs for each in (_all_jobs(store, job.id) if job.set_state else [job])]


def _account_for_attempts(
    store: SqlStore, job: Job, attempt: Attempt | None, url: str, fence: int
) -> Job:
    """Skip the attempts since the backup.

    If there were none, let the last one end as for `keepstep down`, which costs no budget.
    """
    owner = read_owner(url)
    while (
        owner
        and owner.job_id == job.id
        and (step := catch_up_job(job, attempt, owner.attempt, owner.generation, time.time()))
    ):
        job = store.save_step(step, fence)
        attempt = step.attempt
    if attempt is not None and (step := begin_takedown(job, attempt, time.time())) is not None:
        job = store.save_step(step, fence)
    return job
