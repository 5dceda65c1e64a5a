"""Notifications and their targets in both databases."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from sqlalchemy import Engine

from orchestrator.accounts.model.projects import Project
from orchestrator.database.engine import write_transaction
from orchestrator.errors import VersionConflictError
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.records import DAY, NodeEventRecord
from orchestrator.nodes.rules.plan import NodePlan
from orchestrator.notifications.rules.messages import Notification
from orchestrator.notifications.rules.targets import NotificationTarget
from orchestrator.notifications.store import add_notifications
from tests.orchestrator.database.values import FENCE, T0, full_step, new_job, submitted
from workers.contract.messages import NodePlace


def add_targets(store: SqlStore, *projects: str) -> None:
    for project in projects:
        store.projects.save(Project(project.replace("*", "other")), ())
        store.outbox.add_target(NotificationTarget(project, project, (), "https", "sealed", T0))


def received(store: SqlStore) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for target in store.outbox.targets():
        for notification in store.outbox.pending(target):
            found.setdefault(target.name, []).append(notification.node or notification.event)
            store.outbox.save_try(target, [notification])
    return found


def test_a_notification_is_saved_with_its_cause(store: SqlStore, open_store: Callable[[], SqlStore]) -> None:
    add_targets(store, "a", "b")
    job = new_job(project="a")
    failing = JobDecision(store.add_job(job, submitted(job), None, "")[0], None, T0)
    failing.set_job_state(JobState.FAILED, "UserError", "")
    store.save_update(failing.build_update(), FENCE)
    with pytest.raises(VersionConflictError):
        store.save_update(failing.build_update(), FENCE)
    assert received(open_store()) == {"a": ["JobFailed"]}


def test_a_node_concerns_the_projects_that_used_it(store: SqlStore) -> None:
    add_targets(store, "*", "ran", "idle")
    job = new_job(project="ran")
    step = full_step(store.add_job(job, submitted(job), None, "")[0])  # its incident blames gpu-07
    store.save_update(replace(step, attempt=replace(step.attempt, nodes=(NodePlace(0, "ab12", "gpu-01"),))), FENCE)

    def lose(at: float) -> dict[str, list[str]]:
        store.nodes.save(NodePlan(events=[NodeEventRecord(name, at, "NodeLost", "") for name in ("gpu-01", "gpu-02", "gpu-07")]), FENCE)
        return received(store)

    assert lose(T0 + 60) == {"*": ["gpu-01", "gpu-02", "gpu-07"], "ran": ["gpu-01", "gpu-07"]}
    assert lose(T0 + 2 * DAY).keys() == {"*"}


def test_a_project_takes_its_targets_along(store: SqlStore, engine: Engine) -> None:
    add_targets(store, "*", "a")
    with write_transaction(engine) as connection:
        add_notifications(connection, [Notification(T0, "CostWarning", "", project="a")])
    assert sorted(store.outbox.waiting().values()) == [1, 1]
    store.projects.remove("a")
    assert received(store) == {"*": ["CostWarning"]}
    assert store.outbox.waiting() == {}
