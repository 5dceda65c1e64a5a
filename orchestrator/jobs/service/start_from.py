"""Finds the checkpoint from which a new job starts.

Never picks one that its job may remove while the new job waits.

That checkpoint is the job's "origin". A retry's "parent" is the job that it retries. A checkpoint
is "ruined" if NaN has spread through it, or a rollback has abandoned it. Active jobs prune their
old checkpoints, except pinned ones.
"""

import posixpath
from collections.abc import Sequence
from dataclasses import replace

from orchestrator.accounts.model import Project
from orchestrator.accounts.service.project_users import find_file_user
from orchestrator.errors import NotFoundError, RefusedError
from orchestrator.jobs.model.entities import Job, TrackedCheckpoint
from orchestrator.jobs.model.references import explain_missing_pin, explain_unknown_job
from orchestrator.jobs.service.inventory import InventoryUpdater
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.sections import StartFrom
from orchestrator.jobs.store.queries import JobQueries
from orchestrator.storage.checkpoints import StoredCheckpoints
from workers.contract.messages import Origin
from workers.storage.folders import local_path

CHECKPOINTS_SEARCHED = 200  # how many checkpoints to search for an intact one


class OriginResolver:
    """Finds the checkpoint from which a new job starts."""

    def __init__(self, queries: JobQueries, inventory: InventoryUpdater) -> None:
        self._queries = queries
        self._inventory = inventory

    def find_retry_origin(self, parent: Job, step: int | None) -> Origin | None:
        """Return the checkpoint of ``step``, or the newest intact one that NaN has not ruined.

        If ``parent`` has none, return the one that it started from, or None to start from zero.

        Raises NotFoundError ``checkpoint_not_found``, RefusedError ``checkpoint_damaged``,
        ``no_sound_checkpoint``.
        """
        # The database's list of checkpoints may lag behind storage.
        self._inventory.refresh(parent)
        if step is not None:
            requested = self._queries.checkpoint(parent.id, step)
            if requested is None:
                raise NotFoundError("checkpoint_not_found", explain_no_checkpoint(parent, step))
            if requested.problem is not None:
                raise RefusedError("checkpoint_damaged", f"step: {_explain_damage(requested)}")
            return _as_origin(requested)
        checkpoints = self._list_newest(parent)
        intact = [checkpoint for checkpoint in checkpoints if checkpoint.problem is None]
        had_checkpoints = bool(checkpoints) or parent.checkpoint_step is not None
        if had_checkpoints and not intact:  # it must not start over silently
            text = (
                f"all checkpoints of job {parent.id} are deleted, damaged or unreadable; "
                "to start from step 0, submit the job as a new one"
            )
            raise RefusedError("no_sound_checkpoint", text)
        return find_newest_valid(parent, intact) or self._inherit_origin(parent)

    def _inherit_origin(self, parent: Job) -> Origin | None:
        """Return the checkpoint that ``parent`` started from.

        Raises RefusedError if it was pruned, which can happen once ``parent`` no longer needs it.
        """
        origin = parent.origin
        # We can tell only if the job that wrote it still exists, and the user may view it.
        if (
            origin
            and self._queries.job_names([origin.job_id])
            and self._queries.checkpoint(origin.job_id, origin.step) is None
        ):
            text = (
                f"job {parent.id} started from step {origin.step} of {origin.source}, "
                "which is removed by now; submit a new job"
            )
            raise RefusedError("no_sound_checkpoint", text)
        return origin

    def explain_skipped(self, source: Job) -> str:
        """Return a remark if NaN has ruined the newest intact checkpoint, else an empty text.

        A start that names no step skips that checkpoint.
        """
        intact = [
            checkpoint for checkpoint in self._list_newest(source) if checkpoint.problem is None
        ]
        if intact and _is_ruined(source, intact[0]):
            return f", because NaN has ruined the newest state, of step {intact[0].step}"
        return ""

    def resolve_start_from(self, wanted: StartFrom, project: str) -> Origin:
        """Return the checkpoint that ``start_from`` of a job in ``project`` refers to.

        Raises InvalidSpecError.
        """
        source = self._queries.job(wanted.job or "", project)
        if source is None:
            raise _start_from_error("job", explain_unknown_job(wanted.job or "", project))
        origin = self._choose_checkpoint(source, wanted)
        return replace(origin, is_of_other_project=source.project != project)

    def _choose_checkpoint(self, source: Job, wanted: StartFrom) -> Origin:
        """Return the checkpoint of ``source`` that ``start_from`` means. Raises InvalidSpecError.

        Without a step, that is the newest one that is usable and safe from pruning.
        """
        # The database's list of checkpoints may lag behind storage.
        self._inventory.refresh(source)
        if wanted.step is not None:
            requested = self._queries.checkpoint(source.id, wanted.step)
            if requested is None:
                raise _start_from_error("step", explain_no_checkpoint(source, wanted.step))
            if requested.problem is not None:
                raise _start_from_error("step", _explain_damage(requested))
            if not _is_safe_from_pruning(source, requested):
                raise _start_from_error(
                    "step", explain_missing_pin(source.id, source.state, requested.step)
                )
            return _as_origin(requested)
        usable = [
            checkpoint
            for checkpoint in self._list_newest(source)
            if checkpoint.problem is None and not _is_ruined(source, checkpoint)
        ]
        if not usable:
            origin_hint = (
                f"; it started from step {source.origin.step} of {source.origin.source}"
                if source.origin is not None
                else ""
            )
            raise _start_from_error(
                "job",
                f"job {source.id} has no intact checkpoint{origin_hint}; "
                "choose another job, or leave start_from out",
            )
        for checkpoint in usable:
            if _is_safe_from_pruning(source, checkpoint):
                return _as_origin(checkpoint)
        raise _start_from_error("job", explain_missing_pin(source.id, source.state, usable[0].step))

    def _list_newest(self, job: Job) -> list[TrackedCheckpoint]:
        checkpoints, _ = self._queries.checkpoints(job.id, limit=CHECKPOINTS_SEARCHED, after=None)
        return checkpoints


def find_newest_valid(job: Job, checkpoints: Sequence[TrackedCheckpoint]) -> Origin | None:
    """Return the first of ``checkpoints`` (newest first) that is not damaged or ruined by NaN."""
    for checkpoint in checkpoints:
        if checkpoint.problem is None and not _is_ruined(job, checkpoint):
            return _as_origin(checkpoint)
    return None


def find_origin_at_path(
    spec: JobSpec, project: Project, bundle_url: str | None, stored: StoredCheckpoints
) -> Origin:
    """Return the checkpoint at ``start_from.path``.

    The nodes verify its checksums when they read it. Raises InvalidSpecError, Unavailable.
    """
    assert spec.start_from is not None
    path = spec.start_from.path or ""
    url = path.rstrip("/") or "/"
    remedy = "The server and all nodes must be able to read it"
    # A relative path names a checkpoint inside the job's uploaded code.
    if spec.start_from.in_working_dir:
        if bundle_url is None:
            raise _start_from_error(
                "path",
                f"{path} is relative, but the job has no working_dir; "
                "set working_dir, or use an absolute path or a URL",
            )
        url = f"{bundle_url}/{posixpath.normpath(path)}".removesuffix("/.")
        remedy = "It must be inside working_dir, and no ignore rule may leave it out of the upload"
    try:
        # Read a local path as the job's Unix user, so that it reveals nothing that the job may not
        # read.
        is_local = local_path(url) is not None and not spec.start_from.in_working_dir
        user = find_file_user(project) if is_local else None
        # None accepts a checkpoint from any number of ranks.
        world_size = None if spec.roles else spec.resources.world_size
        step = stored.inspect(url, world_size, user)
        return Origin(job_id="", url=url, step=step)
    except FileNotFoundError:
        raise _start_from_error(
            "path",
            f"no checkpoint found at {path}. Name a .tar file, or a folder with a manifest.json. "
            f"{remedy}",
        ) from None
    except (ValueError, PermissionError) as error:
        raise _start_from_error("path", f"cannot start from {path}: {error}") from error


def _as_origin(checkpoint: TrackedCheckpoint) -> Origin:
    return Origin(checkpoint.job_id, checkpoint.url, checkpoint.step)


def _is_ruined(job: Job, checkpoint: TrackedCheckpoint) -> bool:
    """Return whether it is useless to train on from this checkpoint.

    ``finite`` only says whether the metrics were finite at that step. So it counts only if the job
    has declared NaN an error.
    """
    return checkpoint.ruined or (job.spec.restart.stop_on_nan and not checkpoint.finite)


def _is_safe_from_pruning(source: Job, checkpoint: TrackedCheckpoint) -> bool:
    """Return whether the checkpoint is safe from removal.

    Active jobs remove old checkpoints that are not pinned.
    """
    return source.state.final or checkpoint.pinned_at is not None


def _start_from_error(field: str, message: str) -> InvalidSpecError:
    return InvalidSpecError(FieldError(f"start_from.{field}", message))


def explain_no_checkpoint(job: Job, step: int) -> str:
    return (
        f"job {job.id} has no checkpoint of step {step}; "
        f"run `keepstep job checkpoints {job.id}` to list them"
    )


def _explain_damage(checkpoint: TrackedCheckpoint) -> str:
    return (
        f"the checkpoint of step {checkpoint.step} is damaged: {checkpoint.problem}; choose another"
    )
