"""Gives a new job its project, and refuses what that project can never run or must not read."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from urllib.parse import unquote

from keepstep.client.transfer.upload_manifest import SCHEME
from orchestrator.adapters.db.repositories.queries import JobQueries
from orchestrator.core.access.permissions import ALL_PROJECTS, Permission
from orchestrator.core.lifecycle.group_spec import build_storage_layout, storage_url
from orchestrator.core.model.node_labels import matches_gpu_type
from orchestrator.core.model.projects import ANY_TYPE, DEFAULT_PROJECT, Project
from orchestrator.core.model.resources import format_quantity
from orchestrator.core.spec.errors import FieldError, InvalidSpecError
from orchestrator.core.spec.job_spec import JOB_ID, JobSpec
from orchestrator.principal import Principal
from workers.storage.folders import local_path

# Other protocols of fsspec can wrap a local path. Its drivers skip a second scheme, so that would
# hide the bucket from our checks.
PLAIN_URL = re.compile(r"(s3a?|gc?s|az|abfss?|hf)://(?!.*://)[^?#]*")


def admit_job(
    spec: JobSpec, projects: Mapping[str, Project], queries: JobQueries, closed: Sequence[str]
) -> JobSpec:
    """Return the spec with its project.

    ``closed``: the server's own folders, its storage first. Raises InvalidSpecError,
    ForbiddenError.
    """
    project = _project(spec.project, projects, queries.principal)
    problems = [*_beyond_quota(spec, project)]
    if not queries.principal.may(Permission.ADMINISTER):
        foreign = [
            path for other in projects.values() if other is not project for path in other.paths
        ]
        for field, url in _places(spec):
            problem = _out_of_bounds(url, project, closed, foreign, queries)
            if problem:
                problems.append(FieldError(field, problem))
            elif field == "checkpoint.storage" and not _in_paths(url, project):
                remedy = (
                    f"leave it out, or ask an admin to run `keepstep project set {project.name} "
                    f"--path {url}`"
                )
                problems.append(
                    FieldError(field, f"only an admin chooses where jobs are stored; {remedy}")
                )
            elif field == "checkpoint.storage" and _names_foreign_job(url, project, queries):
                problems.append(
                    FieldError(
                        field,
                        f"{url} contains a job id that is not of project {project.name}; "
                        "choose another path",
                    )
                )
    if problems:
        raise InvalidSpecError(*problems)
    return spec.model_copy(update={"project": project.name})


def _project(wanted: str | None, projects: Mapping[str, Project], principal: Principal) -> Project:
    own = sorted(principal.projects - {ALL_PROJECTS})
    name = wanted or (own[0] if len(own) == 1 else DEFAULT_PROJECT)
    if wanted is None and not principal.may(Permission.RUN, name):
        raise InvalidSpecError(
            FieldError(
                "project", f"is required, because you are in several projects: {', '.join(own)}"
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


def _beyond_quota(spec: JobSpec, project: Project) -> Iterator[FieldError]:
    resources = spec.resources
    gpus = resources.gpus_per_node * (
        resources.nodes if spec.start_from else resources.min_nodes or resources.nodes
    )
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
    """Return the largest quota that the job may count against.

    The nodes' real names decide later.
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


def _places(spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Yield the paths and URLs that the server or an agent opens for the job, each with
    its field.
    """
    yield from (
        (f"inputs.{name}", url)
        for name, url in spec.inputs.items()
        if isinstance(url, str) and not url.startswith(SCHEME)
    )
    if (
        spec.start_from is not None
        and spec.start_from.path is not None
        and not spec.start_from.in_working_dir
    ):
        yield "start_from.path", spec.start_from.path
    if spec.checkpoint.storage is not None:
        yield "checkpoint.storage", spec.checkpoint.storage


def _out_of_bounds(
    url: str, project: Project, closed: Sequence[str], foreign: Sequence[str], queries: JobQueries
) -> str | None:
    if (
        ".." in re.split(r"[/\\]", unquote(url))
        or "::" in url
        or (local_path(url) is None and not PLAIN_URL.fullmatch(url))
    ):
        return (
            "must be a plain path or a URL of a bucket, without `..` or `?`; "
            "only an admin may name other places"
        )
    place = _canonicalize_url(url)
    owners = [part for part in place.split("/") if JOB_ID.fullmatch(part)]
    if owners:
        job = queries.job(owners[0]) if len(owners) == 1 else None
        is_own = (
            job
            and job.project == project.name
            and _is_within(
                place,
                _canonicalize_url(storage_url(job.id, job.spec, build_storage_layout(closed[0]))),
            )
        )
        return (
            None
            if is_own
            else (
                f"{url} is not in the folder of a job of project {project.name}; "
                "`keepstep ls` lists them"
            )
        )
    if any(_overlaps(place, _canonicalize_url(other)) for other in closed):
        return f"{url} contains or is part of KeepStep's own files; choose another place"
    if _in_paths(url, project):
        return None
    if project.paths or any(_overlaps(place, _canonicalize_url(other)) for other in foreign):
        return (
            f"{url} is not among the paths of project {project.name}; "
            "an admin can add it with `keepstep project set --path`"
        )
    return None


def _names_foreign_job(url: str, project: Project, queries: JobQueries) -> bool:
    """Check the path as written: the server takes the rights of the first job in it, and a link can
    become a folder later.
    """
    jobs = (queries.job(name) for name in url.split("/") if JOB_ID.fullmatch(name))
    return any(job is None or job.project != project.name for job in jobs)


def _in_paths(url: str, project: Project) -> bool:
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
    scheme, _, rest = url.partition("://")
    return f"{ {'s3a': 's3', 'gcs': 'gs', 'az': 'abfs', 'abfss': 'abfs'}.get(scheme, scheme) }://{posixpath.normpath(rest.lstrip('/'))}"


def _is_within(place: str, folder: str) -> bool:
    return f"{place}/".startswith(f"{folder.rstrip('/')}/")


def _overlaps(one: str, other: str) -> bool:
    return _is_within(one, other) or _is_within(other, one)
