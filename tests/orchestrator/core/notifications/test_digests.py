"""One outage sends one message."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.core.actions import JobUpdate
from orchestrator.core.model.entities import JobEvent, SaveBacklog, SaveLag, SaveTier
from orchestrator.core.nodes.records import NodeEventRecord
from orchestrator.core.notifications.digests import plan_digests
from orchestrator.core.notifications.messages import Notification, build_job_notifications, build_node_notifications
from orchestrator.core.notifications.receivers import DeliveryHealth, DeliveryResult
from tests.orchestrator.decisions import running


def node(at: int, number: int = 0, event: str = "NodeLost") -> Notification:
    return build_node_notifications([NodeEventRecord(f"n{number}", at, event, "")])[0]


def job(at: int, event: str, number: int = 0, overdue_since: float | None = None) -> Notification:
    backlog = SaveBacklog({SaveTier.CHECKPOINTS: SaveLag(is_overdue=overdue_since is not None)}, overdue_since=overdue_since)
    return build_job_notifications(JobUpdate(running(id=f"job-{number}", backlog=backlog), None, (JobEvent("", at, event, ""),)))[0]


@pytest.mark.parametrize(
    ("notifications", "messages"),
    [
        pytest.param([node(n, n) for n in range(14)], [(50, "NodeLost", 14)], id="a switch"),
        pytest.param([node(at) for at in range(0, 9000, 100)], [(30, "NodeLost", 1)], id="a node flaps"),
        pytest.param([node(0), node(100, 1), node(900, 2)], [(30, "NodeLost", 1), (1830, "NodeLost", 2)], id="latecomers"),
        pytest.param([node(20 * n, n) for n in range(20)], [(300, "NodeLost", 16), (2100, "NodeLost", 4)], id="no endless wait"),
        pytest.param(
            [job(at + 4 * n, event, n, 1) for at, event in ((0, "SavingOverdue"), (900, "LongPause")) for n in range(50)],
            [(230, "SavingOverdue", 50)],
            id="storage",
        ),
        pytest.param(
            [job(0, "SavingOverdue", 0, 1), job(900, "LongPause")], [(30, "SavingOverdue", 1), (1830, "LongPause", 1)], id="another outage"
        ),
        pytest.param([job(at, "Diverged") for at in (0, 0, 500, 22000)], [(0, "Diverged", 1), (22000, "Diverged", 1)], id="alarms repeat"),
        pytest.param([job(0, "ReplicasDiffer", n) for n in (0, 1)], [(0, "ReplicasDiffer", 1)] * 2, id="no job silences another"),
        pytest.param(
            [job(0, "Slowdown"), Notification(0, "JobFailed", "")], [(0, "JobFailed", 1), (30, "Slowdown", 1)], id="ends never wait"
        ),
        pytest.param(
            [node(0, 0, "NodeCordoned"), node(0, 1, "NodeCordoned"), node(0, 0, "NodeUncordoned"), node(0, 0, "NodeCordoned")],
            [(0, "NodeCordoned", 2), (0, "NodeUncordoned", 1), (0, "NodeCordoned", 1)],
            id="cordons keep their order",
        ),
    ],
)
def test_messages(notifications: list[Notification], messages: list[tuple[int, str, int]]) -> None:
    left, health, sent = {n: replace(notification, id=n) for n, notification in enumerate(notifications)}, DeliveryHealth(), []
    for now in range(0, 23000, 10):
        digests, done = plan_digests([notification for notification in left.values() if notification.at <= now], health.heard, now)
        for digest in digests:
            sent.append((now, digest.notification.event, 1 + len(digest.notification.others)))
            health = DeliveryResult(now).added_to(health, digest.keys)
            done += digest.parts
        for notification in done:
            del left[notification.id]
    assert (sent, left) == (messages, {})


def test_a_rollback_that_has_not_helped_is_news() -> None:
    (rollback,) = build_job_notifications(
        JobUpdate(running(id="job-0"), None, (JobEvent("", 0, "Diverged", ""), JobEvent("", 0, "Failure", "")))
    )
    assert rollback.episode != job(60, "Diverged").episode
