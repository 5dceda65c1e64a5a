"""The events that a job keeps."""

from orchestrator.database.statements import KEPT_COMMIT_EVENTS
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator import make


def test_a_job_keeps_only_its_newest_events_about_commits(store: SqlStore) -> None:
    for name, commits in (("short", 2), ("long", KEPT_COMMIT_EVENTS + 2)):
        job = make.job(JobState.RUNNING, f"job-{name}")
        store.add_job(job, JobEvent(job.id, 1.0, "Submitted", ""), None, "")
        store.save_update(
            JobUpdate(job, None, tuple(JobEvent(job.id, 2.0, "CheckpointCommitted", f"{name} {n}") for n in range(commits))), 0
        )
    kept = {name: [event.message for event in store.events(f"job-{name}", 2 * KEPT_COMMIT_EVENTS, None)[0]] for name in ("short", "long")}
    assert kept["short"] == ["", "short 0", "short 1"]
    assert kept["long"] == ["", *(f"long {n}" for n in range(2, KEPT_COMMIT_EVENTS + 2))]
