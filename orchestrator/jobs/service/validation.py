"""Validates a new job's spec against its project, code, inputs, storage and the nodes.

It reads the saved nodes, so a submit never waits for Ray. Inputs are checked as far as the server
can see them, and outputs of other jobs are tied to their ids.
"""

from collections.abc import Sequence
from pathlib import Path

from orchestrator.accounts.model import DEFAULT_PROJECT, Permission, Project
from orchestrator.accounts.principal import ScopedService
from orchestrator.accounts.service.ownership import OwnershipService
from orchestrator.clock import WallClock
from orchestrator.costs.service import CostService
from orchestrator.errors import NotFoundError, RefusedError, Unavailable
from orchestrator.jobs.model.entities import CodeCommit, Job
from orchestrator.jobs.model.references import DataReference, explain_unknown_job, list_paths
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout, bundle_url
from orchestrator.jobs.rules.submission import (
    apply_defaults,
    explain_missing,
    find_script,
    list_project_secrets,
)
from orchestrator.jobs.service.admission import admit_job, name_project
from orchestrator.jobs.service.inventory import InventoryUpdater
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.start_from import OriginResolver, find_origin_at_path
from orchestrator.jobs.spec.environment import JobOutput
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.sections import After, Resources
from orchestrator.jobs.store.queries import JobQueries
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import Node
from orchestrator.scheduling.model import WaitExplanation
from orchestrator.scheduling.rules.explanations import explain_unschedulable
from orchestrator.scheduling.rules.pool import NodePool
from orchestrator.scheduling.rules.requests import idle_pool
from orchestrator.storage.bundles import BundleStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from workers.contract.messages import Origin
from workers.storage.folders import find_url_problem, local_path, open_folder
from workers.system.background import BoundedExecutor
from workers.system.private_files import path_exists

CACHE_S = 5.0  # so that a burst of submits reads the nodes once


class KnownNodes:
    """Finds out from the saved nodes whether a job could ever run."""

    def __init__(self, store: SqlStore, clock: WallClock) -> None:
        self._store = store
        self._clock = clock
        # When the nodes were last read, and those nodes as if no job ran on them.
        self._cached_pool: tuple[float, NodePool] = 0.0, NodePool(())

    def all(self) -> list[Node]:
        """Return the saved nodes, including those that have left."""
        return [
            worker for record in self._store.nodes.records().values() for worker in record.workers
        ]

    def explain_never_fits(self, resources: Resources) -> WaitExplanation | None:
        """Return why the nodes could never run a job, even if they were idle.

        Return None if they could, or if the server has not seen any yet. Raises Unavailable.
        """
        read_at, pool = self._cached_pool
        now = self._clock.now()
        # Trust the cache only if the job fits, because a suitable node may have just joined.
        # The age is an absolute value, because a wall clock can jump backward.
        if abs(now - read_at) < CACHE_S and explain_unschedulable(resources, pool) is None:
            return None
        nodes = self.all()
        pool = idle_pool(nodes)
        self._cached_pool = now, pool
        return explain_unschedulable(resources, pool) if nodes else None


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
        return not path_exists(path) and (self._one_machine or on_shared_disk)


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


class SpecValidator(ScopedService):
    """Completes a spec, and refuses what cannot run or what the principal may not use.

    ``closed``: folders that only an admin's jobs may name.
    """

    def __init__(
        self,
        store: SqlStore,
        clock: WallClock,
        *,
        costs: CostService,
        stored: StoredCheckpoints,
        inventory: InventoryUpdater,
        inputs: InputChecks,
        references: DataReferences,
        bundles: BundleStore,
        layout: StorageLayout,
        closed: Sequence[str] = (),
    ) -> None:
        self._store = store
        self._costs = costs
        self._stored = stored
        self._inventory = inventory
        self._inputs = inputs
        self._references = references
        self._bundles = bundles
        self._layout = layout
        self._server_folders = closed
        self._ownership = OwnershipService(store.projects)
        self._known_nodes = KnownNodes(store, clock)

    @property
    def _queries(self) -> JobQueries:
        return self._store.queries(self.principal)

    @property
    def origins(self) -> OriginResolver:
        """Finds the checkpoints that the principal's jobs may start from."""
        return OriginResolver(self._queries, self._inventory)

    def find_project(self, wanted: object) -> Project:
        """Return the project of a job whose field ``project``, not yet validated, is ``wanted``.

        If ``admit`` will refuse that, return one that has only a name, so no error reveals more.
        """
        name = name_project(wanted if isinstance(wanted, str) else None, self.principal)
        projects = self._store.projects.all() if self.principal.may(Permission.RUN, name) else {}
        return projects.get(name, Project(name))

    def list_project_secrets(self, spec: JobSpec) -> tuple[str, ...]:
        """Return the names of the secrets that a new job gets from its project."""
        return list_project_secrets(spec, self.find_project(spec.project))

    def read_commit(self, spec: JobSpec) -> CodeCommit | None:
        """Return the git commit of a job's code, which ``check_bundle`` has accepted."""
        return self._bundles.read_commit(spec.bundle) if spec.bundle else None

    def with_defaults(self, spec: JobSpec) -> JobSpec:
        """Return the spec with the values that the server chooses for today's nodes.

        Raises InvalidSpecError.
        """
        return apply_defaults(spec, self._known_nodes.all() if spec.resources.gpus_per_node else ())

    def admit(self, spec: JobSpec, *, new_storage: bool = True) -> JobSpec:
        """Validate a spec, and return it with its defaults and its project filled in.

        References to other jobs, whose outputs it reads or which it awaits, become job ids.
        ``new_storage``: also check that ``checkpoint.storage`` is usable, and is not inside another
        job's folder. Raises InvalidSpecError, RefusedError ``storage_unusable``.
        """
        if spec.max_cost is not None:
            self._costs.require_prices()
        spec = admit_job(
            self.with_defaults(spec),
            self._store.projects.all(),
            self._queries,
            self._layout,
            self._server_folders,
        )
        if new_storage and spec.checkpoint.storage is not None:
            problem = self._stored.explain_unusable(spec.checkpoint.storage)
            if problem:
                raise RefusedError("storage_unusable", problem, "checkpoint.storage")
        spec = self._resolve_inputs(_resolve_awaited_jobs(spec, self._queries))
        if new_storage:
            self._references.refuse_nested_storage(spec)
        return spec

    def _resolve_inputs(self, spec: JobSpec) -> JobSpec:
        secrets = self.list_project_secrets(spec) if spec.inputs else ()
        return self._inputs.resolve_inputs(spec, self._queries, self._ownership, secrets)

    def check_before_storing(self, spec: JobSpec, files: list[str]) -> None:
        """Validate a job before its bundle is stored.

        ``files``: the names in that bundle. Raises InvalidSpecError, RefusedError.
        """
        self.starts_from(self.admit(spec))
        self.check_script(spec, files)

    def check_script(self, spec: JobSpec, files: list[str] | None = None) -> list[str]:
        """Check that the job's code contains the script of its command, and return warnings.

        Raises InvalidSpecError where a missing script deserves more than a warning. ``files``: the
        names in ``spec.bundle``, if that is not stored yet.
        """
        script = find_script(spec)
        if script is None:
            return []
        files = self._list_code(spec) if files is None else files
        missing = None if files is None else explain_missing(spec, script, files)
        if missing is None:
            return []
        if missing.refuses:
            raise InvalidSpecError(FieldError("command", missing.message))
        return [missing.message]

    def _list_code(self, spec: JobSpec) -> list[str] | None:
        """Return the names in the job's bundle; None if the principal cannot know them."""
        if spec.bundle is None:
            return []
        if not self._ownership.may_use(spec.bundle):
            return None
        return self._bundles.list_files(spec.bundle)

    def starts_from(self, spec: JobSpec, planning: bool = True) -> Origin | None:
        """Return the checkpoint that ``start_from`` refers to, or None to start from zero.

        While ``planning``, also return None if it is in code that is not uploaded yet. Raises
        InvalidSpecError, RefusedError ``bundle_not_found``.
        """
        start_from = spec.start_from
        if start_from is None:
            return None
        projects = self._store.projects.all()
        # Find the job's project, and refuse a path that the user may not name before we read it.
        admitted = admit_job(spec, projects, self._queries, self._layout, self._server_folders)
        project = projects[admitted.project or DEFAULT_PROJECT]
        if start_from.path is None:  # it names a job
            return self.origins.resolve_start_from(start_from, project.name)
        if start_from.in_working_dir:
            if planning and not (spec.bundle and self.has_bundle(spec.bundle)):
                return None
            self.check_bundle(spec)
        return find_origin_at_path(
            spec, project, spec.bundle and bundle_url(spec.bundle, self._layout), self._stored
        )

    def resolve_paths(self, job: Job) -> set[DataReference]:
        """Return a reference to each job or bundle that a new job's paths lead into.

        Saved references keep that data from being deleted. Raises InvalidSpecError if it is gone
        already.
        """
        paths = list(list_paths(job.spec, job.origin))
        if not paths:
            return set()
        references = self._references.resolve_paths(paths)
        # A path into a job that was deleted since ``admit`` has given no reference, and no error.
        # So check again that the inputs and the starting checkpoint exist.
        self._resolve_inputs(job.spec)
        # ``origin`` is the checkpoint that the job starts from. It has no job id if the spec names
        # it by a path.
        starts_from_path = job.origin is not None and not job.origin.job_id
        if starts_from_path and job.spec.start_from and not job.spec.start_from.in_working_dir:
            self.starts_from(job.spec)  # raises if that checkpoint is gone
        return references

    def has_bundle(self, sha256: str) -> bool:
        """Return whether a bundle is stored, and the principal may use it."""
        return self._ownership.may_use(sha256) and self._bundles.exists(sha256)

    def check_bundle(self, spec: JobSpec) -> None:
        """Raise RefusedError ``bundle_not_found`` unless the principal has the job's code."""
        bundle = spec.bundle
        if bundle and not self.has_bundle(bundle):
            text = f"{bundle} was not uploaded; PUT /api/v1/bundles/{bundle} first"
            raise RefusedError("bundle_not_found", text, "bundle")


def _resolve_awaited_jobs(spec: JobSpec, queries: JobQueries) -> JobSpec:
    """Return the spec with the jobs in ``after`` named by their ids.

    Only existing jobs have ids, which rules out cycles. Raises InvalidSpecError.
    """
    after = []
    for number, dependency in enumerate(spec.after):
        parent = queries.job(dependency.job, spec.project)
        if parent is None:
            raise InvalidSpecError(
                FieldError(f"after.{number}.job", explain_unknown_job(dependency.job, spec.project))
            )
        # The checkpoint for ``start_from`` is chosen now, so it cannot come from a job that we must
        # still wait for.
        if (
            not parent.state.final
            and spec.start_from
            and spec.start_from.job in (dependency.job, parent.id, parent.name)
        ):
            text = (
                f"is chosen at submit, but {parent.id} has not ended. "
                "Let it store an output, and name that in `inputs`"
            )
            raise InvalidSpecError(FieldError("start_from", text))
        after.append(dependency.model_copy(update={"job": parent.id}))
    return spec.model_copy(update={"after": tuple(after)})
