"""The checkpoints of a job in storage: list, verify, stage into a node's memory, remove.

- If a checkpoint cannot be used, we return a CheckpointProblem. It says whether the data is
  damaged or something else is wrong.
- A staged folder gets its final name only after all bytes are verified.
- To remove a checkpoint, we delete its manifest first.

Frozen files hold arrays that never change. A job's checkpoints share them, in a folder beside their
own. A rollback abandons the checkpoints after its last good step. Retention is the removal of old
checkpoints, and a pin protects one from it.
"""

import errno
import math
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from io import RawIOBase
from pathlib import Path
from typing import BinaryIO, NamedTuple

import xxhash

from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.checkpoint_format import (
    COMMITTED,
    FOLDER,
    LARGEST_MANIFEST,
    MANIFEST,
    PINNED,
    CheckpointManifest,
    FileEntry,
    IncompatibleCheckpoint,
    age_key,
    folder_name,
    is_frozen,
    missing_frozen_error,
    parse_folder_name,
    parse_manifest,
)
from keepstep.snapshot.checkpoints.contents import CheckpointContents, build_contents
from keepstep.snapshot.layout import BLOCK
from keepstep.state.tree import StateError
from keepstep.system.resource_limits import MARGIN, free_bytes
from workers.checkpoint.external_checkpoints import CheckpointFolder, OpenBundles, open_checkpoint
from workers.checkpoint.frozen_files import FrozenFiles, frozen_url, remove_unneeded
from workers.checkpoint.staged_share import assign_old_ranks, size_of_share, write_staged
from workers.contract.agent_messages import CheckpointProblem, RestoreRejection
from workers.contract.messages import CheckpointRecord
from workers.contract.protection import Rollback
from workers.storage.folders import (
    MOST_THREADS,
    LocalFolder,
    RemoteFolder,
    open_folder,
    read_small_file,
)
from workers.storage.records import read_owner
from workers.system.background import map_in_threads

REMOVING = "removing"  # file in the folder of a checkpoint that retention has begun to delete
# The name of the empty file that records a rollback: its good step, attempt and generation.
_ROLLBACK_MARK = re.compile(r"abandoned-after-(\d{1,16})-a(\d{1,9})-g(\d{1,9})")


class StagingMemoryError(StateError):
    """The checkpoint does not fit into this node's memory."""


class _RollbackMark(NamedTuple):
    """Abandons the checkpoints after ``good_step`` of this generation and all earlier ones."""

    attempt: int
    generation: int
    good_step: int


@dataclass(frozen=True)
class CheckpointRef:
    """A checkpoint folder.

    If its manifest already shows that it cannot be used, ``problem`` is set and ``record`` is None.
    """

    url: str
    step: int
    attempt: int
    generation: int
    problem: CheckpointProblem | None
    has_manifest: bool  # whether a manifest exists, readable or not
    record: CheckpointRecord | None = None
    abandoned: bool = False  # by a rollback

    @property
    def finite(self) -> bool:
        """Whether no rank had lasting NaN or infinite metrics.

        See ``keepstep.snapshot.checkpoint_format``.
        """
        return self.record is None or self.record.finite


def list_checkpoints(storage_url: str, *, deadline: float = math.inf) -> list[CheckpointRef]:
    """List a job's checkpoints, newest first, including those that cannot be used.

    Reads only manifests. Raises OSError if storage itself cannot be read.

    ``deadline`` is the ``time.monotonic()`` after which this raises TimeoutError.
    """
    root = open_folder(storage_url).child(FOLDER)
    names = root.folders()
    refs: list[CheckpointRef] = []
    storage_error: OSError | None = None
    for name in names:
        if time.monotonic() > deadline:
            raise TimeoutError(f"reading the manifests in {root.url} takes too long")
        step_attempt_generation = parse_folder_name(name)  # None: it is not a checkpoint
        if step_attempt_generation is None:
            continue
        folder = root.child(name)
        try:
            record = _read_record(folder)
            if (record.step, record.attempt, record.generation) != step_attempt_generation:
                raise StateError(
                    f"its manifest belongs to another checkpoint, of step {record.step}; "
                    "the folder was renamed"
                )
            refs.append(
                CheckpointRef(
                    folder.url,
                    *step_attempt_generation,
                    problem=None,
                    has_manifest=True,
                    record=record,
                )
            )
        # The manifest is missing, damaged or unsuited.
        except StateError as error:
            problem = classify_read_error(error)
            has_manifest = folder.size(MANIFEST) is not None
            refs.append(
                CheckpointRef(
                    folder.url, *step_attempt_generation, problem, has_manifest=has_manifest
                )
            )
        # Storage cannot read it now, so assume that the manifest exists.
        except OSError as error:
            storage_error = error
            problem = classify_read_error(error)
            refs.append(
                CheckpointRef(folder.url, *step_attempt_generation, problem, has_manifest=True)
            )
    if storage_error is not None and all(ref.problem for ref in refs):
        raise storage_error  # storage failed, not the checkpoints
    if not refs:
        return []
    marks = _list_rollback_marks(root)
    refs.sort(key=lambda ref: age_key(ref.step, ref.attempt, ref.generation), reverse=True)
    return _flag_abandoned(refs, marks)


def mark_abandoned(storage_url: str, rollback: Rollback) -> None:
    """Record a rollback in storage, so that ``list_checkpoints`` flags what it has abandoned.

    The mark is an empty file, so it fits on a full disk. Raises StateError, OSError.
    """
    root = open_folder(storage_url).child(FOLDER)
    if root.exists():
        root.write(
            f"abandoned-after-{rollback.good_step}-a{rollback.attempt}-g{rollback.generation}",
            [],
            make_folder=False,
        )


def _list_rollback_marks(root: LocalFolder | RemoteFolder) -> list[_RollbackMark]:
    """Return the rollbacks that ``mark_abandoned`` has recorded in the folder of checkpoints."""
    marks = []
    for file in root.files():
        match = _ROLLBACK_MARK.fullmatch(file.name)
        if match:
            good_step, attempt, generation = map(int, match.groups())
            marks.append(_RollbackMark(attempt, generation, good_step))
    return marks


def _flag_abandoned(
    newest_first: Sequence[CheckpointRef], marks: Sequence[_RollbackMark]
) -> list[CheckpointRef]:
    """Return the checkpoints, with those flagged that a rollback has abandoned.

    It takes one pass over both lists, because a job can forge any number of marks.
    """
    pending_marks = sorted(marks)  # the newest generation is last
    refs = []
    lowest_good_step = math.inf  # among the marks that apply to ``ref``
    # A mark applies to the checkpoints of its generation and of all earlier ones. We go from new to
    # old, so a mark that applies to one checkpoint also applies to all that follow.
    for ref in newest_first:
        while pending_marks:
            mark = pending_marks[-1]
            if (mark.attempt, mark.generation) < (ref.attempt, ref.generation):
                break  # the checkpoint was written after this rollback
            lowest_good_step = min(lowest_good_step, mark.good_step)
            pending_marks.pop()
        if ref.step > lowest_good_step:
            # A record has one flag, ``ruined``, for both NaN and rollbacks. It makes a retry skip
            # the checkpoint.
            record = replace(ref.record, ruined=True) if ref.record else None
            refs.append(replace(ref, abandoned=True, record=record))
        else:
            refs.append(ref)
    return refs


def find_imported_checkpoint(url: str, step: int) -> CheckpointRef:
    """Return the checkpoint of ``step`` that ``start_from.path`` names. Reads only its manifest."""
    try:
        record = _read_record(open_checkpoint(url))
        if record.step != step:
            raise StateError(
                f"it was replaced by a checkpoint of step {record.step} after the job was submitted"
            )
        return CheckpointRef(
            url,
            step,
            record.attempt,
            record.generation,
            problem=None,
            has_manifest=True,
            record=record,
        )
    except StateError as error:
        # Add the URL to the message, but keep the error's class, which decides the kind of problem.
        problem = classify_read_error(type(error)(f"{url}: {error}"))
        return CheckpointRef(url, step, attempt=0, generation=0, problem=problem, has_manifest=True)


def inspect_checkpoint(url: str, world_size: int | None) -> int:
    """Check that a job could start from the checkpoint at ``url``, and return its step.

    All files must exist with the right size, and ``world_size`` ranks must be able to use them.
    None accepts any number of ranks. It verifies no array. Raises StateError, OSError.
    """
    with ExitStack() as stack:
        bundles = OpenBundles(stack)
        folder = open_checkpoint(url, bundles)
        manifest = parse_manifest(read_small_file(folder, MANIFEST, LARGEST_MANIFEST))
        for file in manifest.files:
            open_checkpoint_file(folder, file, bundles).close()
    check_ranks(manifest, world_size or manifest.world_size)
    return manifest.step


def has_ever_committed(storage_url: str) -> bool:
    """Return whether a checkpoint was ever committed here.

    If not, a folder without a manifest is an unfinished write, not a loss.
    """
    return open_folder(storage_url).child(FOLDER).size(COMMITTED) is not None


def find_committed_checkpoint(
    storage_url: str, job_id: str, step: int, attempt: int, generation: int
) -> CheckpointRecord | None:
    """Return the checkpoint of ``step`` that this generation of the job has committed.

    Returns None if there is no valid one. Raises OSError.
    """
    folder = open_folder(storage_url).child(FOLDER).child(folder_name(step, attempt, generation))
    with suppress(StateError):
        record = _read_record(folder)
        return record if record.job_id == job_id else None
    return None


def classify_read_error(error: Exception) -> CheckpointProblem:
    """Turn an error from reading a checkpoint into a CheckpointProblem."""
    # A read cannot fill a disk, so this comes from the copy into shared memory.
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        return CheckpointProblem(RestoreRejection.NO_ROOM, f"shared memory is full: {error}")
    if not isinstance(error, StateError):
        return CheckpointProblem(
            RestoreRejection.UNREADABLE, f"it cannot be read: {type(error).__name__}: {error}"
        )
    for error_class, rejection in _REJECTIONS_OF_INTACT_CHECKPOINTS.items():
        if isinstance(error, error_class):
            return CheckpointProblem(rejection, str(error))
    return CheckpointProblem(RestoreRejection.DAMAGED, str(error))


_REJECTIONS_OF_INTACT_CHECKPOINTS: dict[type[StateError], RestoreRejection] = {
    IncompatibleCheckpoint: RestoreRejection.UNSUITED,
    StagingMemoryError: RestoreRejection.NO_ROOM,
}


def verify_checkpoint(
    url: str,
    files: Sequence[FileEntry] | None = None,
    report: Callable[[int], None] = lambda size: None,
) -> CheckpointProblem | None:
    """Read a checkpoint and compare it with its checksums. Returns None if all is correct.

    By default, it reads every byte. With ``files``, it reads back only those. A frozen file among
    them is read whole only once per generation, and each later check reads the next slice of it.
    ``report`` gets the size of each piece that was read.
    """
    try:
        folder = open_checkpoint(url)
        is_read_back = files is not None
        if files is None:
            manifest, _ = read_manifest(folder)
            files = manifest.files

        def verify(file: FileEntry) -> None:
            if is_read_back and is_frozen(file.name):
                FrozenFiles(url).check(file, report)
            else:
                _verify_whole_file(folder, file, report)

        map_in_threads(verify, files, MOST_THREADS)
    except Exception as error:
        return classify_read_error(error)
    return None


def _verify_whole_file(
    folder: CheckpointFolder, file: FileEntry, report: Callable[[int], None]
) -> None:
    """Read a file from storage, and raise StateError if it is missing or damaged."""
    try:
        _drop_from_page_cache(folder, file)
        for chunk in read_verified_chunks(folder, file, BLOCK):
            report(len(chunk))
    except StateError:
        if is_frozen(file.name):
            # Other checkpoints share this file, so make the next writer check and repair it.
            FrozenFiles(folder.url).distrust(file)
        raise


def _drop_from_page_cache(folder: CheckpointFolder, file: FileEntry) -> None:
    """Drop a file from this machine's page cache.

    Otherwise its writer would verify its own memory, not the storage.
    """
    if isinstance(folder, LocalFolder):
        with suppress(OSError), open_checkpoint_file(folder, file) as content:
            os.posix_fadvise(content.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def staged_name(url: str) -> str:
    """Return the name of a checkpoint's folder in shared memory."""
    name_in_storage = url.rstrip("/").rsplit("/", 1)[-1]
    return NodeFiles(Path()).staged(name_in_storage).name


def list_array_files(url: str) -> list[FileEntry]:
    """Return the array files of a checkpoint. Raises StateError, OSError."""
    manifest, _ = read_manifest(open_checkpoint(url))
    return manifest.files


def stage_checkpoint(
    url: str,
    shm: Path,
    name: str,
    ranks: Sequence[int],
    world_size: int,
    report: Callable[[int], None] = lambda size: None,
) -> CheckpointProblem | None:
    """Copy this node's share of a checkpoint into shared memory at ``shm/name``, and verify it.

    ``ranks`` are the node's ranks, out of ``world_size``. Returns None if it succeeds, else the
    problem. ``report`` gets the size of each piece that was read.
    """
    temporary_folder: Path | None = None
    try:
        folder = open_checkpoint(url)
        manifest, _ = read_manifest(folder)
        check_ranks(manifest, world_size)
        contents = open_contents(folder, manifest)
        old_ranks = assign_old_ranks(ranks, world_size, manifest.world_size)
        # The node's share is the replicated state, and the rank-local state of ``old_ranks``: those
        # of the ranks that wrote the checkpoint whose state this node takes over. MARGIN adds
        # headroom, so that the node does not hit its memory limit.
        needed_bytes = round(MARGIN * size_of_share(contents, old_ranks))
        place = _choose_staging_place(shm, needed_bytes)
        # The folder gets a unique name, because an earlier call may still hang in storage.
        temporary_folder = Path(tempfile.mkdtemp(prefix=f".{name}.", dir=place))
        write_staged(contents, old_ranks, temporary_folder, report)
        unstage_checkpoint(shm, name)
        temporary_folder.rename(place / name)
        if place != shm:
            (shm / name).symlink_to(place / name)
    except Exception as error:
        if temporary_folder is not None:
            shutil.rmtree(temporary_folder, ignore_errors=True)
        return classify_read_error(error)
    return None


def _choose_staging_place(shm: Path, needed_bytes: int) -> Path:
    """Return shared memory, or else the node's disk. Raises StagingMemoryError."""
    free = free_bytes(shm)
    if needed_bytes <= free:
        return shm
    disk = NodeFiles(shm).disk()
    if disk.is_dir() and needed_bytes <= shutil.disk_usage(disk).free:
        return disk
    remedy = "enlarge shared memory or the memory limit, or use more nodes"
    raise StagingMemoryError(
        f"it needs {needed_bytes} bytes in {shm}, but only {free} are free, "
        f"and the node's disk has no room either; {remedy}"
    )


def check_ranks(manifest: CheckpointManifest, world_size: int) -> None:
    """Raise IncompatibleCheckpoint unless ``world_size`` ranks can use the checkpoint."""
    if manifest.world_size != world_size and not manifest.elastic:
        raise IncompatibleCheckpoint(
            f"it was written by {manifest.world_size} ranks, but this job has {world_size}; "
            f"use {manifest.world_size} ranks, or call run.restore(..., elastic=True) in the script"
        )


def unstage_checkpoint(shm: Path, name: str) -> None:
    """Free the memory or the disk space of a staged checkpoint."""
    if (shm / name).is_symlink():
        (shm / name).unlink()
    for place in NodeFiles(shm).state_folders():
        shutil.rmtree(place / name, ignore_errors=True)


def clear_staged(shm: Path) -> None:
    """Remove what a killed agent had staged completely or in part."""
    pattern = NodeFiles(shm).staged("*").name
    for place in NodeFiles(shm).state_folders():
        for folder in (*place.glob(pattern), *place.glob(f".{pattern}")):
            unstage_checkpoint(shm, folder.name)


def remove_uncommitted(storage_url: str, attempt: int, generation: int) -> list[str]:
    """Remove uncommitted checkpoints of earlier attempts and generations. Returns their URLs."""
    root = open_folder(storage_url).child(FOLDER)
    removed_urls = []
    for name in root.folders():
        parsed = parse_folder_name(name)
        if parsed is None:
            continue
        _, folder_attempt, folder_generation = parsed
        is_earlier = (folder_attempt, folder_generation) < (attempt, generation)
        if is_earlier and root.child(name).size(MANIFEST) is None:
            root.child(name).remove_all()
            removed_urls.append(root.child(name).url)
    return removed_urls


def discard_failed_write(storage_url: str, step: int, attempt: int, generation: int) -> None:
    """Delete the remains of a failed write, but never a committed checkpoint. Raises OSError."""
    folder = open_folder(storage_url).child(FOLDER).child(folder_name(step, attempt, generation))
    if folder.size(MANIFEST) is None:
        folder.remove_all()
        # The write may also have left frozen files, which are outside its folder.
        remove_unneeded(storage_url, attempt)


def remove_checkpoint(url: str) -> bool:
    """Delete a checkpoint and return True, or return False if it is pinned.

    The manifest goes first, so that no reader uses a half-deleted checkpoint. Raises OSError.
    """
    folder = open_folder(url)
    if folder.size(PINNED) is not None:
        return False
    # A pin may be written right now. This function and ``pin_checkpoint`` each write their file and
    # then look for the other's, so at most one of them succeeds. That is why PINNED is checked
    # twice. If the disk is full, go on without the file: a pin could not be written there either.
    with suppress(OSError, StateError):
        folder.write(REMOVING, [], make_folder=False)
    if folder.size(PINNED) is not None:
        folder.remove(REMOVING)
        return False
    folder.remove(MANIFEST)
    folder.remove_all()
    if folder.exists():
        raise OSError(f"cannot remove all of {url}: something in it is in use or protected")
    return True


def pin_checkpoint(url: str) -> bool:
    """Protect a checkpoint from retention. Returns False if it no longer exists. Raises OSError."""
    folder = open_folder(url)
    if folder.size(MANIFEST) is None:
        return False
    with suppress(FileNotFoundError):
        folder.write(PINNED, [], make_folder=False)
    # Retention may be removing the checkpoint right now. ``remove_checkpoint`` writes REMOVING and
    # then looks for PINNED. We do the reverse, so at most one of the two succeeds.
    if folder.size(REMOVING) is not None:
        return False  # our file stays, because another request may have pinned it in time
    # Retention has deleted it since our first check, so remove what our write has left.
    if folder.size(MANIFEST) is None:
        folder.remove_all()
        return False
    return True


def unpin_checkpoint(url: str) -> None:
    open_folder(url).remove(PINNED)


def generation_in_storage(storage_url: str, attempt: int) -> int:
    """Return the newest generation of ``attempt`` that has left a trace in the job's folder.

    A trace is the owner file, a checkpoint or a log. Returns -1 if there is none.
    """
    owner = read_owner(storage_url)
    generations = [owner.generation] if owner is not None and owner.attempt == attempt else []
    folder = open_folder(storage_url)
    parsed = [parse_folder_name(name) for name in folder.child(FOLDER).folders()]
    for _, folder_attempt, generation in filter(None, parsed):
        if folder_attempt == attempt:
            generations.append(generation)
    # The logs of attempt 2, generation 5 are in logs/a2/g5.
    for name in folder.child("logs").child(f"a{attempt}").folders():
        if name.startswith("g") and name[1:].isdecimal():
            generations.append(int(name[1:]))
    return max(generations, default=-1)


def read_manifest(folder: CheckpointFolder) -> tuple[CheckpointManifest, int]:
    """Return the manifest of a checkpoint and its size in bytes.

    Raises StateError, OSError.
    """
    try:
        data = read_small_file(folder, MANIFEST, LARGEST_MANIFEST)
    except FileNotFoundError:
        raise StateError("it has no manifest, so it was never committed") from None
    return parse_manifest(data), len(data)


def open_contents(folder: CheckpointFolder, manifest: CheckpointManifest) -> CheckpointContents:
    """Return a reader for any part or range of a checkpoint in storage. It reads nothing yet."""

    def open_at(file: FileEntry, start: int) -> RawIOBase | BinaryIO:
        content = open_checkpoint_file(folder, file)
        content.seek(start)
        return content

    return build_contents(manifest, open_at)


def _read_record(folder: CheckpointFolder) -> CheckpointRecord:
    manifest, size = read_manifest(folder)
    return build_checkpoint_record(manifest, folder.url, size)


def read_verified_chunks(
    folder: CheckpointFolder, file: FileEntry, chunk_size: int
) -> Iterator[bytes]:
    """Yield the file in chunks. Raises StateError at the end if its size or checksum is wrong."""
    digest = xxhash.xxh3_64()
    size = 0
    with open_checkpoint_file(folder, file) as content:
        # The check of the size has left the position at the end.
        content.seek(0)
        while size < file.bytes and (chunk := content.read(chunk_size)):
            digest.update(chunk)
            size += len(chunk)
            yield chunk
    if size != file.bytes or digest.hexdigest() != file.xxh3:
        raise StateError(f"{file.name} does not match its checksum: its data was changed")


def open_checkpoint_file(
    folder: CheckpointFolder, file: FileEntry, bundles: OpenBundles | None = None
) -> RawIOBase | BinaryIO:
    """Open a file of a checkpoint, with the position at its end.

    Raises StateError if it is missing, or if its size is not that in the manifest.
    """
    try:
        content = folder.open(file.name)
    except FileNotFoundError:
        if not is_frozen(file.name):
            raise StateError(f"{file.name} is missing") from None
        try:
            # A job's checkpoints share their frozen files, in a folder beside them.
            content = open_checkpoint(frozen_url(folder.url), bundles).open(file.name)
        except FileNotFoundError:
            raise missing_frozen_error(file.name) from None
    stored_bytes = content.seek(0, os.SEEK_END)
    if stored_bytes != file.bytes:
        content.close()
        raise StateError(
            f"{file.name} has {stored_bytes} bytes instead of {file.bytes}; it was truncated"
        )
    return content


def build_checkpoint_record(
    manifest: CheckpointManifest, url: str, manifest_bytes: int
) -> CheckpointRecord:
    """Describe the checkpoint at ``url``, whose manifest has ``manifest_bytes`` bytes."""
    return CheckpointRecord(
        job_id=manifest.job_id,
        attempt=manifest.attempt,
        generation=manifest.generation,
        step=manifest.step,
        url=url,
        # Both totals include the manifest itself.
        bytes=manifest_bytes + sum(file.bytes for file in manifest.files),
        files=len(manifest.files) + 1,
        world_size=manifest.world_size,
        committed_at=manifest.committed_at,
        write_seconds=manifest.committed_at - manifest.started_at,
        finite=manifest.finite,
        ruined=manifest.ruined,
        frozen_bytes=sum(file.bytes for file in manifest.files if is_frozen(file.name)),
    )
