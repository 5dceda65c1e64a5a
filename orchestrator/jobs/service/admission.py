"""Gives a new job its project, and refuses what that project can never run or must not read."""

import os
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from urllib.parse import unquote

from keepstep.common.formatting import format_quantity
from orchestrator.accounts.model import ALL_PROJECTS, ANY_TYPE, DEFAULT_PROJECT, Permission, Project
from orchestrator.accounts.principal import Principal
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.spec.job_spec import JOB_ID, JobSpec
from orchestrator.jobs.store.queries import JobQueries
from orchestrator.nodes.model.node import matches_gpu_type
from workers.storage.folders import local_path

# Other protocols of fsspec can wrap a local path. Its drivers skip a second scheme, so that would
# hide the bucket from our checks.
PLAIN_URL = re.compile(r"(s3a?|gc?s|az|abfss?|hf)://(?!.*://)[^?#]*")
_SCHEME_ALIASES = {"s3a": "s3", "gcs": "gs", "az": "abfs", "abfss": "abfs"}


def admit_job(
    spec: JobSpec,
    projects: Mapping[str, Project],
    queries: JobQueries,
    layout: StorageLayout,
    closed: Sequence[str],
) -> JobSpec:
    """Choose a new job's project, check its quota and paths, and return the spec with it.

    ``closed``: the server's own folders. Raises InvalidSpecError, ForbiddenError.
    """
    project = _choose_project(spec.project, projects, queries.principal)
    problems = list(_find_quota_problems(spec, project))
    # Admins may name any place. Others must not reach the files of the server or of other projects.
    if not queries.principal.is_admin:
        foreign_paths = [
            path for other in projects.values() if other is not project for path in other.paths
        ]
        for field, url in _list_places(spec, layout):
            problem = _explain_forbidden_place(url, project, layout, closed, foreign_paths, queries)
            if not problem and field == "checkpoint.storage":
                problem = _explain_forbidden_storage(url, project, queries)
            if problem:
                problems.append(FieldError(field, problem))
    if problems:
        raise InvalidSpecError(*problems)
    return spec.model_copy(update={"project": project.name})


def name_project(wanted: str | None, principal: Principal) -> str:
    """Return the ``wanted`` project, else the user's only one, else the default project."""
    own_projects = principal.projects - {ALL_PROJECTS}
    return wanted or (min(own_projects) if len(own_projects) == 1 else DEFAULT_PROJECT)


def _choose_project(
    wanted: str | None, projects: Mapping[str, Project], principal: Principal
) -> Project:
    """Return the project of a new job.

    Raises InvalidSpecError, or ForbiddenError if the user may not run jobs in it.
    """
    own_projects = sorted(principal.projects - {ALL_PROJECTS})
    name = name_project(wanted, principal)
    # A user who is in several projects, but not in the default one, must name a project.
    if wanted is None and not principal.may(Permission.RUN, name):
        raise InvalidSpecError(
            FieldError(
                "project",
                f"is required, because you are in several projects: {', '.join(own_projects)}",
            )
        )
    principal.audit(project=name)
    principal.require(name)
    if name not in projects:
        text = (
            f"there is no project {name}; projects: {', '.join(sorted(projects)[:20])}. "
            "An admin adds one with `keepstep project set`"
        )
        raise InvalidSpecError(FieldError("project", text))
    return projects[name]


def _find_quota_problems(spec: JobSpec, project: Project) -> Iterator[FieldError]:
    """Yield an error if the job needs more GPUs than its project could ever give it.

    The project's limit is a hard cap. GPUs beyond its quota are borrowed, and only a preemptible
    job may borrow.
    """
    resources = spec.resources
    # An elastic job can start with ``min_nodes``. But a checkpoint that it starts from may need all
    # nodes.
    fewest_nodes = resources.nodes if spec.start_from else spec.node_counts[-1]
    gpus = resources.gpus_per_node * fewest_nodes
    needs = f"the job needs {format_quantity(gpus, 'GPU')}"
    if project.limit is not None and gpus > project.limit:
        yield FieldError(
            "resources",
            f"{needs}, but project {project.name} has a limit of {project.limit}; "
            "ask for fewer, or ask an admin",
        )
    elif (
        project.quota
        and spec.preemptible is not True
        and gpus > _largest_quota(project, resources.gpu_type)
    ):
        text = (
            f"{needs}, but project {project.name} has a quota of {project.quota_in_words()}. "
            "Only a job that can be preempted may borrow"
        )
        yield FieldError(
            "preemptible",
            f"{text}: ask for fewer GPUs, or if the script can resume, "
            "add `--set preemptible=true`",
        )


def _largest_quota(project: Project, types: Sequence[str]) -> int:
    """Return the largest quota that a job with these GPU ``types`` may count against.

    A quota and a job may each give only part of a GPU's name, so it is enough that either name
    matches the other. Which quota really applies depends on the nodes that the job gets later.
    """

    def may_apply(name: str) -> bool:
        return (
            name == ANY_TYPE
            or not types
            or any(
                matches_gpu_type(name, wanted) or matches_gpu_type(wanted, name) for wanted in types
            )
        )

    return max((gpus for name, gpus in project.quota.items() if may_apply(name)), default=0)


def _list_places(spec: JobSpec, layout: StorageLayout) -> Iterator[tuple[str, str]]:
    """Yield the field and the value of each path or URL that KeepStep opens for the job."""
    for name, url in spec.inputs.items():
        # ``InputChecks`` decides who may read an output or an upload.
        if isinstance(url, str) and not layout.find_upload(url):
            yield f"inputs.{name}", url
    start_from = spec.start_from
    if start_from is not None and start_from.path is not None and not start_from.in_working_dir:
        yield "start_from.path", start_from.path
    if spec.checkpoint.storage is not None:
        yield "checkpoint.storage", spec.checkpoint.storage


def _explain_forbidden_place(
    url: str,
    project: Project,
    layout: StorageLayout,
    server_folders: Sequence[str],
    foreign_paths: Sequence[str],
    queries: JobQueries,
) -> str | None:
    """Return why a user who is not an admin may not name a path or URL, or None if they may.

    The first rule that applies decides:

    1. The URL must be plain, so that we can see where it leads.
    2. A path with a job id must be inside the folder of that job, which must be of this project.
    3. ``server_folders`` are closed.
    4. The paths that an admin has given the project are open.
    5. A project without such paths may use any place outside ``foreign_paths``, those of other
       projects.
    """
    if not _is_plain_url(url):
        return (
            "must be a plain path or a URL of a bucket, without `..` or `?`; "
            "only an admin may name other places"
        )
    place = _canonicalize_url(url)
    job_ids = [part for part in place.split("/") if JOB_ID.fullmatch(part)]
    if job_ids:
        job = queries.job(job_ids[0]) if len(job_ids) == 1 else None
        if job and job.project == project.name:
            job_folder = layout.folder_of(job)
            if _is_within(place, _canonicalize_url(job_folder)):
                return None
        return (
            f"{url} is not in the folder of a job of project {project.name}; "
            "`keepstep ls` lists them"
        )
    if any(_overlaps(place, _canonicalize_url(folder)) for folder in server_folders):
        return f"{url} contains or is part of KeepStep's own files; choose another place"
    if _is_in_project_paths(url, project):
        return None
    if project.paths or any(_overlaps(place, _canonicalize_url(path)) for path in foreign_paths):
        return (
            f"{url} is not among the paths of project {project.name}; "
            "an admin can add it with `keepstep project set --path`"
        )
    return None


def _is_plain_url(url: str) -> bool:
    """Return whether a path or URL shows where it leads, so that our checks can judge it."""
    has_parent_step = ".." in re.split(r"[/\\]", unquote(url))
    chains_protocols = "::" in url  # fsspec's syntax
    if has_parent_step or chains_protocols:
        return False
    return local_path(url) is not None or PLAIN_URL.fullmatch(url) is not None


def _explain_forbidden_storage(url: str, project: Project, queries: JobQueries) -> str | None:
    """Return why a user who is not an admin may not store a job at ``url``, or None if they may."""
    if not _is_in_project_paths(url, project):
        remedy = (
            f"leave it out, or ask an admin to run `keepstep project set {project.name} "
            f"--path {url}`"
        )
        return f"only an admin chooses where jobs are stored; {remedy}"
    if _names_foreign_job(url, project, queries):
        return f"{url} contains a job id that is not of project {project.name}; choose another path"
    return None


def _names_foreign_job(url: str, project: Project, queries: JobQueries) -> bool:
    """Return whether a path contains the id of a job that is not of this project.

    This checks the path as written, with its links unresolved. The server opens a path with the
    rights of the first job in it, and a link can become a folder later.
    """
    jobs = (queries.job(name) for name in url.split("/") if JOB_ID.fullmatch(name))
    return any(job is None or job.project != project.name for job in jobs)


def _is_in_project_paths(url: str, project: Project) -> bool:
    return any(
        _is_within(_canonicalize_url(url), _canonicalize_url(path)) for path in project.paths
    )


def _canonicalize_url(url: str) -> str:
    """Return one spelling for each place, with symbolic links resolved."""
    path = local_path(url)
    if path is not None:
        return os.path.realpath(path)
    return normalize_bucket_url(url)


def normalize_bucket_url(url: str) -> str:
    """Return one spelling for all URLs of the same place in a bucket."""
    scheme, _, path = url.partition("://")
    scheme = _SCHEME_ALIASES.get(scheme, scheme)
    return f"{scheme}://{posixpath.normpath(path.lstrip('/'))}"


def _is_within(place: str, folder: str) -> bool:
    return f"{place}/".startswith(f"{folder.rstrip('/')}/")


def _overlaps(one: str, other: str) -> bool:
    return _is_within(one, other) or _is_within(other, one)
