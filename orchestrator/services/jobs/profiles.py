"""Profiles of jobs: request one, list them, read a trace.

A job can write to its folder, so records from there are checked.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Callable, Generator
from dataclasses import replace

from pydantic import TypeAdapter

from keepstep.state.tree import StateError
from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.errors import NotFoundError, RefusedError
from orchestrator.ports import ArchiveStream, GroupBackend, WallClock
from orchestrator.principal import ScopedService
from orchestrator.services.jobs.service import require_ranks
from workers.contract.profiles import (
    FOLDER,
    INTERRUPTED,
    PROFILE_ID,
    SUFFIXES,
    Profile,
    ProfileState,
)
from workers.storage.folders import LocalFolder, RemoteFolder, open_folder, read_small_file

RECORD_BYTES = 16_384
_RECORD = TypeAdapter(Profile)
_MAX_TIMESTAMP = 1e11  # Unix seconds that still make a date


class ProfileService(ScopedService):
    """Starts, lists and reads the profiles of jobs.

    ``folder_of`` returns the URL of a job's folder. Reading raises OSError if storage fails.
    """

    def __init__(
        self, groups: GroupBackend, clock: WallClock, folder_of: Callable[[Job], str]
    ) -> None:
        self._groups = groups
        self._clock = clock
        self._folder_of = folder_of

    def start(self, job: Job, rank: int) -> Profile:
        """Ask a rank for a trace of its next steps.

        Raises RefusedError ``job_not_running``, ``rank_out_of_range``, ``profile_not_possible``.
        """
        if (
            require_ranks(job).state is not JobState.RUNNING
            or job.desired is not DesiredJobState.RUN
        ):
            raise RefusedError(
                "job_not_running",
                f"job {job.id} is {job.state}; "
                "a profile needs a job that is RUNNING and not being stopped",
            )
        if not 0 <= rank < job.spec.resources.world_size:
            raise RefusedError(
                "rank_out_of_range",
                f"rank: job {job.id} has ranks 0 to {job.spec.resources.world_size - 1}, "
                f"not {rank}",
            )
        now = self._clock.now()
        profile_id = time.strftime("%Y%m%d-%H%M%S-", time.gmtime(now)) + secrets.token_hex(3)
        profile = Profile(profile_id, rank, job.generation, requested_at=now)
        try:
            self._groups.profile(job.id, job.attempt, profile)
        except ValueError as error:
            raise RefusedError("profile_not_possible", str(error)) from error
        return profile

    def ids(self, job: Job) -> list[str]:
        """Return the ids of a job's profiles, newest first."""
        matches = (
            re.fullmatch(rf"({PROFILE_ID})\.json", file.name) for file in self._folder(job).files()
        )
        return sorted((match[1] for match in matches if match), reverse=True)

    def find(self, job: Job, profile_id: str) -> Profile | None:
        """Return a profile, or None if its record is missing or damaged."""
        if not re.fullmatch(PROFILE_ID, profile_id):
            return None
        try:
            profile = _RECORD.validate_json(
                read_small_file(self._folder(job), f"{profile_id}.json", RECORD_BYTES)
            )
        except (FileNotFoundError, ValueError, StateError):
            return None
        if not _is_plausible(profile, profile_id):
            return None
        has_rank_ended = job.state is not JobState.RUNNING or job.generation > profile.generation
        if profile.state is ProfileState.RUNNING and has_rank_ended:
            # Its agent may have died too, without updating the record.
            return replace(profile, state=ProfileState.FAILED, problem=INTERRUPTED)
        return profile

    def get(self, job: Job, profile_id: str) -> Profile:
        """Return a profile. Raises NotFoundError ``profile_not_found``."""
        found = self.find(job, profile_id)
        if found is None:
            raise NotFoundError(
                "profile_not_found",
                f"job {job.id} has no profile {profile_id!r}; "
                f"`keepstep profile {job.id} --list` lists them",
            )
        return found

    def trace(self, job: Job, profile_id: str) -> tuple[str, ArchiveStream]:
        """Return the name and the contents of a trace.

        Raises NotFoundError, RefusedError ``profile_not_ready``.
        """
        profile = self.get(job, profile_id)
        folder = self._folder(job)
        if profile.file is None:
            raise RefusedError(
                "profile_not_ready",
                f"profile {profile.id} has no trace: "
                f"{profile.problem or 'it is still running. Try again later'}",
            )
        size = next((file.size for file in folder.files() if file.name == profile.file), None)
        if size is None:
            raise NotFoundError(
                "profile_not_found",
                f"the trace of profile {profile.id} was removed from storage. Take a new profile",
            )

        def chunks(name: str) -> Generator[bytes]:
            yield from folder.read(name)

        return profile.file, ArchiveStream(size, chunks(profile.file))

    def _folder(self, job: Job) -> LocalFolder | RemoteFolder:
        return open_folder(self._folder_of(job)).child(FOLDER)


def _is_plausible(profile: Profile, profile_id: str) -> bool:
    """Return whether a record, which the job could have forged, fits its id and has sane values."""
    trace_names = [profile_id + suffix for suffix in SUFFIXES]
    numbers = (profile.rank, profile.generation, profile.steps, profile.bytes)
    return (
        profile.id == profile_id
        and (profile.file is None or profile.file in trace_names)
        and 0 <= profile.requested_at < _MAX_TIMESTAMP
        and all(0 <= (number or 0) < 2**53 for number in numbers)  # exact as a number in JSON
    )
