"""Finds out whose data the paths of a job lead to, and refuses to give up data that a job needs.

A "reference" records that a job needs some data. Its source is another job's folder or a
bundle of code. The jobs that still need some data are its "dependents".
"""

import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from keepstep.snapshot.checkpoint_format import FOLDER, parse_folder_name
from orchestrator.accounts.model import Permission
from orchestrator.accounts.principal import ScopedService
from orchestrator.errors import RefusedError, Unavailable
from orchestrator.jobs.model.entities import TrackedCheckpoint
from orchestrator.jobs.model.references import (
    ALL_CHECKPOINTS,
    DataReference,
    DependentJob,
    ReferenceKind,
    list_paths,
)
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout, storage_url
from orchestrator.jobs.service.admission import normalize_bucket_url
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.spec.job_spec import JOB_ID, JobSpec
from orchestrator.jobs.store.sql_store import SqlStore
from workers.storage.folders import local_path
from workers.system.background import BoundedExecutor

_log = logging.getLogger(__name__)
STORAGE_TIMEOUT_S = 10.0
MAX_LINKS = 40  # Linux follows no more in one path
MAX_OTHERS_NAMED = 3  # further jobs in a refusal

# The reason and the remedy.
_REFUSALS = {
    ReferenceKind.START_FROM: (
        "{} still needs it to start from",
        "try again when that job has saved a checkpoint or ended",
    ),
    ReferenceKind.INPUT: ("it is an input of {}", "try again when that job has ended"),
    ReferenceKind.STORAGE: (
        "its folder contains the checkpoint.storage of {}",
        "delete that job first",
    ),
}


class DataReferences(ScopedService):
    """Protects the data that jobs still need. Every method can raise Unavailable.

    Those that ask about needed data raise RefusedError ``checkpoint_in_use`` or ``input_in_use``.
    """

    def __init__(self, store: SqlStore, layout: StorageLayout) -> None:
        self._store = store
        self._layout = layout
        self._calls = BoundedExecutor(64)

    def resolve_paths(self, paths: Iterable[tuple[ReferenceKind, str]]) -> set[DataReference]:
        """Return a reference for each job or bundle that a path leads into or through.

        ``paths``: each path or URL with the way in which a job uses it.
        """
        references: set[DataReference] = set()
        for kind, url in paths:
            try:
                references |= self._calls.wait(
                    self._resolve_path, kind, url, limit_s=STORAGE_TIMEOUT_S
                )
            except TimeoutError as error:
                # Only the log names the path, because it may belong to another project.
                _log.warning("storage: %s does not respond: %s", url, error)
                raise Unavailable(
                    f"storage: a path in a job's {kind} does not respond; the server's log names it"
                ) from error
        return references

    def _resolve_path(self, kind: ReferenceKind, url: str) -> set[DataReference]:
        return {
            reference for place in _trace_path(url) for reference in self._find_sources(kind, place)
        }

    def _find_sources(self, kind: ReferenceKind, place: str) -> Iterator[DataReference]:
        """Yield a reference for each bundle or job folder that contains ``place``."""
        names = _split_below(place, self._layout.bundles)
        if names:
            yield DataReference(ReferenceKind.BUNDLE, names[0].removesuffix(".zip"))
        for owner in self._store.references.read_definitions(JOB_ID.findall(place)):
            # A reference blocks the deletion of its source. Record none for a job of a project in
            # which this user may not run jobs.
            if not self.principal.may(Permission.RUN, owner.project):
                continue
            names = _split_below(place, storage_url(owner.id, owner.spec, self._layout))
            if names is not None:
                yield DataReference(kind, owner.id, _find_checkpoint(kind, names))

    def refuse_nested_storage(self, spec: JobSpec) -> None:
        """Raise InvalidSpecError if the job's storage is in another job's folder."""
        storages = [
            (kind, url) for kind, url in list_paths(spec, None) if kind is ReferenceKind.STORAGE
        ]
        nested = self.resolve_paths(storages)
        if nested:
            source = min(reference.source for reference in nested)
            text = (
                f"is inside the folder of {source}, and would be deleted with it; "
                "choose a place outside that folder"
            )
            raise InvalidSpecError(FieldError("checkpoint.storage", text))

    def begin_job_deletion(self, job_id: str, now: float) -> None:
        """Mark a job as being deleted.

        Also raises RefusedError ``checkpoint_pinned``.
        """
        self._refuse_if_needed(f"delete job {job_id}", self._store.begin_delete(job_id, now))

    def begin_checkpoint_deletion(self, job_id: str) -> list[str]:
        """Mark a job's checkpoints without a pin as being deleted, and return their URLs."""
        urls, dependents = self._store.references.begin_checkpoint_deletion(job_id)
        self._refuse_if_needed(f"delete the checkpoints of job {job_id}", dependents)
        return urls

    def begin_unpin(self, checkpoint: TrackedCheckpoint) -> None:
        """Mark a checkpoint as unpinned. Only then may its pin leave storage."""
        dependents = self._store.references.begin_unpin(checkpoint.job_id, checkpoint.url)
        self._refuse_if_needed(f"unpin the checkpoint of step {checkpoint.step}", dependents)

    def refuse_damage(self, checkpoint: TrackedCheckpoint) -> None:
        """Refuse a drill (a fault injected on purpose) on a checkpoint that a job needs."""
        dependents = self._store.references.find_checkpoint_dependents(
            checkpoint.job_id, checkpoint.url
        )
        self._refuse_if_needed(f"damage the checkpoint of step {checkpoint.step}", dependents)

    def _refuse_if_needed(self, action: str, dependents: Sequence[DependentJob]) -> None:
        """Raise RefusedError if there are dependents.

        Name only those that the principal may view.
        """
        if not dependents:
            return
        visible = [job for job in dependents if self.principal.may(Permission.VIEW, job.project)]
        kind = (visible or dependents)[0].kind
        text = f"cannot {action}: {_explain_need(kind, visible)}"
        if kind is ReferenceKind.INPUT:
            raise RefusedError("input_in_use", text)
        raise RefusedError("checkpoint_in_use", text)


def _explain_need(kind: ReferenceKind, visible: Sequence[DependentJob]) -> str:
    """Return who needs some data, and the remedy. ``visible``: the dependents that we may name."""
    reason, remedy = _REFUSALS[kind]
    if not visible:
        return f"{reason.format('a job in another project')}; an admin can see which one"
    first, *others = dict.fromkeys(job.id for job in visible)
    text = f"{reason.format(first)}; {remedy}"
    if others:
        text += f". Other jobs that need it include {', '.join(others[:MAX_OTHERS_NAMED])}"
    return text


def _find_checkpoint(kind: ReferenceKind, names: list[str]) -> str:
    """Return which checkpoint of a job a path needs: its folder's name, all, or "" for none.

    ``names``: the parts of the path below the job's folder.
    """
    # An input that is the job's whole folder, or its folder of checkpoints (FOLDER), contains every
    # checkpoint.
    if kind is ReferenceKind.INPUT and names in ([], [FOLDER]):
        return ALL_CHECKPOINTS
    in_checkpoint = (
        len(names) > 1 and names[0] == FOLDER and parse_folder_name(names[1]) is not None
    )
    return names[1] if in_checkpoint else ""


def _split_below(place: str, folder: str) -> list[str] | None:
    """Return the parts of the canonical path ``place`` below ``folder``; None if it is outside."""
    folder_names = _trace_path(folder)[-1].split("/")
    names = place.split("/")
    return names[len(folder_names) :] if names[: len(folder_names)] == folder_names else None


def _trace_path(url: str) -> list[str]:
    """Return the canonical place of each symbolic link on the way to ``url``, then that of its end.

    The path breaks if any of them is deleted.
    """
    path = local_path(url)
    if path is None:
        return [normalize_bucket_url(url)]
    pending = list(reversed(path.parts))  # a stack of the names that are still to follow
    folder = "/"
    links: list[str] = []
    # Resolve the path name by name, as the kernel does. A link puts the names of its destination on
    # the stack. We stop at a missing folder, and append the rest unresolved.
    while pending and len(links) <= MAX_LINKS and os.path.isdir(folder):
        place = _join_path(folder, pending.pop())
        try:
            pending += reversed(Path(place).readlink().parts)
        except OSError:  # not a link
            folder = place
        else:
            links.append(place)
    return [*links, _join_path(folder, "/".join(reversed(pending)))]


def _join_path(folder: str, rest: str) -> str:
    # Normpath keeps two leading slashes.
    return os.path.normpath(Path(folder, rest)).replace("//", "/")
