"""What jobs hold in storage."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from orchestrator.jobs.model.states import JobState


class FolderSize(NamedTuple):
    """The bytes in a job's folder."""

    checkpoint_bytes: int = 0
    other_bytes: int = 0


class StoredJob(NamedTuple):
    """A job with its folder's size, which is 0 until ``measured_at``. Times are Unix seconds."""

    id: str
    name: str
    project: str
    user: str
    state: str
    ended_at: float | None
    measured_at: float | None
    has_pin: bool
    is_needed: bool  # by another job
    checkpoint_bytes: int
    other_bytes: int


@dataclass(frozen=True)
class JobFilter:
    """Chooses jobs. Empty fields filter nothing."""

    job_id: str = ""
    project: str = ""
    user: str = ""
    state: JobState | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    ended_before: float | None = None
