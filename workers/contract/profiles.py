"""A profile in the job's folder: ``profiles/<id>.json`` describes it, and the trace is next to it.

The rank's agent writes both.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

FOLDER = "profiles"
PROFILE_ID = r"[0-9]{8}-[0-9]{6}-[0-9a-f]{6}"  # UTC date and time, then random digits
SUFFIXES = (".pt.trace.json.gz", ".xplane.pb")  # by which viewers recognize traces
INTERRUPTED = "the rank ended before the trace was stored. Try again while the job trains"


class ProfileState(StrEnum):
    RUNNING = "RUNNING"
    READY = "READY"
    FAILED = "FAILED"


@dataclass(frozen=True)
class Profile:
    id: str
    rank: int
    generation: int
    requested_at: float  # Unix seconds
    state: ProfileState = ProfileState.RUNNING
    steps: int | None = None  # that were finished during the trace
    file: str | None = None
    bytes: int | None = None
    problem: str | None = None
