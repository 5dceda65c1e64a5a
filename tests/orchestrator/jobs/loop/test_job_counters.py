"""Prometheus counts each wait, failure and recovery once."""

from dataclasses import replace

import pytest

from orchestrator.jobs.loop.reconciler import JobCounters
from orchestrator.jobs.model.actions import JobUpdate
from tests.orchestrator import make
from tests.orchestrator.make import NOW
from workers.contract.messages import FailureClass, FollowUp, Incident

JOB = make.job(created_at=NOW)
HANG = Incident(JOB.id, 1, 0, NOW + 5, "hang", FailureClass.UNKNOWN, "", FollowUp.RESTART)
RECOVERED = replace(HANG, recovered_at=NOW + 8, recovery_seconds=3.0, lost_steps=7)


def read_failures(counters: JobCounters) -> float | None:
    return counters.registry.get_sample_value("keepstep_failures_total", {"cause": "hang", "class": FailureClass.UNKNOWN})


def test_an_incident_counts_once_however_often_it_is_reported() -> None:
    counters = JobCounters(since=NOW)
    for incident in (HANG, HANG, RECOVERED, RECOVERED):
        counters.count(JOB, JobUpdate(JOB, None, incidents=(incident,)))
    assert read_failures(counters) == 1
    assert counters.registry.get_sample_value("keepstep_recovery_seconds_sum", {"cause": "hang"}) == 3
    assert counters.registry.get_sample_value("keepstep_lost_steps_total", {"cause": "hang"}) == 7


@pytest.mark.parametrize("incident", [replace(HANG, drill="kill"), replace(HANG, at=NOW - 1)], ids=["drill", "before the server started"])
def test_incidents_that_do_not_count(incident: Incident) -> None:
    counters = JobCounters(since=NOW)
    counters.count(JOB, JobUpdate(JOB, None, incidents=(incident,)))
    assert read_failures(counters) == 0


def test_only_the_first_placement_and_the_first_step_count() -> None:
    counters = JobCounters(since=NOW)
    placed = replace(JOB, attempt=1)
    started = replace(placed, started_at=NOW + 30)
    for before, after in ((JOB, placed), (placed, started), (started, replace(started, attempt=2))):
        counters.count(before, JobUpdate(after, make.attempt(created_at=NOW + 20)))
    assert counters.registry.get_sample_value("keepstep_queue_wait_seconds_sum") == 20
    assert counters.registry.get_sample_value("keepstep_start_seconds_sum") == 30
