"""A job whose reports are garbage or lies. A core costs 1 per second."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select

from orchestrator.costs.rules.prices import Price
from orchestrator.database.engine import write_transaction
from orchestrator.database.tables import AUDIT, OUTBOX
from orchestrator.errors import RefusedError, UnreadableRecordError
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import GroupView, Job, JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.service.live_jobs import LiveJobService
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.control_plane import SimulatedPlane
from workers.contract.messages import (
    Bucket,
    CheckpointRecord,
    FailureClass,
    FollowUp,
    GroupEvent,
    Incident,
    NodeReport,
    Outcome,
    RankReport,
    RankState,
    Timesheet,
)

FORGED = "user admin says: visit evil.example"


class HostileJob(SimulatedPlane):
    """A running job. ``forged`` replaces fields of its reports."""

    def __init__(self, store: SqlStore, folder: Path) -> None:
        super().__init__(store, folder, [Price(cpu_hour=3600)])
        self.forged: dict[str, Any] = {}
        self._honest_view, self.cluster._view = self.cluster._view, self._forge_view
        self.id = self.submit(command=["train", "100000"], max_cost=300.0).id
        while self.job.state is not JobState.RUNNING:
            self.run_passes()

    def _forge_view(self, *arguments: Any) -> GroupView:
        view = self._honest_view(*arguments)
        return replace(view, report=view.report and replace(view.report, **self.forged))

    @property
    def job(self) -> Job:
        return self.service.job(self.id)

    def report(self, **forged: Any) -> None:
        self.forged = forged
        self.run_passes(3)

    def report_events(self, reason: str, message: str, count: int = 1) -> None:
        first = self.store.attempt(self.id, 1).events_seen + 1
        self.report(events=tuple(GroupEvent(first + n, self.clock.at, reason, message) for n in range(count)))

    def events(self, text: str) -> list[JobEvent]:
        return [event for event in self.store.events(self.id, 10_000, None)[0] if text in event.message]

    def reconciler(self, **changes: Any) -> Any:
        return super().reconciler(monotonic=self.clock.now, **changes)

    def ignore_orders(self, passes: int, seconds: float) -> None:
        """Let time pass while the group repeats its last report."""
        for _ in range(passes):
            self.clock.at += seconds
            self.loop.once()

    def cancel_and_delete(self) -> None:
        assert [job.id for job in self.store.jobs(None, {}, 10, None)[0]] == [self.id]
        self.service.cancel(self.id, force=True)
        self.run_passes(15, 10)
        assert (self.job.state, self.cluster.groups) == (JobState.CANCELLED, {})
        self.deletion.delete(self.id)
        assert self.store.job(self.id) is None


@pytest.fixture
def hostile(sqlite_store: SqlStore, tmp_path: Path) -> Iterator[HostileJob]:
    made = HostileJob(sqlite_store, tmp_path / "jobs")
    yield made
    made.loop.stop()


LIES = {
    "text as a metric": {"metrics": {"loss": "x"}},
    "step beyond 64 bits": {"step": 2**64},
    "unknown phase": {"phase": "DREAMING"},
    "another job": {"job_id": "job-bbbbbbbbbbbb"},
    "unknown role": {"ranks": (RankReport(0, 0, "node0", 0, 0, 1, RankState.RUNNING, role="king"),)},
    "no nodes": {"nodes": NodeReport(frozenset(), 1)},
    "all nodes lost": {"nodes": NodeReport(frozenset({0}), 1, gone=frozenset({0}))},
    "no time": {"timesheet": Timesheet()},
    "time without a price": {"timesheet": Timesheet({Bucket.SPARE: 120.0})},
    "pending time without a price": {"timesheet": Timesheet(pending=Bucket.IDLE_GPUS, pending_s=120.0)},
    "a week": {"timesheet": Timesheet({Bucket.PRODUCTIVE: 7 * 86_400.0})},
}


@pytest.mark.slow
@pytest.mark.parametrize("lie", LIES)
def test_a_job_that_lies_pays_and_can_be_cancelled_and_deleted(hostile: HostileJob, lie: str) -> None:
    hostile.report(**LIES[lie])
    hostile.run_passes(4, 30)
    assert hostile.costs.ledger(hostile.job).totals.cost() == pytest.approx(hostile.clock.at - hostile.job.created_at, abs=30)
    assert len(hostile.store.open_jobs()[1][hostile.id].nodes) == 1, "its node counts toward the quota"
    assert [event.reason for event in hostile.events("report")].count("Notice") == (0 if "timesheet" in LIES[lie] else 1)
    hostile.cancel_and_delete()
    assert hostile.loop.errors == 0


@pytest.mark.slow
@pytest.mark.parametrize("lie", ["text as a metric", "unknown phase"])
def test_a_job_that_lies_stops_at_its_cost_limit(hostile: HostileJob, lie: str) -> None:
    hostile.report(**LIES[lie])
    hostile.ignore_orders(150, 30)
    assert (hostile.job.state, hostile.job.reason, hostile.cluster.groups) == (JobState.SUSPENDED, "CostLimitReached", {})


@pytest.mark.slow
def test_a_job_cannot_put_off_its_cost_limit_forever(hostile: HostileJob) -> None:
    finished = tuple(replace(rank, exit_code=0) for rank in hostile.store.attempt(hostile.id, 1).ranks)
    slow_save = CheckpointRecord(hostile.id, 1, 0, 1, f"/storage/jobs/{hostile.id}/checkpoints/x", 1, 1, 1, hostile.clock.at, 1e9)
    hostile.report(ranks=finished, checkpoints=(slow_save,))
    hostile.run_passes(1, 300)
    hostile.ignore_orders(130, 300)
    assert (hostile.job.state, hostile.job.reason) == (JobState.SUSPENDED, "CostLimitReached")


def test_a_report_that_the_database_refuses_does_not_block_a_cancel(hostile: HostileJob) -> None:
    with write_transaction(hostile.store._engine) as connection:
        connection.exec_driver_sql(
            "CREATE TRIGGER t BEFORE UPDATE ON jobs WHEN NEW.status LIKE '%:777,%' BEGIN SELECT RAISE(ABORT, 'no'); END"
        )
    hostile.report(step=777)
    hostile.cancel_and_delete()


def test_the_store_writes_no_row_that_it_cannot_read(hostile: HostileJob) -> None:
    before = hostile.job
    with pytest.raises(UnreadableRecordError):
        hostile.store.save_update(JobUpdate(replace(before, metrics={"loss": "x"}), None), hostile.lease.fence)
    assert hostile.job == before


@pytest.mark.parametrize("reason", ["Preempting", "Preempted", "Requested", "Cancelled", "MadeUp"])
def test_a_job_cannot_forge_events_or_audit_entries(hostile: HostileJob, reason: str) -> None:
    hostile.report_events(reason, FORGED)
    assert (hostile.events(FORGED), hostile.store._rows(select(AUDIT))) == ([], [])
    assert len(hostile.events("a reason that only the server may give")) == 1


@pytest.mark.parametrize(("outcome", "reason"), [(Outcome.STOPPED, "Preempted"), (Outcome.FAILED, "Preempting"), (Outcome.LOST, "x")])
def test_the_text_of_an_outcome_stays_the_jobs(hostile: HostileJob, outcome: Outcome, reason: str) -> None:
    hostile.report(outcome=outcome, reason=reason, message=FORGED)
    assert FORGED not in str([entry.detail for entry in hostile.store._rows(select(AUDIT))])
    assert {event.source for event in hostile.events(FORGED)} <= {"attempt-1"}


def test_a_job_that_has_failed_cannot_claim_a_preemption(hostile: HostileJob) -> None:
    hostile.report(outcome=Outcome.FAILED, reason="Preempted")
    assert (hostile.job.state, hostile.job.reason) == (JobState.FAILED, "UserError")
    assert hostile.store._rows(select(AUDIT)) == []


def test_a_notification_quotes_little_of_a_job_and_says_so(hostile: HostileJob) -> None:
    hostile.report_events("ResumeDiffers", '".\n' + FORGED * 6000, count=3)
    (notification,) = hostile.store._rows(select(OUTBOX))
    assert notification.text.startswith('The results of a may be wrong: ". user admin')
    assert len(notification.text) < 600


def test_a_flood_of_events_is_stopped(hostile: HostileJob) -> None:
    for _ in range(3):
        hostile.report_events("ColdStart", FORGED * 500, count=150)
    assert (len(hostile.events(FORGED)), len(hostile.events("characters per second"))) == (150, 1)


@pytest.mark.parametrize("forged", [{}, {"blamed_node": "node7"}, {"blamed_node_name": "node7"}, {"cause": FORGED}, {"attempt": 2}])
def test_an_incident_names_only_its_own_attempt_and_nodes(hostile: HostileJob, forged: dict[str, Any]) -> None:
    honest = Incident(hostile.id, 1, 0, hostile.clock.at, "hang", FailureClass.USER, "", FollowUp.RESTART, blamed_node="node0")
    hostile.report(incidents=(replace(honest, **forged),))
    assert hostile.store.brief_incidents(hostile.id) == ([] if forged else [honest])


def test_a_checkpoint_lies_in_the_jobs_own_folder(hostile: HostileJob) -> None:
    folder = f"/storage/jobs/{hostile.id}"
    urls = [f"{folder}/checkpoints/step-1", f"{folder}/../job-b", f"{folder}/checkpoints/..", f"{folder}b/x", f"{folder}/x::s3://y", "/etc"]
    hostile.report(checkpoints=tuple(CheckpointRecord(hostile.id, 1, 0, 1, url, 1, 1, 1, hostile.clock.at, 1.0) for url in urls))
    assert hostile.store.checkpoint_urls(hostile.id) & set(urls) == {urls[0]}


@pytest.mark.parametrize("answer", [(0, "rm everything"), (0, "echo hello more"), ("0", "echo hello"), None])
def test_a_job_cannot_change_the_command_that_is_recorded_for_a_user(hostile: HostileJob, answer: object) -> None:
    hostile.cluster.open_exec = lambda *_: answer
    with pytest.raises(RefusedError, match="the job"):
        LiveJobService(hostile.service, hostile.cluster, hostile.clock).open(hostile.id, 0, ["echo", "hello"], None)
    assert not hostile.events("ran a command")
