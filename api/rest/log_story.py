"""KeepStep's own lines in a job's log, called notes: why it waits, fails, recovers, moves and ends.

A note is one of the job's events. Notes keep the order of their ids, so one id says how far a
stream has got.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import replace

from keepstep.protocol.reasons import CONTROL, EventReason
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.use_cases import UseCases

LAST = 10**18 - 1  # id and generation of the note about the job's end


class JobStory:
    """A job, and the notes that one stream has yet to send.

    ``generation``: only the notes of this one. ``failures``: the first of each generation, also if
    it was sent.
    """

    def __init__(self, use_cases: UseCases, job: Job, generation: int | None) -> None:
        self._use_cases = use_cases
        self._generation = generation
        self._newest_id = 0
        self.job = job
        self.unsent: deque[JobEvent] = deque()
        self.failures: dict[int | None, JobEvent] = {}

    def reload(self) -> None:
        """Read the job and its new notes. Don't call it again once the job has ended."""
        # Read the job first. Then we have all events that have led to its state.
        self.job = self._use_cases.jobs.job(self.job.id)
        notes = self._use_cases.queries.log_events(self.job.id, self._newest_id)
        for note in notes:
            self._newest_id = note.id or 0
            if note.reason == EventReason.FAILURE:
                self.failures.setdefault(note.generation, note)
        if self.job.state.final:
            notes.append(_describe_end(self.job))
        self.unsent += (note for note in notes if self._generation in (None, note.generation))

    def take_through(self, note_id: int | None) -> Iterator[JobEvent]:
        """Yield the unsent notes up to this one, and count them as sent."""
        while self.unsent and (self.unsent[0].id or 0) <= (note_id or 0):
            yield self.unsent.popleft()


def precedes(note: JobEvent, generation: int, at: float) -> bool:
    """Return whether a note belongs before a line that was printed ``at`` these Unix seconds.

    The nodes' clocks may differ, so they decide only within a generation. A failure ends its own.
    """
    if note.generation is None:
        return note.at <= at
    if note.generation == generation:
        return note.at <= at and note.reason != EventReason.FAILURE
    return note.generation < generation


def describe_victims(failure: JobEvent, ranks: Collection[int]) -> JobEvent:
    """Return the note that stands for the errors of the ranks that a failure has taken along."""
    first = min(ranks)
    others = f" and {len(ranks) - 1} more" if len(ranks) > 1 else ""
    message = (
        f"Rank {first}{others} failed too. Its own log has the error: "
        f"add `rank={first}` to the URL, or `--rank {first}` to `keepstep logs`."
    )
    return replace(failure, message=message, source=CONTROL)


def _describe_end(job: Job) -> JobEvent:
    message = f"{job.state}: {job.message or job.reason}"
    at = job.ended_at or job.created_at
    return JobEvent(job.id, at, job.reason, message, job.message_source, generation=LAST, id=LAST)
