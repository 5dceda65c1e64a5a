"""Keeps users out of each other's way: by Unix users, and by limits. PURE.

Projects are kept apart by running the jobs of each as a Unix user of its own. KeepStep can switch
to such a user only if it runs as root.

A user's limits only refuse new work. They never stop a job or delete data. Admins have none.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from orchestrator.accounts.model import ALL_PROJECTS, Project, UserRecord, UserRole

# Above the defaults of useradd's subordinate ids, systemd's containers, FreeIPA and SSSD.
DEFAULT_UIDS = range(2_010_000_000, 2_100_000_000)


@dataclass(frozen=True)
class IsolationSupport:
    """What an installation offers.

    ``obstacles``: why a Unix user cannot run jobs there, each with its remedy.
    """

    switches_users: bool
    object_store: bool = False
    obstacles: tuple[str, ...] = ()


def shared_projects(projects: Sequence[Project], users: Sequence[UserRecord]) -> list[Project]:
    """Return the projects in which someone other than an admin may run jobs."""
    project_names = {
        name
        for user in users
        if user.role in (UserRole.SUBMITTER, UserRole.OPERATOR)
        for name in user.projects
    }
    return [
        project
        for project in projects
        if project.name in project_names or ALL_PROJECTS in project_names
    ]


def forbids_root(users: Sequence[UserRecord]) -> bool:
    """Return whether even the jobs of admins need a Unix user.

    Anyone who is no admin could enter such a job through the open port of its framework.
    """
    return any(user.role is not UserRole.ADMIN for user in users)


def isolation_gaps(
    projects: Sequence[Project], users: Sequence[UserRecord], support: IsolationSupport
) -> list[str]:
    """Return a warning for each way in which jobs are not kept apart, or cannot run.

    An installation that only admins use has none.
    """
    shared = shared_projects(projects, users)
    # An exposed project names no Unix user, and KeepStep cannot switch to one. All other projects
    # are isolated: their jobs must run as their own Unix user. ``support.obstacles`` lists what
    # prevents that on this installation, and each obstacle makes those jobs fail.
    exposed = [
        project for project in shared if not support.switches_users and project.unix_user is None
    ]
    needing_user = projects if support.switches_users and forbids_root(users) else shared
    isolated = [project for project in needing_user if project not in exposed]
    gaps = []
    if exposed:
        gaps.append(
            f"Jobs of {_name_projects(exposed)} run as the user of Ray, "
            "because KeepStep does not run as root. "
            "Whoever submits there can read the admin's token, and read, "
            "change and delete all jobs' files and secrets. "
            "To keep jobs apart, run KeepStep as root"
        )
    for unix_user in sorted({project.unix_user for project in shared if project.unix_user}):
        same_user_projects = [project for project in projects if project.unix_user == unix_user]
        if len(same_user_projects) > 1:
            gaps.append(
                f"Jobs of {_name_projects(same_user_projects)} all run as {unix_user}, "
                "so they can read each other's files and secrets. Give each its own"
            )
    if isolated:
        gaps += [
            f"Jobs of {_name_projects(isolated)} will fail, because {obstacle}"
            for obstacle in support.obstacles
        ]
    if isolated and support.object_store:
        gaps.append(
            "The storage is an object store, so only its own rules keep projects apart, "
            "and their jobs do not get the nodes' login. "
            "Give each project a `--unix-user` with its own login there"
        )
    return gaps


def _name_projects(projects: Sequence[Project]) -> str:
    names = ", ".join(project.name for project in projects)
    return f"project {names}" if len(projects) == 1 else f"the projects {names}"


GB = 10**9


@dataclass(frozen=True)
class UserLimits:
    """How much of the server one user may occupy.

    ``connections``: requests and streams that the server answers at a time.
    """

    connections: int = 100
    waiting_jobs: int = 5000
    storage_gb: float = 10_000

    def explain_full_queue(self, user: str, waiting: int) -> str | None:
        """Return why a user with ``waiting`` jobs cannot queue another; None if they can."""
        if waiting < self.waiting_jobs:
            return None
        return (
            f"user {user} would have {waiting + 1} waiting jobs, "
            f"and the limit is {self.waiting_jobs}. "
            "Wait, cancel some jobs, or ask an admin to raise the setting user_waiting_jobs"
        )

    def explain_full_storage(self, user: str, total_bytes: float) -> str | None:
        """Return why a user cannot store that much; None if they can."""
        if total_bytes <= self.storage_gb * GB:
            return None
        return (
            f"user {user} has {total_bytes / GB:g} GB of checkpoints, "
            f"and the limit is {self.storage_gb:g} GB. "
            "Delete old jobs, or ask an admin to raise the setting user_storage_gb"
        )
