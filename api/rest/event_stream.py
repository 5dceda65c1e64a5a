"""Streams a job's history as server-sent events until the job has ended.

Every event is sent once and in order. Its id lets the client continue after a disconnect.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator

from api.http import threads
from api.http.streaming import ALIVE_S, WAITING, format_sse_event
from api.rest.serializers.jobs import serialize_event
from orchestrator.core.model.entities import Job
from orchestrator.use_cases import UseCases

POLL_S = 0.5
PAGE = 200


async def stream_job_events(here: UseCases, job_id: str, since: int) -> AsyncGenerator[bytes]:
    """Yield the job's events after the id ``since`` as server-sent events, then ``end`` with the
    job's state.
    """
    sent_at = time.monotonic()
    while True:
        job, since, news = await threads.STREAMS.run(_read_new_events, here, job_id, since)
        if news:
            sent_at = time.monotonic()
            yield news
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
            if time.monotonic() - sent_at >= ALIVE_S:
                sent_at = time.monotonic()
                yield WAITING.encode()
            await asyncio.sleep(POLL_S)


def _read_new_events(here: UseCases, job_id: str, since: int) -> tuple[Job, int, bytes]:
    """Return the job, the id of the last new event, and the new events as they are sent."""
    # Before its events: if it is final now, the list below is complete.
    job = here.service.job(job_id)
    answers = [serialize_event(each) for each in here.queries.events_after(job_id, since, PAGE)]
    text = "".join(format_sse_event("event", each, each["id"]) for each in answers)
    return job, max((each["id"] or since for each in answers), default=since), text.encode()
