"""Keeps users out of each other's way: by Unix users, and by limits. PURE.

Projects are kept apart by running the jobs of each as a Unix user of its own. KeepStep can switch
to such a user only if it runs as root.

A user's limits only refuse new work. They never stop a job or delete data. Admins have none.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from keepstep.common.formatting import format_names
from orchestrator.accounts.model import ALL_PROJECTS, Project, UserRecord, UserRole

# Above the defaults of useradd's subordinate ids, systemd's containers, FreeIPA and SSSD.
DEFAULT_UIDS = range(2_010_000_000, 2_100_000_000)
JOB_ROLES = (UserRole.SUBMITTER, UserRole.OPERATOR)  # they run jobs, but are no admins


@dataclass(frozen=True)
class IsolationSupport:
    """What an installation offers.

    ``obstacles``: why a Unix user cannot run jobs there, each with its remedy. The last two
    fields are the server's settings.
    """

    switches_users: bool
    object_store: bool = False
    obstacles: tuple[str, ...] = ()
    isolate_admins: bool = False
    trust_submitters: bool = False


def shared_projects(projects: Sequence[Project], users: Sequence[UserRecord]) -> list[Project]:
    """Return the projects in which someone other than an admin may run jobs."""
    project_names = {name for user in users if user.role in JOB_ROLES for name in user.projects}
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


def find_exposed_users(
    projects: Iterable[Project], users: Sequence[UserRecord], support: IsolationSupport
) -> set[str]:
    """Return the users whose jobs could read the admin's token, unless the admin accepts that."""
    if support.switches_users or support.isolate_admins or support.trust_submitters:
        return set()
    # ALL_PROJECTS is never among these, because it includes projects that do not exist yet.
    apart = {project.name for project in projects if project.unix_user}
    return {
        user.name
        for user in users
        if user.role in JOB_ROLES and not apart.issuperset(user.projects)
    }


def explain_exposure(names: Iterable[str]) -> str:
    return (
        f"Jobs of {format_names(sorted(names))} can read the admin's token, and all jobs' files "
        "and secrets, because KeepStep does not run as root. To keep jobs apart, run KeepStep as "
        "root. To accept the risk, set `trust_submitters = true` in config.toml, and restart "
        "the server"
    )


def find_blocked_projects(
    projects: Iterable[Project], users: Sequence[UserRecord], support: IsolationSupport
) -> list[Project]:
    """Return the projects whose jobs must wait, because their Unix user could not run them."""
    if not (support.switches_users and support.obstacles):
        return []
    all_need_user = support.isolate_admins or forbids_root(users)
    return [project for project in projects if all_need_user or project.uid or project.unix_user]


def explain_blocked(projects: Sequence[Project], support: IsolationSupport) -> str:
    return (
        f"Jobs of {_name_projects(projects)} wait, because they need a Unix user of their own, "
        f"and {'. Also, '.join(support.obstacles)}"
    )


def find_isolation_fault(
    projects: Sequence[Project], users: Sequence[UserRecord], support: IsolationSupport
) -> str | None:
    """Return the gap that an admin must fix, with its remedy."""
    if blocked := find_blocked_projects(projects, users, support):
        return explain_blocked(blocked, support)
    exposed = find_exposed_users(projects, users, support)
    return explain_exposure(exposed) if exposed else None


def isolation_gaps(
    projects: Sequence[Project], users: Sequence[UserRecord], support: IsolationSupport
) -> list[str]:
    """Return a warning for each way in which jobs are not kept apart, or cannot run."""
    shared = shared_projects(projects, users)
    fault = find_isolation_fault(projects, users, support)
    gaps = [fault] if fault else []
    for unix_user in sorted({project.unix_user for project in shared if project.unix_user}):
        same_user_projects = [project for project in projects if project.unix_user == unix_user]
        if len(same_user_projects) > 1:
            gaps.append(
                f"Jobs of {_name_projects(same_user_projects)} all run as {unix_user}, "
                "so they can read each other's files and secrets. Give each its own"
            )
    has_isolated_jobs = any(project.unix_user for project in shared) or (
        support.switches_users and forbids_root(users)
    )
    if has_isolated_jobs and support.object_store:
        gaps.append(
            "The storage is an object store, so only its own rules keep projects apart, "
            "and their jobs do not get the nodes' login. "
            "Give each project a `--unix-user` with its own login there"
        )
    return gaps


def _name_projects(projects: Sequence[Project]) -> str:
    names = format_names([project.name for project in projects])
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
