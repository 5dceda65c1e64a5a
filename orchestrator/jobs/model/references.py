"""References: which job needs which checkpoint, output or bundle. PURE."""

import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePosixPath

from orchestrator.jobs.spec.environment import JobOutput
from orchestrator.jobs.spec.job_spec import JobSpec
from workers.contract.messages import Origin

ALL_CHECKPOINTS = "*"


class ReferenceKind(StrEnum):
    """The field of the spec that needs the data. It decides how long the reference holds."""

    START_FROM = "start_from"  # until the job has its own checkpoint, or ends
    INPUT = "inputs"  # until the job ends
    STORAGE = "checkpoint.storage"  # until the job is deleted
    BUNDLE = "bundle"  # until the job is deleted, because a retry runs the same code


@dataclass(frozen=True)
class DataReference:
    """A job's need for a checkpoint, output or bundle.

    ``source``: a job's id or a bundle's sha256. ``checkpoint``: the name of a
    checkpoint's folder in that job, or ALL_CHECKPOINTS.
    """

    kind: ReferenceKind
    source: str
    checkpoint: str = ""


@dataclass(frozen=True)
class DependentJob:
    """A job whose reference still holds."""

    id: str
    project: str
    kind: ReferenceKind


def list_named_references(spec: JobSpec, origin: Origin | None) -> Iterator[DataReference]:
    """Yield the references to data that a job names by id.

    ``origin`` is the checkpoint that the job starts from.
    """
    if origin is not None and origin.job_id:
        yield DataReference(ReferenceKind.START_FROM, origin.job_id, posixpath.basename(origin.url))
    if spec.bundle is not None:
        yield DataReference(ReferenceKind.BUNDLE, spec.bundle)
    for source in spec.inputs.values():
        if isinstance(source, JobOutput):
            yield DataReference(ReferenceKind.INPUT, source.job)


def list_paths(spec: JobSpec, origin: Origin | None) -> Iterator[tuple[ReferenceKind, str]]:
    """Yield the data that a job names by path or URL instead of by id.

    Only a look into storage can tell which job owns such data. ``origin`` is the checkpoint that
    the job starts from.
    """
    if origin is not None and not origin.job_id:
        yield ReferenceKind.START_FROM, origin.url
    if spec.checkpoint.storage is not None:
        yield ReferenceKind.STORAGE, spec.checkpoint.storage
    for source in spec.inputs.values():
        if isinstance(source, str):
            yield ReferenceKind.INPUT, source


def find_shared_pattern(spec: JobSpec) -> PurePosixPath | None:
    """Return ``restart.resume.when`` if it lies outside the job's own folder.

    The spec allows no other way out of that folder than an absolute path.
    """
    resume = spec.restart.resume
    if resume is None or not resume.when.startswith("/"):
        return None
    return PurePosixPath("/", resume.when.lstrip("/"))  # pathlib keeps two leading slashes


def find_pattern_holder(spec: JobSpec, active: Mapping[str, JobSpec]) -> str | None:
    """Return an active job whose own checkpoints a new job would take for its own.

    A job that it waits for, also through others, has ended by then. ``active``: specs by job id.
    """
    pattern = find_shared_pattern(spec)
    concurrent = dict(active)
    awaited = [*spec.after]
    while awaited:
        if earlier := concurrent.pop(awaited.pop().job, None):
            awaited += earlier.after
    for job_id, other_spec in concurrent.items():
        other = find_shared_pattern(other_spec)
        if (
            pattern
            and other
            and (pattern == other or pattern.full_match(other) or other.full_match(pattern))
        ):
            return job_id
    return None


def explain_shared_pattern(job_id: str | None) -> str:
    """Return the refusal. ``job_id`` is None if the user may not see that job."""
    holder = f"job {job_id}" if job_id else "a job in another project"
    return (
        f"{holder} has not ended and resumes from the same files, so each would load the other's "
        "checkpoints. Save in the working directory and use a relative path, choose another "
        "folder, or wait for that job with `after`"
    )


def explain_missing_pin(job_id: str, state: str, step: int) -> str:
    return (
        f"job {job_id} is {state} and may remove this checkpoint before the new job reads it; "
        f"pin it first: `keepstep job checkpoints pin {job_id} {step}`"
    )


def explain_pruned_folder(job_id: str, state: str) -> str:
    return (
        f"job {job_id} is {state} and may remove checkpoints from this folder while the new job "
        "reads it; name a pinned checkpoint or another subfolder, or add `after: [{job: "
        f"{job_id}}}]`"
    )


def explain_unknown_job(ref: str, project: str | None) -> str:
    return (
        f"no job has the id or name {ref!r} in project {project}; `keepstep ls` lists them. "
        "A job of another project needs its id"
    )
