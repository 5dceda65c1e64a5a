"""Writes a job's log files as its ranks would, and reads them through the server."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.client.transport import HttpTransport, StreamEvent
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from tests.api.conftest import TOKEN, Running
from workers.logs.parts import RECORD

CANCELLED_LINE = "[keepstep] CANCELLED: on request\n"  # the last line after ``Logs.end``


class Logs:
    """A submitted job whose attempt 1 has run, and the folder into which its ranks write."""

    def __init__(self, server: Running, ranks: int = 1) -> None:
        self.server = server
        self.id = server.submit(resources={"processes_per_node": ranks})["id"]
        self.folder = Path(server.control.services.layout.jobs) / self.id / "logs"
        self._save(attempt=1, generation=9)

    def write(self, data: bytes, rank: int = 0, generation: int = 0, attempt: int = 1, at: float | None = None) -> Path:
        """``at``: Unix seconds; None: the bytes get no time."""
        path = self.folder / f"a{attempt}" / f"g{generation}" / f"rank-{rank}.log"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            if at is not None:
                with open(f"{path}.times", "ab") as times:
                    times.write(RECORD.pack(file.tell(), len(data), round(at * 1e9)))
            file.write(data)
        return path

    def read(self, **params: Any) -> str:
        answer = self.server.http.get(f"/api/v1/jobs/{self.id}/logs", params=params)
        assert answer.status_code == 200, answer.text
        return answer.text

    def follow(self, since: str | None = None, **params: Any) -> Iterator[StreamEvent]:
        client = HttpTransport(self.server.address, TOKEN)
        try:
            yield from client.follow(f"/jobs/{self.id}/logs", since, follow=True, **params)
        finally:
            client.close()

    def add_event(self, reason: str, message: str, at: float = 0, generation: int | None = None, rank: int | None = None) -> None:
        """Add an event to the job's history."""
        self._save(JobEvent(self.id, at, str(reason), message, generation=generation, rank=rank))

    def end(self) -> None:
        """Move the job to a final state, the same way as the reconciler."""
        self._save(state=JobState.CANCELLED, reason="Cancelled", message="on request", ended_at=60.0)

    def _save(self, *events: JobEvent, **facts: Any) -> None:
        control = self.server.control
        job = control.services.jobs.job(self.id)
        control.store.save_update(JobUpdate(replace(job, **facts), None, events), control.lease.require())
