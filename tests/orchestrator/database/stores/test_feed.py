"""The events of all jobs and nodes as one list."""

from __future__ import annotations

from orchestrator.accounts.principal import Principal
from orchestrator.database.statements import KEPT_COMMIT_EVENTS
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.feed import OVERVIEW_ROWS, FeedCounts, FeedItem, FeedTopic, rank_overview
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.records import NodeEventRecord
from orchestrator.nodes.rules.plan import NodePlan
from tests.orchestrator import make


def test_pages_hold_each_visible_event_once_in_the_order_of_time(store: SqlStore) -> None:
    for project in ("own", "foreign"):
        job = make.job(JobState.SUCCEEDED, f"job-{project}", project=project, ended_at=9.0)
        store.add_job(job, JobEvent(job.id, 1.0, "Submitted", ""), None, "")
        events = [(9.0, "Completed"), (5.0, "Failure"), (5.0, "Recovered"), (2.0, "Preempted")]  # reports may arrive late
        store.save_update(JobUpdate(job, None, tuple(JobEvent(job.id, at, reason, "") for at, reason in events)), 0)
    history = [(3.0, "NodeJoined"), (5.0, "NodeLost"), (5.0, "NodeCordoned")]
    store.nodes.save(NodePlan(events=[NodeEventRecord("n1", at, reason, "") for at, reason in history]), None)
    feed = store.queries(Principal("ann", "ann", projects=frozenset({"own"}))).feed
    for healthy in ([], ["n1"]):
        over = {item.reason for item in rank_overview(feed.list_trouble(0.0, healthy)) if item.is_over}
        assert over == ({"Failure", "NodeLost", "NodeCordoned"} if healthy else {"Failure"})

    def read(topics: list[FeedTopic] | None, limit: int, cursor: str | None = None) -> list[str]:
        items, following = feed.page(topics, limit, cursor)
        return [item.reason for item in items] + (read(topics, limit, following) if following else [])

    notable = ["Completed", "Recovered", "Failure", "NodeCordoned", "NodeLost", "Preempted"]
    assert read([*FeedTopic], 1) == read([*FeedTopic], 4) == notable
    assert read(None, 2) == [*notable[:-1], "NodeJoined", "Preempted", "Submitted"]
    assert (read([FeedTopic.NODES], 9), read([FeedTopic.ENDS], 9)) == (notable[3:5], ["Completed"])
    assert feed.summary(4.0) == FeedCounts({"SUCCEEDED": 1}, {"Completed": 1, "Failure": 1, "Recovered": 1}, 1)
    assert store.feed.summary(0.0).count(FeedTopic.PREEMPTIONS) == 2


def test_a_job_keeps_only_its_newest_events_about_commits(store: SqlStore) -> None:
    for name, commits in (("short", 2), ("long", KEPT_COMMIT_EVENTS + 2)):
        job = make.job(JobState.RUNNING, f"job-{name}")
        store.add_job(job, JobEvent(job.id, 1.0, "Submitted", ""), None, "")
        store.save_update(
            JobUpdate(job, None, tuple(JobEvent(job.id, 2.0, "CheckpointCommitted", f"{name} {n}") for n in range(commits))), 0
        )
    kept = [item.message for item in store.feed.page(None, 2 * KEPT_COMMIT_EVENTS, None)[0]]
    assert (len(kept), kept[-5:]) == (KEPT_COMMIT_EVENTS + 4, ["long 2", "short 1", "short 0", "", ""])


def test_failed_jobs_do_not_push_a_job_at_risk_out_of_the_overview() -> None:
    failed = [FeedItem(n, 9.0, "UserError", "", "typo", f"job-{n}", JobState.FAILED) for n in range(OVERVIEW_ROWS)]
    at_risk = FeedItem(99, 1.0, "SavingOverdue", "", "long", "job-long", JobState.RUNNING)
    assert rank_overview([*failed, at_risk])[0] == at_risk
