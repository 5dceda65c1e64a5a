"""The store returns exactly what was written, to the last bit and character."""

import math
from dataclasses import MISSING, fields, replace
from typing import Any

import pytest

from keepstep.protocol.report import ErrorReport
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import (
    FENCE,
    T0,
    checkpoint,
    full_step,
    incident,
    new_job,
    rank,
    retried,
    spec,
    submitted,
    tracked_checkpoint,
    with_stop_request,
)

NAMES = ("训练🚀", "e\u0301", "é", "-rf", "CON.", "a'; DROP TABLE jobs; --", 'quo"te', "%s {} \\n", "x" * 200, "İi̇", "عربى")


def _defaults_left(value: Any) -> list[str]:
    return [field.name for field in fields(value) if field.default is not MISSING and getattr(value, field.name) == field.default]


def test_every_field_comes_back(store: SqlStore) -> None:
    job = retried(new_job(1, spec=spec("all", env={"A": "é"}, labels={"team": "vision"})))
    parent = new_job(7)
    store.add_job(parent, submitted(parent), None, "h")
    store.save_update(JobUpdate(replace(parent, state=JobState.FAILED), None), FENCE)
    store.add_job(job, submitted(job), None, "h")
    asked = store.save_intent(with_stop_request(job), JobEvent(job.id, T0, "Stopping", "by the user"))
    step = full_step(asked)
    saved = store.save_update(step, FENCE)

    assert saved == replace(step.job, version=3)
    assert store.job(job.id) == saved
    assert store.attempts(job.id) == [step.attempt]
    assert store.incidents(job.id, 10, None) == (list(step.incidents), None)
    assert store.checkpoints(job.id, 10, None)[0] == [
        tracked_checkpoint(job, 17),
        tracked_checkpoint(job, 16, verified_at=T0 + 7, problem="flipped é\\x00"),
    ]
    found, _ = store.events(job.id, 10, None)
    assert [replace(event, id=None) for event in found] == [
        submitted(job),
        JobEvent(job.id, T0, "Stopping", "by the user"),
        *step.events,
    ]
    assert [event.id for event in found] == sorted({event.id for event in found})
    assert store.open_jobs() == ([saved], {job.id: step.attempt})


def test_the_values_above_leave_no_field_at_its_default() -> None:
    job = new_job(1)
    step = full_step(with_stop_request(retried(job)))
    assert _defaults_left(step.job) == [
        "version",
        "cost_limit",
    ]  # see tests/orchestrator/jobs/loop/test_cost_limits.py
    assert step.attempt is not None
    for value in (step.attempt, incident(job), checkpoint(job, 1), replace(step.events[0], id=1)):
        assert _defaults_left(value) == []


@pytest.mark.parametrize("name", NAMES)
def test_names_are_kept_exactly(store: SqlStore, name: str) -> None:
    job = new_job(1, name=name, spec=spec(name, labels={"n": name[:60]}))
    store.add_job(job, submitted(job), None, "h")
    found = store.job(name)
    assert found is not None
    assert found == job
    assert found.name.encode() == name.encode()
    assert store.jobs(None, {"n": name[:60]}, 10, None)[0] == [job]


def test_a_nan_loss_is_saved(store: SqlStore) -> None:
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")
    store.save_update(JobUpdate(replace(job, metrics={"loss": math.nan, "grad": math.inf, "min": -math.inf, "ok": 1.0}), None), FENCE)
    found = store.job(job.id)
    assert found is not None
    assert math.isnan(found.metrics["loss"])
    assert (found.metrics["grad"], found.metrics["min"], found.metrics["ok"]) == (math.inf, -math.inf, 1.0)


def test_raw_program_output_never_makes_a_write_fail(store: SqlStore) -> None:
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")
    dirty = "a\0b \udcff é"
    step = full_step(job)
    assert step.attempt is not None
    bad_rank = replace(rank(0), error=ErrorReport(dirty, dirty, dirty, dirty))
    store.save_update(
        replace(
            step,
            attempt=replace(step.attempt, ranks=(bad_rank,), message=dirty),
            incidents=(incident(job, excerpt=dirty),),
            events=(JobEvent(job.id, T0, "Said", dirty),),
        ),
        FENCE,
    )
    shown = "a\\x00b \\udcff é"
    assert store.incidents(job.id, 1, None)[0][0].excerpt == shown
    assert store.events(job.id, 9, None)[0][-1].message == shown
    (attempt,) = store.attempts(job.id)
    assert attempt.message == shown
    assert attempt.ranks[0].error is not None
    assert attempt.ranks[0].error.message.endswith("\\udcff é")


def test_a_query_with_a_nul_or_a_surrogate_finds_nothing(store: SqlStore) -> None:
    for text in ("a\0b", "\udcff"):
        assert store.job(text) is None
        assert store.jobs(None, {text: "x"}, 5, None) == ([], None)
        assert store.jobs(None, {"x": text}, 5, None) == ([], None)
        assert store.jobs(text, {}, 5, None) == ([], None)
        assert store.attempts(text) == []
        assert store.events(text, 5, None) == ([], None)
