"""Lists the checkpoints in storage for a recovery, and stores what later attempts must know.

Late answers are dropped. Storage that never responds does not block later requests.

A mark is a small file that tells later attempts about a rollback. The origin is another job's
checkpoint from which this job starts.
"""

import logging
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

from keepstep.snapshot.checkpoint_format import age_key, parse_folder_name
from keepstep.state.tree import StateError
from workers.checkpoint.catalog import (
    CheckpointRef,
    find_imported_checkpoint,
    generation_in_storage,
    has_ever_committed,
    list_checkpoints,
    mark_abandoned,
    remove_uncommitted,
)
from workers.contract.agent_messages import CatalogEntry, CheckpointProblem, RestoreRejection
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import Origin, RunEnded
from workers.contract.protection import ProtectionState, Rollback
from workers.policy.model.group import Group
from workers.policy.model.states import Restoring
from workers.storage.folders import explain_refusal, local_path
from workers.storage.records import (
    FINAL_OUTCOMES,
    Fenced,
    FolderOwner,
    claim_ownership,
    read_outcome,
    require_mounted,
    write_outcome,
)
from workers.system.background import run_in_thread, start_thread
from workers.system.private_files import explain_planted

_log = logging.getLogger(__name__)
READ_S = 30.0  # list again after this long without an answer


@dataclass(frozen=True)
class FolderReading:
    """The result of claiming and reading the job's folder."""

    entries: tuple[CatalogEntry, ...] | None = None  # None: not read in this recovery yet
    past_generation: int = -1  # the newest generation of this attempt in storage
    run_ended: RunEnded | None = None  # the outcome of an earlier attempt
    problem: str | None = None  # why storage could not be read
    refusal: str | None = None  # why this attempt may not use the folder


@dataclass
class CatalogReader:
    """Claims and reads the job's folder for the coordinator. Writes marks and the outcome there."""

    spec: GroupSpec
    group: Callable[[], Group]
    reading: FolderReading = FolderReading()
    # The newest write of each mark, by its rollback.
    _mark_writes: dict[Rollback, Future[None]] = field(default_factory=dict)

    def follow_decision(self) -> None:
        """Do the background work in storage that the group's new state calls for.

        Call this after each decision. Once a recovery is over, it drops the listing. It also writes
        the marks for rollbacks.
        """
        group = self.group()
        if not isinstance(group.state, Restoring):
            self.reading = replace(self.reading, entries=None, problem=None)
        for rollback in group.protection.rollbacks:
            self._start_writing_mark(rollback)

    def _start_writing_mark(self, rollback: Rollback) -> None:
        """Write the mark about a rollback in a thread, unless that is done or in progress."""

        def write_if_mounted() -> None:
            require_mounted(self.spec.storage_url, self.group().spec.owns_folder)
            mark_abandoned(self.spec.storage_url, rollback)

        write = self._mark_writes.get(rollback)
        if write is None or (write.done() and write.exception()):
            self._mark_writes[rollback] = start_thread(write_if_mounted)

    async def claim_and_read(self, asked_at: float) -> None:
        """Claim the folder, so that earlier attempts can no longer commit, and update ``reading``.

        ``asked_at`` is when the group began to look for its state. If it has moved on since then,
        the result is dropped.
        """
        reading = await self._try_claim_and_read()
        state = self.group().state
        if isinstance(state, Restoring) and state.since == asked_at:
            past_generation = max(self.reading.past_generation, reading.past_generation)
            self.reading = replace(reading, past_generation=past_generation)

    async def _try_claim_and_read(self) -> FolderReading:
        try:
            # ``self.spec`` is from the attempt's start, and the job may have claimed its folder
            # since.
            spec = replace(self.spec, owns_folder=self.group().spec.owns_folder)
            entries, past_generation = await run_in_thread(
                read_catalog,
                spec,
                self.group().generation.number,
                self.group().protection,
                limit_s=READ_S,
            )
            run_ended = await run_in_thread(
                read_outcome, self.spec.storage_url, self.spec.job_id, limit_s=READ_S
            )
        # Another job or a later attempt owns the folder, or it is not safe to use.
        except Fenced as error:
            return FolderReading(refusal=str(error))
        except TimeoutError:
            problem = f"{self.spec.storage_url} did not respond within {READ_S:.0f} s"
            return FolderReading(problem=problem)
        except Exception as error:
            is_explained = isinstance(error, StateError)
            problem = str(error) if is_explained else f"{type(error).__name__}: {error}"
            # If the job has never used its own storage, a refusal is its own error. If it has an
            # origin, though, the error may come from the origin's storage.
            if self.group().storage_is_untried and self.spec.origin is None:
                refusal = explain_refusal(self.spec.storage_url, error)
                return FolderReading(problem=problem, refusal=refusal)
            return FolderReading(problem=problem)
        return FolderReading(entries, past_generation, run_ended)

    async def store_outcome(self) -> None:
        """Store the outcome, in case the cluster is lost before the server learns it.

        Only logs errors.
        """
        group = self.group()
        ending = group.ending
        if ending is None or ending.outcome not in FINAL_OUTCOMES:
            return
        spec = self.spec
        ended = RunEnded(
            spec.job_id,
            spec.attempt,
            group.generation.number,
            ending.outcome,
            ending.reason,
            ending.message,
            ending.ended_at,
        )
        try:
            await run_in_thread(
                require_mounted, spec.storage_url, group.spec.owns_folder, limit_s=READ_S
            )
            await run_in_thread(write_outcome, self.spec.storage_url, ended, limit_s=READ_S)
        except Exception as error:
            _log.warning("the outcome could not be written to storage: %s", error)


def read_catalog(
    spec: GroupSpec, generation: int, protection: ProtectionState | None = None
) -> tuple[tuple[CatalogEntry, ...], int]:
    """Return the job's checkpoints, newest first, and this attempt's newest generation in storage.

    That generation is -1 if there is none. This also claims the folder, so that earlier attempts
    can no longer commit, and removes their incomplete checkpoints. Checkpoints that another job has
    written count as damaged, unless this job starts from them. Raises Fenced, OSError.
    """
    require_mounted(spec.storage_url, spec.owns_folder)
    past_generation = generation_in_storage(spec.storage_url, spec.attempt)
    newest_generation = max(generation, past_generation)
    claim_ownership(spec.storage_url, FolderOwner(spec.job_id, spec.attempt, newest_generation))
    refs = [_reject_foreign(ref, spec.job_id) for ref in list_checkpoints(spec.storage_url)]
    has_complete = any(ref.problem is None for ref in refs)
    # A folder without a manifest is normally an interrupted write, and is removed. But if the job
    # has committed before and no complete checkpoint is left, manifests were lost. Those folders
    # then stay and count as damaged, so that the job does not start from zero.
    if has_complete or not has_ever_committed(spec.storage_url):
        remove_uncommitted(spec.storage_url, spec.attempt, newest_generation)
        # If there is a complete checkpoint, the folders without a manifest stay in the list, so
        # that the user hears that they were skipped. If the job has never committed, drop them.
        refs = [ref for ref in refs if ref.has_manifest or has_complete]
    require_mounted(spec.storage_url, is_claimed=True)  # it may have gone during the listing
    # A rollback is known from its mark in storage, or from the job's ``protection``.
    abandons = (protection or ProtectionState()).abandons
    abandoned = (ref.abandoned or abandons(ref.step, ref.attempt, ref.generation) for ref in refs)
    # Until the job has a checkpoint of its own that no rollback has abandoned, it uses its origin.
    if spec.origin is not None and all(abandoned):
        return to_catalog_entries(read_origin(spec.origin)), past_generation
    return to_catalog_entries(refs), past_generation


def to_catalog_entries(listed: Iterable[CheckpointRef]) -> tuple[CatalogEntry, ...]:
    """Convert a catalog for ``workers.policy``."""
    return tuple(map(_to_catalog_entry, listed))


def _to_catalog_entry(ref: CheckpointRef) -> CatalogEntry:
    entry = CatalogEntry(
        ref.url,
        ref.step,
        ref.problem,
        ref.finite,
        ref.has_manifest,
        abandoned=ref.abandoned,
        attempt=ref.attempt,
        generation=ref.generation,
    )
    if ref.record:
        return replace(entry, world_size=ref.record.world_size, ruined=ref.record.ruined)
    return entry


def read_origin(origin: Origin) -> list[CheckpointRef]:
    """Return the checkpoint that the job starts from, then older ones in case it is damaged.

    Raises Fenced, OSError.
    """
    if not origin.job_id:  # ``start_from.path`` has named a single checkpoint
        return [find_imported_checkpoint(origin.url, origin.step)]
    # The URL is ``<the other job's storage>/checkpoints/<folder>``.
    storage_url, _, folder_name = origin.url.rsplit("/", 2)
    try:
        _refuse_planted(origin, storage_url)
    except FileNotFoundError:  # the other job's folder is gone
        return []
    origin_id = parse_folder_name(folder_name)  # (step, attempt, generation)
    refs = []
    for ref in list_checkpoints(storage_url):
        ref_age = age_key(ref.step, ref.attempt, ref.generation)
        if origin_id is not None and ref_age > age_key(*origin_id):
            continue  # it is newer than the origin
        # An older generation may have reached a later step. The ranks treat any step after the
        # origin's as this job's own, and let its state name any file. Another project must not get
        # that trust.
        if origin.is_of_other_project and ref.step > origin.step:
            continue
        # The origin itself stays usable even if its job has abandoned it.
        abandoned = ref.abandoned and ref.url != origin.url
        refs.append(_reject_foreign(replace(ref, abandoned=abandoned), origin.job_id))
    return refs


def _refuse_planted(origin: Origin, storage_url: str) -> None:
    """Raise Fenced if another Unix user may have made the folder of the origin's job.

    The ranks trust a checkpoint from their own project, so a planted one would be dangerous.
    """
    folder = local_path(storage_url)
    # An object store has no Unix owners, and the ranks do not trust another project anyway.
    if folder is None or origin.is_of_other_project:
        return
    planted = explain_planted(folder)
    if planted:
        raise Fenced(
            f"cannot start from {origin.source}: {planted}; submit a new job with another storage"
        )


def _reject_foreign(ref: CheckpointRef, job_id: str) -> CheckpointRef:
    """Return the checkpoint, marked as damaged if another job than ``job_id`` has written it."""
    if ref.record is None or ref.record.job_id == job_id:
        return ref
    text = f"it belongs to job {ref.record.job_id} and was copied here. Remove it"
    return replace(ref, problem=CheckpointProblem(RestoreRejection.DAMAGED, text))
