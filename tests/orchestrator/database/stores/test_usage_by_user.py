"""Usage by user, which must outlive the jobs."""

from __future__ import annotations

import pytest

from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.placed_jobs import DONE, Placed, sheet


def test_a_deleted_job_stays_with_its_user(store: SqlStore) -> None:
    for job_id, user in {"job-a": "ada", "job-b": "ada", "job-c": "bob", "job-d": ""}.items():
        placed = Placed(store, job_id, user=user, labels={"user": "a label"})
        placed.report(sheet(productive=100), **DONE)
    store.delete_job("job-a")
    groups, _ = placed.costs().usage("user")
    assert {group.key: group.totals.held_s for group in groups} == pytest.approx({"ada": 200, "bob": 100, None: 100})
