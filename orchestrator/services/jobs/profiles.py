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
_LATEST = 1e11  # Unix seconds that still make a date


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
        profile = Profile(
            time.strftime("%Y%m%d-%H%M%S-", time.gmtime(now)) + secrets.token_hex(3),
            rank,
            job.generation,
            now,
        )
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
            found = _RECORD.validate_json(
                read_small_file(self._folder(job), f"{profile_id}.json", RECORD_BYTES)
            )
        except (FileNotFoundError, ValueError, StateError):
            return None
        if (
            found.id != profile_id
            or found.file not in (None, *(profile_id + s for s in SUFFIXES))
            or not 0 <= found.requested_at < _LATEST
        ):
            return None
        if not all(
            0 <= (number or 0) < 2**53
            for number in (found.rank, found.generation, found.steps, found.bytes)
        ):
            return None
        if found.state is ProfileState.RUNNING and (
            job.state is not JobState.RUNNING or job.generation > found.generation
        ):
            # Its agent may have died too.
            return replace(found, state=ProfileState.FAILED, problem=INTERRUPTED)
        return found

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
        found = self.get(job, profile_id)
        folder = self._folder(job)
        if found.file is None:
            raise RefusedError(
                "profile_not_ready",
                f"profile {found.id} has no trace: "
                f"{found.problem or 'it is still running. Try again later'}",
            )
        size = next((file.size for file in folder.files() if file.name == found.file), None)
        if size is None:
            raise NotFoundError(
                "profile_not_found",
                f"the trace of profile {found.id} was removed from storage. Take a new profile",
            )

        def chunks(name: str) -> Generator[bytes]:
            yield from folder.read(name)

        return found.file, ArchiveStream(size, chunks(found.file))

    def _folder(self, job: Job) -> LocalFolder | RemoteFolder:
        return open_folder(self._folder_of(job)).child(FOLDER)
