"""Says where jobs are not kept apart. PURE."""

from __future__ import annotations

from collections.abc import Sequence

from orchestrator.core.access import ALL_PROJECTS, User, UserRole
from orchestrator.core.projects import Project


def isolation_gaps(projects: Sequence[Project], users: Sequence[User], object_store: bool) -> list[str]:
    """Return one sentence for each gap that someone other than an admin could use. A person alone has none."""
    joined = {name for user in users if user.role in (UserRole.SUBMITTER, UserRole.OPERATOR) for name in user.projects}
    used = [project for project in projects if project.name in joined or ALL_PROJECTS in joined]
    gaps = []
    if shared := [project.name for project in used if project.unix_user is None]:
        gaps.append(
            f"Jobs of {_names(shared)} run as the user of Ray, so whoever submits there can read the tokens and all jobs' files and "
            "secrets. Run `keepstep project set NAME --unix-user USER`"
        )
    for user in sorted({project.unix_user for project in used if project.unix_user}):
        if len(names := [project.name for project in projects if project.unix_user == user]) > 1:
            gaps.append(f"Jobs of {_names(names)} all run as {user}, so they can read each other's files and secrets. Give each its own")
    if object_store and len(shared) < len(used):
        gaps.append("The storage is an object store, so only its own rules keep projects apart. Give each Unix user its own login there")
    return gaps


def _names(projects: Sequence[str]) -> str:
    return f"{'project' if len(projects) == 1 else 'the projects'} {', '.join(projects)}"
