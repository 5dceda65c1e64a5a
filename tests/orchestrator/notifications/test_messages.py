"""What is reported, to whom, and when a pause counts as long."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import ClusterView, JobEvent
from orchestrator.jobs.model.states import JobState, Stop, StopCause
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.rules.lifecycle.pauses import watch_pause
from orchestrator.jobs.rules.plan import plan_jobs
from orchestrator.notifications.rules import NoticeEvent, Notification, NotificationTarget, build_job_notifications, url_problem
from tests.orchestrator.database.values import incident
from tests.orchestrator.decisions import running
from tests.orchestrator.make import NOW, ROOTS, attempt, group_view, node
from workers.contract.messages import GroupPhase

RECOVERING = {"state": JobState.RECOVERING, "reason": "Recovering"}
QUEUED = {"state": JobState.PENDING, "reason": "WaitingForNodes"}
NO_STORAGE = {"reason": "StorageUnavailable"}
BUSY = {"event": True}


@pytest.mark.parametrize(
    ("state", "reason", "events"),
    [(JobState.SUCCEEDED, "Completed", ["JobSucceeded"]), (JobState.FAILED, "UserError", ["JobFailed"]), (JobState.RUNNING, "Other", [])],
)
def test_an_end_is_reported_once_and_without_the_output(state: JobState, reason: str, events: list[str]) -> None:
    decision = JobDecision(running(project="vision"), None, NOW)
    decision.set_job_state(state, reason, "private output")
    notifications = build_job_notifications(decision.build_update())
    assert [(notification.event, notification.project, "private" in notification.text) for notification in notifications] == [
        (e, "vision", False) for e in events
    ]
    assert build_job_notifications(JobUpdate(decision.job, None)) == []


@pytest.mark.parametrize(
    ("facts_by_minute", "reported_minutes"),
    [
        pytest.param({0: RECOVERING, 9: RECOVERING, 10: RECOVERING, 11: RECOVERING, 200: RECOVERING}, [10], id="once per pause"),
        pytest.param({0: {"unreachable_since": NOW}, 10: {"unreachable_since": NOW}}, [10], id="unreachable"),
        pytest.param({0: RECOVERING, 10: QUEUED | {"open_incidents": (incident(running()),)}}, [10], id="no nodes after a failure"),
        pytest.param({0: RECOVERING, 4: RECOVERING | {"step": 3}, 5: {"step": 3}, 10: {"step": 3}}, [10], id="no step after a restore"),
        pytest.param({0: RECOVERING, 5: {"step": 6}, 10: RECOVERING | {"step": 6}}, [], id="a step ends the pause"),
        pytest.param({0: RECOVERING | {"step": None}, 1: {"step": None}, 30: {"step": None}}, [], id="a script without steps"),
        pytest.param({0: BUSY | {"step": None}, 30: {"step": None}}, [], id="busy without steps"),
        pytest.param({0: BUSY, 1: {"step": 6}, 30: {"step": 6}}, [], id="a short evaluation"),
        pytest.param({0: BUSY, 10: {}}, [10], id="a long evaluation"),
        pytest.param({m: BUSY | {"longest_pause": 900.0} for m in (0, 29, 30)}, [30], id="a job whose pauses are usually long"),
        pytest.param({0: NO_STORAGE, 10: NO_STORAGE, 99: NO_STORAGE}, [10], id="no storage for the last save"),
        pytest.param({0: NO_STORAGE, 10: NO_STORAGE | {"stop": Stop(StopCause.SUSPEND)}}, [10], id="no storage for a suspend"),
        pytest.param({0: QUEUED, 99: QUEUED}, [], id="in the queue"),
        pytest.param({0: RECOVERING, 10: RECOVERING | {"stop": Stop(StopCause.SUSPEND)}}, [], id="suspended"),
        pytest.param({0: RECOVERING, 10: RECOVERING | {"stop": Stop(StopCause.TAKEDOWN)}}, [], id="taken down"),
        pytest.param(
            {0: RECOVERING, 10: RECOVERING, 11: {"step": 6}, 12: RECOVERING, 69: RECOVERING, 70: RECOVERING}, [10, 70], id="one per hour"
        ),
    ],
)
def test_a_long_pause_in_training_is_reported_at_most_once_an_hour(
    facts_by_minute: dict[int, dict[str, Any]], reported_minutes: list[int]
) -> None:
    usual, found = running(step=5, message="private output"), []
    pause = usual.pause
    for minute, facts in facts_by_minute.items():
        job = replace(usual, pause=pause, **{name: value for name, value in facts.items() if name != "event"})
        events = (JobEvent(job.id, NOW, "LongPause", "rank 0 has been in private()", "attempt-1", 1),) * ("event" in facts)
        decision = watch_pause(JobUpdate(job, None, events, changed=False), NOW + 60 * minute)
        assert decision.changed == (decision.job.pause != pause)
        pause = decision.job.pause
        found += [(minute, notification.event, "private" in notification.text) for notification in build_job_notifications(decision)]
    assert found == [(minute, "LongPause", False) for minute in reported_minutes]


def test_the_plan_watches_pauses() -> None:
    job = running()
    for now in (NOW, NOW + 600):
        world = ClusterView((job,), {job.id: attempt()}, {(job.id, 1): group_view(GroupPhase.RECOVERING)}, (node("n1"),))
        (decision,) = plan_jobs(world, now, ROOTS).updates
        job = decision.job
    assert "no progress for 10 min" in build_job_notifications(decision)[0].text


@pytest.mark.parametrize(
    ("project", "events", "about", "wanted"),
    [
        ("a", (), {"project": "a"}, True),
        ("a", (), {"project": "b"}, False),
        ("a", (), {}, False),
        ("a", ("JobSucceeded",), {"project": "a"}, False),
        ("*", ("JobFailed",), {"project": "b"}, True),
        ("*", (), {}, True),
    ],
)
def test_who_gets_a_notification(project: str, events: tuple[str, ...], about: dict[str, Any], wanted: bool) -> None:
    assert NotificationTarget("t", project, events, "https", None, NOW).wants(Notification(NOW, "JobFailed", "", **about), ()) is wanted


@pytest.mark.parametrize(
    "url",
    [
        "dbus://hush", "syslog://hush", "macosx://hush", "windows://hush", "file:///hush", "json://hush/", "hush", "https://hush\n",
        "slack://a/b/hush?template=/etc/passwd", "slack://a/b/hush?to=x;TEMPLATE=/x", "discord://a/hush?%74emplate=/x",
        "ntfy://hush/x?attach=/etc/passwd", "mailto://hush?pgppub=/x", "mailto://hush, syslog://", "https://hush" + "a" * 2000,
    ],
    ids=lambda url: url[:40],
)  # fmt: skip
def test_urls_that_reach_into_the_server_are_refused_and_not_quoted(url: str) -> None:
    assert "hush" not in (url_problem(url) or "hush")


def test_the_guide_lists_every_event() -> None:
    table = (Path(__file__).parents[3] / "docs/how-to/notifications.md").read_text().split("| event | when |")[1].split("\n\n")[0]
    assert set(re.findall(r"`(\w+)`", table)) == set(NoticeEvent)
