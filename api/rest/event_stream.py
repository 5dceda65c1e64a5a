"""Streams a job's history as server-sent events until the job has ended.

Every event is sent once and in order. Its id lets the client continue after a disconnect.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator

from fastapi.concurrency import run_in_threadpool

from api.http.streaming import ALIVE_S, KEEPALIVE_COMMENT, format_sse_event
from api.rest.serializers.jobs import serialize_event
from orchestrator.jobs.model.entities import Job
from orchestrator.use_cases import UseCases

POLL_S = 0.5
PAGE = 200


async def stream_job_events(use_cases: UseCases, job_id: str, since: int) -> AsyncGenerator[bytes]:
    """Yield the job's events after the id ``since`` as server-sent events, then ``end`` with the
    job's state.
    """
    sent_at = time.monotonic()
    while True:
        job, since, new_events = await run_in_threadpool(_read_new_events, use_cases, job_id, since)
        if new_events:
            sent_at = time.monotonic()
            yield new_events
        # The job has ended, and all its events are sent.
        elif job.state.final:
            end = {
                "id": job.id,
                "state": job.state,
                "reason": job.reason,
                "message": job.message,
                "message_source": job.message_source,
            }
            yield format_sse_event("end", end).encode()
            return
        else:
            # After a long silence, send a comment, so that proxies and clients keep the connection.
            if time.monotonic() - sent_at >= ALIVE_S:
                sent_at = time.monotonic()
                yield KEEPALIVE_COMMENT.encode()
            await asyncio.sleep(POLL_S)


def _read_new_events(use_cases: UseCases, job_id: str, since: int) -> tuple[Job, int, bytes]:
    """Return the job, the id of the last new event, and the new events as they are sent."""
    # Read the job before its events: if it has ended by now, no later event can be missed.
    job = use_cases.jobs.job(job_id)
    events = [
        serialize_event(event) for event in use_cases.queries.events_after(job_id, since, PAGE)
    ]
    text = "".join(format_sse_event("event", event, event["id"]) for event in events)
    return job, max((event["id"] or since for event in events), default=since), text.encode()
