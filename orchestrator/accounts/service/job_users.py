"""Finds the Unix user with whose rights the server opens a job's files."""

from __future__ import annotations

import functools
import os
import pwd
import time

from orchestrator.accounts.model.projects import Project
from orchestrator.accounts.store.projects import SqlProjects
from orchestrator.errors import Unavailable
from workers.system.file_rights import FileUser

CACHE_S = 5  # listing a job's files asks once for each folder


def find_file_user(project: Project) -> FileUser | None:
    """Return the ids of a project's Unix user; None if it has none.

    That is the account that an admin has named in ``unix_user``, else the automatic ``uid`` that
    KeepStep has assigned. Raises PermissionError if this machine lacks the named account.
    """
    if project.unix_user is None:
        if project.uid is None or os.geteuid() != 0:  # only root switches to an automatic user
            return None
        return FileUser.from_uid(project.uid)
    try:
        return FileUser.from_uid(pwd.getpwnam(project.unix_user).pw_uid)
    except KeyError:
        raise PermissionError(
            f"the server's machine has no user {project.unix_user}; "
            "add it with the same id as on the nodes"
        ) from None


class JobUsers:
    """Finds the Unix user with whose rights the server opens a job's files."""

    def __init__(self, projects: SqlProjects) -> None:
        self._projects = projects
        self._cached = functools.lru_cache(maxsize=1024)(self._read)

    def find(self, job_id: str) -> FileUser | None:
        """Return the user of a job's project; None if it has none.

        Raises OSError if that is unknown.
        """
        return self._cached(job_id, time.monotonic() // CACHE_S)

    def _read(self, job_id: str, _period: float) -> FileUser | None:
        """Look up a job's user. ``_period`` is only part of the cache key, so entries expire."""
        try:
            project = self._projects.of_job(job_id)
        except Unavailable as error:
            raise OSError(f"cannot find out who owns the files of job {job_id}: {error}") from error
        if project is None:
            raise FileNotFoundError(f"job {job_id} was deleted")
        return find_file_user(project)
