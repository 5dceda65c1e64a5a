"""Checks the inputs of a new job as far as the server can see them, and ties outputs of other jobs
to their ids.
"""

from __future__ import annotations

from pathlib import Path

from orchestrator.accounts.service.ownership import OwnershipService
from orchestrator.errors import NotFoundError, Unavailable
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.references import explain_unknown_job
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.spec.inputs import JobOutput
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.sections import After
from orchestrator.jobs.store.queries import JobQueries
from workers.storage.folders import find_url_problem, local_path, open_folder
from workers.system.background import BoundedExecutor

STORAGE_TIMEOUT_S = 10.0


class _UnusableInputError(Exception):
    """An input cannot work. The message has the remedy."""


class InputChecks:
    """Checks and resolves the inputs of a new job.

    ``one_machine``: the nodes see the same paths as the server.
    """

    def __init__(self, layout: StorageLayout, one_machine: bool) -> None:
        self._layout = layout
        self._one_machine = one_machine
        self._calls = BoundedExecutor(16)

    def resolve_inputs(
        self,
        spec: JobSpec,
        queries: JobQueries,
        ownership: OwnershipService,
        project_secrets: tuple[str, ...],
    ) -> JobSpec:
        """Return the spec with the id and storage of each job whose output it names.

        Raises InvalidSpecError, Unavailable.
        """
        inputs = dict(spec.inputs)
        problems = []
        for name, source in spec.inputs.items():
            try:
                if isinstance(source, JobOutput):
                    inputs[name] = self._resolve_output(source, spec, queries)
                else:
                    self._check_upload(source, ownership)
                    self._check_path_or_url(source, (*spec.env, *spec.secrets, *project_secrets))
            except (_UnusableInputError, NotFoundError) as error:
                problems.append(FieldError(f"inputs.{name}", str(error)))
        if problems:
            raise InvalidSpecError(*problems)
        return spec.model_copy(update={"inputs": inputs})

    def _resolve_output(self, wanted: JobOutput, spec: JobSpec, queries: JobQueries) -> JobOutput:
        """Check that another job has stored an output, or will. Return it with that job's id."""
        job = queries.job(wanted.job, spec.project)
        if job is None:
            raise _UnusableInputError(explain_unknown_job(wanted.job, spec.project))
        if not job.state.final:  # another attempt could store its outputs again
            return _require_awaited(wanted, job, spec)
        folder = self._layout.folder_of(job)
        try:
            names = self._calls.wait(_list_outputs, folder, limit_s=STORAGE_TIMEOUT_S)
        except Exception as error:  # storage drivers raise anything
            raise Unavailable(f"storage: {error}") from error
        if wanted.output not in names:
            raise _UnusableInputError(
                f"job {job.id} ({job.state}) has stored no output {wanted.output!r}; "
                f"it has {', '.join(names) or 'none'}"
            )
        return JobOutput(job=job.id, output=wanted.output, storage=job.spec.checkpoint.storage)

    def _check_upload(self, url: str, ownership: OwnershipService) -> None:
        """Refuse an upload of release 0.3 that belongs to others."""
        upload_id = self._layout.find_upload(url)
        if upload_id and not ownership.may_use(upload_id):
            raise _UnusableInputError(
                f"{url} is not an upload of you or your projects; correct the path"
            )

    def _check_path_or_url(self, url: str, variable_names: tuple[str, ...]) -> None:
        """Refuse an input that is a malformed URL, or that is certainly missing.

        The nodes may have disks, routes and credentials that the server lacks.
        """
        path = local_path(url)
        if path is None and (problem := find_url_problem(url)) is not None:
            raise _UnusableInputError(problem)
        if path is None and any(name.startswith("AWS_") for name in variable_names):
            return  # the job brings its own settings for S3, so it may see other objects
        try:
            missing = self._calls.wait(
                lambda: _lacks_object(url) if path is None else self._is_missing_on_nodes(path),
                limit_s=STORAGE_TIMEOUT_S,
            )
        except Exception:  # the server cannot tell, so let the nodes try
            return
        if missing:
            remedy = (
                "correct the URL"
                if path is None
                else "correct the path, or copy the data to a shared disk or a bucket"
            )
            raise _UnusableInputError(f"{url} does not exist; {remedy}")

    def _is_missing_on_nodes(self, path: Path) -> bool:
        """Return whether a path is missing here, on a disk that the nodes see too."""
        storage = local_path(self._layout.jobs)
        # The nodes see the disk that holds the storage, unless that is the root disk, of which each
        # machine has its own.
        on_shared_disk = storage is not None and (
            _find_device(path) == _find_device(storage) != _find_device(Path("/"))
        )
        return not path.exists() and (self._one_machine or on_shared_disk)


def _require_awaited(wanted: JobOutput, job: Job, spec: JobSpec) -> JobOutput:
    """Resolve the output of an unfinished ``job``. The new job must wait for its success."""
    if After(job=job.id) not in spec.after:
        remedy = (
            f"add `after: [{{job: {job.id}, state: succeeded}}]`, "
            f"or run `keepstep wait {job.id}` first"
        )
        raise _UnusableInputError(
            f"job {job.id} is {job.state}, so its outputs are not final; {remedy}"
        )
    if wanted.output not in job.spec.outputs:
        raise _UnusableInputError(
            f"job {job.id} will store no output {wanted.output!r}; "
            f"it has {', '.join(job.spec.outputs) or 'none'}"
        )
    return JobOutput(job=job.id, output=wanted.output, storage=job.spec.checkpoint.storage)


def _list_outputs(job_folder: str) -> list[str]:
    """Return the names of a job's stored outputs. Each has a manifest, ``outputs/<name>.json``."""
    files = open_folder(job_folder).child("outputs").files()
    return sorted(file.name.removesuffix(".json") for file in files if file.name.endswith(".json"))


def _find_device(path: Path) -> int:
    """Return the device number of the file system that holds a path, or would hold it."""
    nearest_existing = next(place for place in (path, *path.parents) if place.exists())
    return nearest_existing.stat().st_dev


def _lacks_object(url: str) -> bool:
    """Return whether nothing exists at a remote URL. Other errors of storage pass through."""
    import fsspec

    filesystem, path = fsspec.url_to_fs(url, use_listings_cache=False)
    try:
        filesystem.info(path.rstrip("/"))
    except FileNotFoundError:
        return True
    return False
