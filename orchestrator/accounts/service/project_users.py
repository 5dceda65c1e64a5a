"""Chooses the Unix user of each project's jobs. The server opens a job's files with its rights.

A project gets a uid once someone other than an admin may run code in it. Once the cluster has a
user who is no admin, every other project gets one with its next job. A project keeps its uid, and
all its jobs use it, also an admin's.
"""

import functools
import os
import pwd
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from orchestrator.accounts.model import FIRST_ADMIN, Project, UserRecord, UserRole
from orchestrator.accounts.principal import SERVER
from orchestrator.accounts.rules import (
    IsolationSupport,
    explain_blocked,
    explain_exposure,
    find_blocked_projects,
    find_exposed_users,
    find_isolation_fault,
    forbids_root,
    shared_projects,
)
from orchestrator.accounts.store import SqlProjects
from orchestrator.errors import RefusedError, Unavailable
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.storage.access import allow_traversal, inspect_isolation, share_by_name
from workers.contract.group_spec import GroupSpec, UnixUser
from workers.storage.folders import local_path
from workers.system.background import BoundedExecutor
from workers.system.unix_users import FileUser

CACHE_S = 5  # listing a job's files asks once for each folder
INSPECT_S = 1.0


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


class ProjectUsers:
    """Chooses the Unix user of each project's jobs.

    ``uids``: the range for new projects. ``isolate_admins``: every project gets one with its first
    job. ``trust_submitters``: jobs need not be kept apart. Every method can raise Unavailable.
    """

    def __init__(
        self,
        store: SqlStore,
        layout: StorageLayout,
        uids: range,
        isolate_admins: bool = False,
        trust_submitters: bool = False,
    ) -> None:
        self._store = store
        self._layout = layout
        self._storage = layout.jobs.rpartition("/")[0]
        self._uids = uids
        self._isolate_admins = isolate_admins
        self._inspections = BoundedExecutor(4)
        self._support = IsolationSupport(
            os.geteuid() == 0, isolate_admins=isolate_admins, trust_submitters=trust_submitters
        )

    def inspect(self) -> IsolationSupport:
        """Return what the installation offers. While its storage fails, the last result stands."""
        settings = (self._storage, self._isolate_admins, self._support.trust_submitters)
        with suppress(OSError):
            self._support = self._inspections.wait(inspect_isolation, *settings, limit_s=INSPECT_S)
        return self._support

    def find_blocked(self) -> dict[str, str]:
        """Return by project why its jobs must wait, with the remedy."""
        support = self.inspect()
        projects = self._store.projects.all().values()
        blocked = find_blocked_projects(projects, self._store.accounts.users(), support)
        return {project.name: explain_blocked([project], support) for project in blocked}

    def find_fault(self) -> str | None:
        """Return what an admin must fix so that jobs run, and are kept apart."""
        projects = list(self._store.projects.all().values())
        return find_isolation_fault(projects, self._store.accounts.users(), self.inspect())

    def refuse_exposure(
        self, users: Sequence[UserRecord] = (), projects: Sequence[Project] = ()
    ) -> None:
        """Refuse to save users or projects through which one more user could become an admin.

        Raises RefusedError ``cannot_isolate``.
        """
        support = self.inspect()
        old_projects = self._store.projects.all()
        old_users = self._store.accounts.users()
        new_projects = old_projects | {project.name: project for project in projects}
        exposed = find_exposed_users(new_projects.values(), users or old_users, support)
        exposed -= find_exposed_users(old_projects.values(), old_users, support)
        if exposed:
            raise RefusedError("cannot_isolate", explain_exposure(exposed))

    def assign_uids(self) -> None:
        """Give a uid to each project whose members need one, as far as the range lasts."""
        projects = list(self._store.projects.all().values())
        for project in shared_projects(projects, self._store.accounts.users()):
            if project.uid is None:
                self._store.projects.assign_uid(project.name, self._uids)

    def choose_user(self, job: Job) -> UnixUser | None:
        """Return the Unix user of a job, and give its project a uid if it needs one.

        An account that an admin has named for the project wins. Otherwise the user is the project's
        uid. If it cannot get one, the result carries a ``refusal`` that says why. None: the cluster
        has only admins, so the job may run as root.
        """
        project = self._store.projects.all().get(job.project) or Project(job.project)
        # In the server's own storage, only root can create the job's folder for that user.
        gets_folder = self._is_in_local_server_storage(job)
        if project.unix_user is not None:
            return UnixUser(project.unix_user, gets_folder)
        users = self._store.accounts.users()
        uid = project.uid
        if uid is None and not self._isolate_admins and not self._has_other_authors(job, users):
            if not forbids_root(users):
                return None
            # A uid is for good. Without one, the admin can still go back by removing the users.
            if refusal := self.find_blocked().get(project.name):
                return UnixUser("", gets_folder, refusal=refusal)
        if uid is None:
            uid = self._store.projects.assign_uid(project.name, self._uids)
        # An optional user lets the job run on nodes that cannot switch users. A root server never
        # allows that, because a job could read Ray's token there and use it to become root.
        optional = os.geteuid() != 0 and not self._isolate_admins
        if uid is None:
            refusal = (
                f"all {len(self._uids)} uids of the setting project_uids are used; "
                "ask an admin to widen that range"
            )
            return UnixUser("", gets_folder, optional=optional, refusal=refusal)
        return UnixUser(f"keepstep-{uid}", gets_folder, uid, optional)

    def with_user(self, spec: GroupSpec) -> GroupSpec:
        """Return the spec with its job's Unix user, and the folder of the job that it retries.

        If the job must run as that user, also let the user read the job's code and uploads. With
        an ``optional`` user, nodes that are not root keep their own, and we change no permissions.
        """
        job = self._find_job(spec.job_id)
        if job is None:
            raise Unavailable(f"job {spec.job_id} was deleted")
        spec = self._limit_trust(spec, job)
        user = self.choose_user(job)
        if user is None:
            return spec
        if not user.optional:
            self._share_code(spec)
        return replace(
            spec, unix_user=replace(user, earlier_folders=self._list_earlier_folders(spec, job))
        )

    def _limit_trust(self, spec: GroupSpec, job: Job) -> GroupSpec:
        """Return the spec with limits that keep the job from running another Unix user's code.

        A job's folder names its image and packages, and its checkpoints may hold pickles. So flag a
        starting checkpoint (``origin``) from an untrusted job, and name the folder of the retried
        job only if that is trusted.
        """
        origin = spec.origin
        if origin and origin.job_id and not self._find_trusted_job(origin.job_id, job.project):
            origin = replace(origin, is_of_other_project=True)
        return replace(
            spec,
            origin=origin,
            parent_url=self._find_earlier_folder(job, job.parent),
            continued_url=self._find_earlier_folder(job, self._find_continued_id(job)),
        )

    def _find_continued_id(self, job: Job) -> str | None:
        """Return the job whose files a retry continues, or None if it begins another training.

        That is the writer of its checkpoint. For a script's own, it is the last job that has run.
        """
        if job.spec.restart.resume is None:
            source = self._find_job(job.origin.job_id if job.origin else None)
        else:
            source = self._find_job(job.parent)
            while source and source.started_at is None and self._find_job(source.parent):
                source = self._find_job(source.parent)
        is_same_training = source and (source.first_job_id or source.id) == job.first_job_id
        return source.id if source and is_same_training else None

    def _find_earlier_folder(self, job: Job, earlier_id: str | None) -> str | None:
        """Return the folder of a job that this one retries, or None if it must not be used."""
        earlier = self._find_trusted_job(earlier_id, job.project)
        if earlier is None:
            return None
        starts_from_it = job.origin is not None and job.origin.job_id == earlier.id
        if earlier.spec.checkpoint.storage != job.spec.checkpoint.storage and not starts_from_it:
            return None  # the old storage may be why it failed
        return self._layout.folder_of(earlier)

    def _find_trusted_job(self, job_id: str | None, project: str) -> Job | None:
        """Return a job if ``project`` may trust its files, else None.

        A project trusts its own jobs. It also trusts those of a project without a Unix user,
        because only admins have run code there.
        """
        source = self._find_job(job_id)
        if source is None or source.project == project:
            return source
        its_project = self._store.projects.all().get(source.project)
        if its_project and its_project.uid is None and its_project.unix_user is None:
            return source
        return None

    def _has_other_authors(self, job: Job, users: list[UserRecord]) -> bool:
        """Return whether the job's code may come from someone who is not an admin.

        That is the case if such a user may run jobs in the project, or has submitted this job
        or a job that it retries.
        """
        if shared_projects([Project(job.project)], users):
            return True
        admins = {FIRST_ADMIN, *(user.name for user in users if user.role is UserRole.ADMIN)}
        # Follow the chain of retried jobs to the first that no admin submitted.
        source: Job | None = job
        while source is not None and source.user in admins:
            source = self._find_job(source.parent)
        return source is not None

    def _share_code(self, spec: GroupSpec) -> None:
        """Let the job's Unix user read its bundle and its uploads."""
        uploads = [given.url for given in spec.inputs if given.kind == "upload"]
        with suppress(OSError):  # the job then fails with the path that it cannot open
            allow_traversal(self._storage)
            for url in filter(None, (spec.bundle_url, *uploads)):
                share_by_name(url)

    def _list_earlier_folders(self, spec: GroupSpec, job: Job) -> tuple[str, ...]:
        """Return the folders of the project's other jobs that this one reads.

        They may date from before the project had its Unix user, so the nodes must hand them over to
        that user.
        """
        urls = [
            spec.parent_url,
            spec.continued_url,
            spec.origin.url if spec.origin else None,
            *(given.url for given in spec.inputs),
        ]
        prefix = f"{self._layout.jobs}/"
        job_ids = {
            url.removeprefix(prefix).partition("/")[0]
            for url in urls
            if url and url.startswith(prefix)
        }
        folders = []
        for source in filter(None, map(self._find_job, sorted(job_ids))):
            # While a job is active, root may still run the code in its folder. So the user must not
            # get to write there yet.
            at_rest = source.state.final or source.state is JobState.SUSPENDED
            if (
                at_rest
                and source.project == job.project
                and self._is_in_local_server_storage(source)
            ):
                folders.append(prefix + source.id)
        return tuple(folders)

    def _is_in_local_server_storage(self, job: Job) -> bool:
        url = self._layout.folder_of(job)
        return url == f"{self._layout.jobs}/{job.id}" and local_path(url) is not None

    def _find_job(self, job_id: str | None) -> Job | None:
        return self._store.queries(SERVER).job(job_id) if job_id else None
