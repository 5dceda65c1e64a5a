"""KeepStep's records in a job's folder. Each is written atomically, and ignored if it is invalid.

- ``owner.json``: the job, attempt and generation that may commit checkpoints there. A folder
  belongs to one job forever. Attempt and generation only increase, and older ones can no longer
  commit. Once a job has claimed its folder, one without this file counts as a bare mount point.
- ``outcome.json``: how the job ended, for a later attempt that starts because the server missed
  that. Only the owner writes it, and only if no further attempt should follow.
- ``last-report.json``: for the server, the report of an attempt whose nodes shut down.
"""

import contextlib
import json
from dataclasses import asdict, dataclass, replace
from functools import cache

from pydantic import TypeAdapter, ValidationError

from keepstep.protocol.sanitizing import quote_job_text, sanitize
from keepstep.state.tree import StateError
from workers.contract.messages import GroupReport, Outcome, RunEnded
from workers.storage.folders import open_folder, read_small_file

OWNER = "owner.json"
_NUMBER_LIMIT = 10**9  # of attempts and generations, as in the names of checkpoints


@dataclass(frozen=True)
class FolderOwner:
    job_id: str
    attempt: int
    generation: int


class Fenced(StateError):
    """The folder belongs to a later attempt or generation, or to another job."""


class NotMounted(OSError):
    """The folder that a job has claimed is not there. Its only argument is the URL."""

    def __str__(self) -> str:
        remedy = (
            "Mount it. If the folder was deleted, restore it or submit the job again. "
            "If only this file was, create it empty"
        )
        return (
            f"{self.args[0]}/{OWNER} is missing, so the storage is probably not mounted. {remedy}"
        )


def has_owner(storage_url: str) -> bool:
    """Return whether the file exists, whatever it holds. Raises OSError."""
    try:
        open_folder(storage_url).open(OWNER).close()
    except FileNotFoundError, NotADirectoryError:
        return False
    except StateError:  # the job has put something else there
        pass
    return True


def require_mounted(storage_url: str, is_claimed: bool) -> None:
    """Check that a claimed folder still has its owner file. Raises NotMounted, OSError."""
    if is_claimed and not has_owner(storage_url):
        raise NotMounted(storage_url)


def read_owner(storage_url: str) -> FolderOwner | None:
    """Return the folder's owner; None if its file is missing or invalid. Raises OSError."""
    folder = open_folder(storage_url)
    if folder.size(OWNER) is None:
        return None
    # The job can write anything into this file, such as an infinite number or deeply nested JSON.
    # Every way in which reading it can fail on that means that it is invalid.
    with contextlib.suppress(
        ValueError, TypeError, KeyError, OverflowError, RecursionError, StateError
    ):
        record = json.loads(read_small_file(folder, OWNER))
        owner = FolderOwner(
            str(record["job_id"]), int(record["attempt"]), int(record["generation"])
        )
        # Larger numbers would not fit into the names of checkpoints, so they are invalid too.
        if max(abs(owner.attempt), abs(owner.generation)) < _NUMBER_LIMIT:
            return owner
    return None


def claim_ownership(storage_url: str, owner: FolderOwner) -> None:
    """Make ``owner`` the owner of the folder. Raises Fenced, OSError."""
    current = check_ownership(storage_url, owner)
    if current != owner:
        open_folder(storage_url).write(OWNER, [json.dumps(asdict(owner)).encode()])


def check_ownership(storage_url: str, owner: FolderOwner) -> FolderOwner | None:
    """Check that ``owner`` may write in the folder. Return its current owner, if it has one.

    Raises Fenced if another job or a later generation owns it, OSError.
    """
    current = read_owner(storage_url)
    if current is None:
        return None
    if current.job_id != owner.job_id:
        raise Fenced(
            f"{storage_url} belongs to job {current.job_id}, not to {owner.job_id}; "
            "each job needs its own folder: choose another checkpoint.storage, "
            f"or delete {OWNER} there if that job no longer exists"
        )
    if (current.attempt, current.generation) > (owner.attempt, owner.generation):
        raise Fenced(
            f"attempt {owner.attempt}, generation {owner.generation} was replaced by attempt "
            f"{current.attempt}, generation {current.generation}, "
            "so it must not write checkpoints any more"
        )
    return current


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
    except ValidationError, StateError:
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
    except ValueError, RecursionError, StateError:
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
