"""Follows a job's log or history until the job ends or the user presses Ctrl-C."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import typer

from keepstep.cli import show
from keepstep.cli.show import LogPrinter, raw_stream
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ClientError, ServerDown
from keepstep.client.transport import StreamEvent
from keepstep.common.formatting import NO_TIME, label_line, label_note

if TYPE_CHECKING:
    from keepstep.schemas import Event, Job

ERASE = "\x1b[K"  # clears the rest of the line


def follow_logs(
    client: Client,
    job: Job,
    rank: int | None = None,
    generation: int | None = None,
    tail: int | None = None,
    as_json: bool = False,
    raw: bool = False,
    timestamps: bool = False,
) -> str:
    """Print new log lines until the job ends, and return its final state.

    Ctrl-C exits with code 130; the job keeps running.
    """
    screen = _LogScreen(
        prefixed=rank is None and job["world_size"] > 1, timed=timestamps, log=LogPrinter(raw)
    )
    state = ""
    with _detach_on_interrupt("logs", job):
        for event in client.follow_logs(job, rank, generation, tail, _remark_outage):
            # The last event lacks the job's warnings and advice, so fetch the job for those.
            ended_job = _fetch_ended_job(client, job) if event.kind == "end" else None
            _print_log_event(event, screen, as_json, ended_job)
            state = event.data.get("state", state)
            if event.kind == "end" and state not in FINAL and client.is_read_only:
                show.print_remark(f"{state}: {event.data['message']}")
    return state


def format_log_time(at: str) -> str:
    """Format the API's time of a log line in the local time zone, with milliseconds."""
    milliseconds = at[-5:-1]  # the time ends like ".123Z"
    return f"{show.format_time(at)}{milliseconds}"


def sort_events(events: Iterable[Event]) -> list[Event]:
    """Sort events. The server lists them as they arrive, and those of nodes arrive late."""
    return sorted(events, key=lambda event: event["at"])


def follow_events(client: Client, job: Job, as_json: bool = False) -> None:
    """Print new events until the job ends. Ctrl-C works as in ``follow_logs``."""
    with _detach_on_interrupt("events", job):
        # The stream has all events, in their order of arrival. For people, first print the past
        # ones sorted by time, and then skip them in the stream.
        past_events = [] if as_json else sort_events(client.events(job["id"]))
        for past_event in past_events:
            _print_event(StreamEvent("event", dict(past_event), ""), as_json)
        printed_ids = {past_event["id"] for past_event in past_events}
        for event in client.follow_events(job, _remark_outage):
            if event.data.get("id") not in printed_ids:
                _print_event(event, as_json)


def _fetch_ended_job(client: Client, job: Job) -> Job | None:
    try:
        return client.get(job["id"])
    except ClientError as error:  # the exit code must still be that of the job
        show.print_remark(
            f"could not check the job for warnings; run `keepstep get {job['id']}`: {error}"
        )
        return None


def _remark_outage(error: ServerDown) -> None:
    show.print_remark(
        "connection lost, trying again (Ctrl-C stops following; "
        f"the job keeps running): {error.what}"
    )


@contextmanager
def _detach_on_interrupt(command: str, job: Job) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        show.print_remark(
            "\nstopped following; the job keeps running. "
            f"To follow it again: `keepstep {command} -f {job['id']}`"
        )
        raise typer.Exit(show.INTERRUPTED) from None


class _LogScreen:
    """Prints log lines. A progress bar is redrawn in place."""

    def __init__(self, prefixed: bool, timed: bool, log: LogPrinter) -> None:
        self._prefixed = prefixed
        self._timed = timed
        self.log = log
        self._bar_shown = False  # the next line overwrites it
        self._at_line_start = True
        self._protection = ""

    def show_protection(self, job: dict[str, Any]) -> None:
        """Warn once if a failure would cost more than with snapshots."""
        protection = show.format_protection(job)
        if protection not in ("", "snapshots", self._protection):
            show.print_remark(f"protection: {protection}")
        self._protection = protection

    def show_line(self, rank: int, at: str | None, text: str) -> None:
        # The cursor is at the start of a progress bar, which may be longer than this line.
        if self._bar_shown:
            raw_stream(sys.stdout).write(ERASE)
        self._write(label_line(text, rank if self._prefixed else None, self._format_time(at)))

    def show_note(self, at: str, text: str) -> None:
        line_break = "" if self._at_line_start else "\n"
        self._write(line_break + label_note(text, self._format_time(at)))

    def _format_time(self, at: str | None) -> str | None:
        if not self._timed:
            return None
        return format_log_time(at) if at else NO_TIME

    def _write(self, text: str) -> None:
        self.log.write(text)
        sys.stdout.flush()
        self._at_line_start = text.endswith("\n")
        self._bar_shown = text.endswith("\r") and sys.stdout.isatty()


def _print_log_event(
    event: StreamEvent, screen: _LogScreen, as_json: bool, ended_job: Job | None
) -> None:
    """Print one event of a log stream. ``ended_job`` comes with the last one, for its warnings."""
    if as_json:
        remarks = {
            name: value
            for name, value in (ended_job or {}).items()
            if name in ("warnings", "next_step") and value
        }
        show.print_json({"event": event.kind, **event.data, **remarks})
        sys.stdout.flush()
    elif event.kind == "log":
        screen.show_line(event.data["rank"], event.data["at"], event.data["text"])
    elif event.kind == "note":
        screen.show_note(event.data["at"], event.data["text"])
    elif event.kind == "job":
        screen.show_protection(event.data)
    elif event.kind == "end":
        screen.log.end()
        if ended_job is not None:
            show.print_closing_remarks(ended_job)


def _print_event(event: StreamEvent, as_json: bool) -> None:
    data = event.data
    if as_json:
        show.print_json({"event": event.kind, **data})
    elif event.kind == "event":
        show.print_line(f"{show.format_time(data['at'])}  {show.format_event(data)}")
    sys.stdout.flush()
