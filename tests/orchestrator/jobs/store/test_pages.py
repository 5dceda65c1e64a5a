"""Pages: every row once, whatever is written between two pages."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from orchestrator.errors import BadCursorError
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import FENCE, T0, checkpoint, incident, new_job, spec, submitted


def _add(store: SqlStore, number: int, **fields: Any) -> Job:
    state = fields.pop("state", JobState.PENDING)
    job = replace(new_job(number, **fields), state=state)
    store.add_job(job, submitted(job), None, "h")
    return job


def _read_all_pages(page: Callable[[str | None], tuple[list[Any], str | None]], between: Callable[[], object] = lambda: None) -> list[Any]:
    items, cursor = page(None)
    while cursor is not None:
        between()
        more, cursor = page(cursor)
        items += more
    return items


def test_active_jobs_come_first_at_every_page_size(store: SqlStore) -> None:
    states = ["FAILED", "PENDING", "RUNNING", "SUCCEEDED", "PENDING", "RECOVERING", "RUNNING", "SUSPENDED", "STARTING", "CANCELLING"]
    jobs = [
        _add(store, n, state=s, created_at=T0 + n, ended_at=T0 + 99 - n if s.final else None) for n, s in enumerate(map(JobState, states))
    ]
    for limit in (1, 2, 3, 10):
        found = _read_all_pages(lambda cursor, limit=limit: store.jobs(None, {}, limit, cursor, active_first=True))
        assert [jobs.index(job) for job in found] == [5, 6, 2, 8, 9, 1, 4, 7, 0, 3]


def test_a_search_ignores_case_and_has_no_wildcards(store: SqlStore) -> None:
    jobs = [_add(store, number, name=name) for number, name in enumerate(["Llama_8b", "llama-8b", "100%"])]
    for text, expected in {"LLAMA": {0, 1}, "a_8": {0}, "%": {2}, jobs[1].id: {1}, "\0\ud800": set()}.items():
        assert {jobs.index(job) for job in store.jobs(None, {}, 9, None, text)[0]} == expected
        assert sum(store.job_counts({}, text).values()) == len(expected)


def test_jobs_come_newest_first_and_once_while_others_are_added(store: SqlStore) -> None:
    # Three share an instant, so the page border falls between equals.
    old = [_add(store, number, created_at=T0 + number // 3) for number in range(10)]
    added = iter(range(100, 200))
    found = _read_all_pages(lambda cursor: store.jobs(None, {}, 3, cursor), between=lambda: _add(store, next(added)))
    assert [job.id for job in found] == [job.id for job in sorted(old, key=lambda job: (job.created_at, job.id), reverse=True)]


def test_filters_hold_over_pages(store: SqlStore) -> None:
    for number in range(12):
        job = _add(store, number, spec=spec("x", labels={"team": "ab"[number % 2], "tier": "x"}))
        if number % 3 == 0:
            store.save_update(JobUpdate(replace(job, state=JobState.RUNNING), None), FENCE)
    wanted = [new_job(number).id for number in (9, 3)]
    found = _read_all_pages(lambda cursor: store.jobs("RUNNING", {"team": "b", "tier": "x"}, 1, cursor))
    assert [job.id for job in found] == wanted
    assert store.jobs("RUNNING", {"team": "b", "tier": "y"}, 5, None) == ([], None)
    assert store.jobs("NOSUCH", {}, 5, None) == ([], None)


def test_histories_page_in_order(store: SqlStore) -> None:
    job, other = _add(store, 1), _add(store, 2)
    saved = job
    for number in range(7):
        saved = store.save_update(
            JobUpdate(
                saved,
                None,
                events=(JobEvent(job.id, T0, f"E{number}", "same instant"),),
                incidents=(incident(job, generation=number),),
                checkpoints=(checkpoint(job, number),),
            ),
            FENCE,
        )
        store.save_intent(replace(other, version=1 + number), JobEvent(other.id, T0, "Other", "another job"))
    events = _read_all_pages(lambda cursor: store.events(job.id, 3, cursor))
    assert [event.reason for event in events] == ["Queued", *(f"E{number}" for number in range(7))]
    incidents = _read_all_pages(lambda cursor: store.incidents(job.id, 2, cursor))
    assert [found.generation for found in incidents] == list(range(7))
    checkpoints = _read_all_pages(lambda cursor: store.checkpoints(job.id, 2, cursor))
    assert [found.step for found in checkpoints] == list(range(6, -1, -1))


def test_a_cursor_is_valid_only_for_its_own_list(store: SqlStore) -> None:
    job = _add(store, 1)
    _add(store, 2)
    store.save_update(JobUpdate(job, None, events=(JobEvent(job.id, T0, "E", "e"),)), FENCE)
    of_jobs, of_events = store.jobs(None, {}, 1, None)[1], store.events(job.id, 1, None)[1]
    with pytest.raises(BadCursorError, match="not valid for the list of events"):
        store.events(job.id, 1, of_jobs)
    with pytest.raises(BadCursorError, match="not valid for the list of jobs"):
        store.jobs(None, {}, 1, of_events)


@pytest.mark.parametrize(
    "cursor", ["", "x", "é", "\0", "====", "W10", "bnVsbA", "WyJqb2JzIl0", "WyJqb2JzIiwxLDJd", "WyJqb2JzIix0cnVlLCJhIl0", "9" * 500]
)
def test_a_malformed_cursor_is_refused(sqlite_store: SqlStore, cursor: str) -> None:
    with pytest.raises(BadCursorError):
        sqlite_store.jobs(None, {}, 5, cursor)
