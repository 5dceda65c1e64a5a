"""``outcome.json`` in a job's folder: how its last run ended.

It helps a later attempt that starts because the server missed the end. Only the attempt that owns
the folder writes it, and only if no further attempt should follow. The file is written atomically;
an unreadable one is ignored.

``last-report.json`` is for the server: the report of an attempt that ended while its nodes shut
down.
"""

from __future__ import annotations

import json
from dataclasses import replace
from functools import cache

from pydantic import TypeAdapter, ValidationError

from keepstep.protocol.sanitizing import quote_job_text, sanitize
from keepstep.state.tree import StateError
from workers.contract.messages import GroupReport, Outcome, RunEnded
from workers.storage.folders import open_folder, read_small_file
from workers.storage.owner import FolderOwner, check_ownership

NAME = "outcome.json"
LAST_REPORT = "last-report.json"
MAX_REPORT_BYTES = 4 << 20
REPORTED_RANKS = 256  # a larger job leaves them out
# With any other, a forged file could end attempt after attempt.
FINAL_OUTCOMES = (Outcome.SUCCEEDED, Outcome.FAILED)
_RUN_ENDED = TypeAdapter(RunEnded)
_LATEST = 1e11  # Unix seconds that still make a date


def write_outcome(storage_url: str, ended: RunEnded) -> None:
    """Store the job's final outcome in its folder. Raises Fenced, OSError."""
    check_ownership(storage_url, FolderOwner(ended.job_id, ended.attempt, ended.generation))
    open_folder(storage_url).write(NAME, [_RUN_ENDED.dump_json(ended)])


def read_outcome(storage_url: str, job_id: str) -> RunEnded | None:
    """Return the job's stored final outcome; None if it is missing or invalid. Raises OSError."""
    folder = open_folder(storage_url)
    if folder.size(NAME) is None:
        return None
    try:
        ended = _RUN_ENDED.validate_json(read_small_file(folder, NAME))
    except (ValidationError, StateError):
        return None
    # The job can forge this file. So accept only a time that makes a valid date, and only success
    # or failure. Any other outcome could lead to a new attempt, which would end on this file again.
    has_valid_time = 0 <= (ended.at or 0) < _LATEST
    if ended.job_id == job_id and ended.outcome in FINAL_OUTCOMES and has_valid_time:
        return ended
    return None


@cache
def _report_adapter() -> TypeAdapter[GroupReport]:
    return TypeAdapter(GroupReport)


def write_last_report(storage_url: str, report: GroupReport) -> None:
    """Store a shortened copy of the attempt's last report. Raises OSError."""
    kept_ranks = report.ranks if len(report.ranks) <= REPORTED_RANKS else ()
    ranks = tuple(replace(rank, tail="") for rank in kept_ranks)
    report = replace(report, ranks=ranks, metrics={})  # JSON has no NaN
    open_folder(storage_url).write(LAST_REPORT, [_report_adapter().dump_json(report)])


def read_last_report(storage_url: str, job_id: str, attempt: int) -> GroupReport | None:
    """Return the report with which this attempt ended; None if it is missing or invalid.

    The job can forge the file, so we limit its size, drop invalid fields, and check whose report it
    is. Raises OSError.
    """
    folder = open_folder(storage_url)
    try:
        if folder.size(LAST_REPORT) is None:
            return None
        parsed = json.loads(
            read_small_file(folder, LAST_REPORT, MAX_REPORT_BYTES), object_hook=_with_number_keys
        )
        report: GroupReport = sanitize(GroupReport, parsed, "report")[0]
    except (ValueError, RecursionError, StateError):
        return None
    is_of_this_attempt = (report.job_id, report.attempt) == (job_id, attempt)
    return _quote_texts(report) if is_of_this_attempt and report.outcome is not None else None


def _quote_texts(report: GroupReport) -> GroupReport:
    events = tuple(replace(one, message=quote_job_text(one.message)) for one in report.events)
    incidents = tuple(
        replace(
            one,
            evidence=quote_job_text(one.evidence),
            hint=quote_job_text(one.hint),
            action_reason=quote_job_text(one.action_reason),
        )
        for one in report.incidents
    )
    message = quote_job_text(report.message)
    return replace(report, message=message, events=events, incidents=incidents)


def _with_number_keys(record: dict[str, object]) -> dict[int | str, object]:
    """Turn keys of digits back into numbers. JSON has made texts of ranks and nodes."""
    return {int(key) if key.isdecimal() else key: value for key, value in record.items()}
