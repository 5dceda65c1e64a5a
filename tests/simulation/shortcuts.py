"""Compares the shortcuts of the control loop with the full rules, and with a read of all rows."""

from dataclasses import replace

import pytest
from sqlalchemy import select

from orchestrator.database.rows import decode_readable_rows
from orchestrator.database.tables import ATTEMPTS, JOBS
from orchestrator.jobs.loop import reconciler
from orchestrator.jobs.model.actions import ReconcilePlan
from orchestrator.jobs.model.entities import Attempt, ClusterView, Job
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.rules import plan
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.rules.plan import plan_jobs
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.scheduling.rules import grants
from tests.simulation.checks import Violation

_open_jobs = SqlStore.open_jobs


def check_shortcuts(patch: pytest.MonkeyPatch) -> None:
    """Check each pass from now on."""
    patch.setattr(reconciler, "plan_jobs", checked_plan)
    patch.setattr(SqlStore, "open_jobs", checked_read)


def checked_plan(world: ClusterView, now: float, roots: StorageLayout) -> ReconcilePlan:
    short = plan_jobs(world, now, roots)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(grants, "_is_undisturbed", lambda *_: False)
        patch.setattr(plan, "_only_waits", lambda *_: False)
        full = plan_jobs(world, now, roots)
    decided = {step.job.id for step in short.updates}
    full = replace(full, updates=tuple(step for step in full.updates if step.job.id in decided or step.changed or step.actions))
    if short != full:
        raise Violation(f"shortcuts decide as the full rules do: {[step for step in full.updates if step not in short.updates] or short}")
    return short


def checked_read(store: SqlStore) -> tuple[list[Job], dict[str, Attempt]]:
    found = _open_jobs(store)
    attempts = {(one.job_id, one.number): one for one in decode_readable_rows(Attempt, ATTEMPTS, store._rows(select(ATTEMPTS)))}
    live = {one.job_id for one in attempts.values() if one.state is not AttemptState.ENDED}
    jobs = decode_readable_rows(Job, JOBS, store._rows(select(JOBS).order_by(JOBS.c.created_at, JOBS.c.id)))
    jobs = [job for job in jobs if job.id in live or not job.state.final]
    stored = jobs, {job.id: attempts[job.id, job.attempt] for job in jobs if (job.id, job.attempt) in attempts}
    if found != stored and repr(found) != repr(stored):  # NaN differs from itself
        raise Violation(f"the loop sees what is stored: {found} instead of {stored}")
    return found
