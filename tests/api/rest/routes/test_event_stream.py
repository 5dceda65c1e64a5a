"""The history of a job as a stream."""

import itertools
from collections.abc import Iterator

import pytest

from api.rest.routes import history
from keepstep.client.transport import HttpTransport, StreamEvent
from orchestrator.jobs.model.entities import JobEvent
from tests.api.conftest import TOKEN, Running


def follow(server: Running, job: str, since: str | None = None) -> Iterator[StreamEvent]:
    client = HttpTransport(server.address, TOKEN)
    try:
        yield from client.follow(f"/jobs/{job}/events", since)
    finally:
        client.close()


@pytest.mark.slow
def test_events_come_as_they_are_recorded_and_the_end_last(server: Running) -> None:
    job = server.submit(name="followed")["id"]
    stream = follow(server, "followed")
    first = next(stream)
    assert (first.kind, first.data["reason"]) == ("event", "Queued")
    server.http.post(f"/api/v1/jobs/{job}/cancel")
    server.control.reconciler.once()
    rest = list(stream)
    page = server.http.get(f"/api/v1/jobs/{job}/events").json()["items"]
    assert [event.data for event in [first, *rest[:-1]]] == page
    assert [event.id for event in [first, *rest[:-1]]] == [str(item["id"]) for item in page]
    assert (rest[-1].kind, rest[-1].data["state"]) == ("end", "CANCELLED")
    assert [event.data for event in follow(server, job, first.id)] == [event.data for event in rest]


def test_characters_that_end_lines_elsewhere_are_sent_as_they_are(server: Running) -> None:
    job = server.submit()
    text = "one\u0085two\u2028three\u2029four\x0bfive\x0c\x1c\x1d\x1e six"
    found = server.control.store.job(job["id"])
    assert found is not None
    server.control.store.save_intent(found, JobEvent(found.id, 1.0, "AnyReason", text))
    messages = [event.data["message"] for event in itertools.islice(follow(server, job["id"]), 2)]
    assert messages[1] == text


def test_an_idle_stream_sends_keepalives(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "ALIVE_S", 0.0)
    job = server.submit()["id"]
    with server.http.stream("GET", f"/api/v1/jobs/{job}/events", headers={"Accept": "text/event-stream"}) as answer:
        assert any(line == ": waiting" for line in answer.iter_lines())
