"""Notifications and their targets in both databases."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from sqlalchemy import Engine

from orchestrator.accounts.model import Project
from orchestrator.database.engine import write_transaction
from orchestrator.errors import VersionConflictError
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.records import DAY
from orchestrator.notifications.rules import Notification, NotificationTarget
from orchestrator.notifications.store import add_notifications
from tests.orchestrator.database.values import FENCE, T0, full_step, new_job, submitted
from tests.orchestrator.nodes.fleet import plan_needing_action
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


@pytest.fixture
def used_nodes(store: SqlStore) -> None:
    """A job of the project `ran` has used gpu-01, and has failed on gpu-07."""
    add_targets(store, "*", "ran", "idle")
    job = new_job(project="ran")
    step = full_step(store.add_job(job, submitted(job), None, "")[0])
    store.save_update(replace(step, attempt=replace(step.attempt, nodes=(NodePlace(0, "ab12", "gpu-01"),))), FENCE)


@pytest.mark.usefixtures("used_nodes")
@pytest.mark.parametrize(("at", "also"), [(T0 + 60, {"ran": ["gpu-01", "gpu-07"]}), (T0 + DAY, {})])
def test_a_node_concerns_the_projects_that_have_just_used_it(store: SqlStore, at: float, also: dict[str, list[str]]) -> None:
    store.nodes.save(plan_needing_action("gpu-01", "gpu-02", "gpu-07", at=at), FENCE)
    assert received(store) == {"*": ["gpu-01", "gpu-02", "gpu-07"]} | also


@pytest.mark.usefixtures("used_nodes")
def test_a_target_learns_only_the_names_of_its_own_jobs(store: SqlStore) -> None:
    other = replace(new_job(2, project="idle"), name="secret")
    store.save_update(replace(full_step(store.add_job(other, submitted(other), None, "")[0]), checkpoints=()), FENCE)
    store.nodes.save(plan_needing_action("gpu-07", at=T0 + 60), FENCE)
    texts = {target.name: store.outbox.pending(target)[0].text for target in store.outbox.targets()}
    assert {name: "secret" in text for name, text in texts.items()} == {"*": True, "idle": True, "ran": False}


def test_a_project_takes_its_targets_along(store: SqlStore, engine: Engine) -> None:
    add_targets(store, "*", "a")
    with write_transaction(engine) as connection:
        add_notifications(connection, [Notification(T0, "CostWarning", "", project="a")])
    assert sorted(store.outbox.waiting().values()) == [1, 1]
    store.projects.remove("a")
    assert received(store) == {"*": ["CostWarning"]}
    assert store.outbox.waiting() == {}
