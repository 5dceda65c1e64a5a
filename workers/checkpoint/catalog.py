"""The checkpoints of a job in storage: list, verify, stage into a node's memory, remove.

- If a checkpoint cannot be used, we return a CheckpointProblem. It says whether the data is
  damaged or something else is wrong.
- A staged folder gets its final name only after all bytes are verified.
- To remove a checkpoint, we delete its manifest first.
"""

from __future__ import annotations

import errno
import math
import os
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from io import RawIOBase
from pathlib import Path
from typing import BinaryIO

import xxhash

from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.checkpoints.contents import CheckpointContents
from keepstep.snapshot.formats.checkpoint_format import (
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
from keepstep.snapshot.writing.memory_reclaim import reclaim_memory
from keepstep.state.tree import StateError
from keepstep.system.free_memory import MARGIN
from workers.checkpoint.external_checkpoints import CheckpointFolder, OpenBundles, open_checkpoint
from workers.checkpoint.frozen_files import FrozenFiles, frozen_url, remove_unneeded
from workers.checkpoint.manifest_scan import scan_manifest
from workers.checkpoint.staged_share import assign_old_ranks, size_of_share, write_staged
from workers.contract.agent_messages import CheckpointProblem, RestoreRejection
from workers.contract.messages import CheckpointRecord
from workers.contract.protection import Rollback
from workers.storage.folders import CHUNK, LocalFolder, open_folder, read_small_file
from workers.storage.owner import read_owner
from workers.system.memory_budget import ListTooLarge

MOST_SCANNED = 30_000  # checkpoints of one job
REMOVING = "removing"  # file in the folder of a checkpoint that retention has begun to delete
_ROLLBACK = re.compile(r"abandoned-after-(\d{1,16})-a(\d{1,9})-g(\d{1,9})")


class StagingMemoryError(StateError):
    """The checkpoint does not fit into this node's memory."""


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
    manifest: bool  # whether it exists, readable or not
    record: CheckpointRecord | None = None
    abandoned: bool = False  # by a rollback

    @property
    def finite(self) -> bool:
        """Whether no rank had lasting NaN or infinite metrics.

        See ``keepstep.snapshot.formats.checkpoint_format``.
        """
        return self.record is None or self.record.finite


def list_checkpoints(
    storage_url: str, *, scan: bool = False, deadline: float = math.inf
) -> list[CheckpointRef]:
    """List the checkpoints, newest first.

    Reads only manifests. Raises OSError if storage itself cannot be read.

    ``scan``: limit the memory, as the server must. ``deadline``: raise TimeoutError after this
    ``time.monotonic()``.
    """
    root = open_folder(storage_url).child(FOLDER)
    names = root.folders()
    if scan and len(names) > MOST_SCANNED:
        raise ListTooLarge(f"{root.url} has more than {MOST_SCANNED} folders; remove some")
    refs: list[CheckpointRef] = []
    storage_error: OSError | None = None
    for name in names:
        if time.monotonic() > deadline:
            raise TimeoutError(f"reading the manifests in {root.url} takes too long")
        parsed = parse_folder_name(name)
        if parsed is None:
            continue
        folder = root.child(name)
        try:
            record = _record(folder, scan=scan)
            if (record.step, record.attempt, record.generation) != parsed:
                raise StateError(
                    f"its manifest belongs to step {record.step}, attempt {record.attempt}; "
                    "the folder was renamed"
                )
            refs.append(
                CheckpointRef(folder.url, *parsed, problem=None, manifest=True, record=record)
            )
        except StateError as error:
            problem = classify_read_error(error)
            has_manifest = folder.size(MANIFEST) is not None
            refs.append(CheckpointRef(folder.url, *parsed, problem, manifest=has_manifest))
        except OSError as error:
            storage_error = error
            problem = classify_read_error(error)
            refs.append(CheckpointRef(folder.url, *parsed, problem, manifest=True))
    if storage_error is not None and all(ref.problem for ref in refs):
        raise storage_error  # storage failed, not the checkpoints
    if not refs:
        return []
    matches = (_ROLLBACK.fullmatch(file.name) for file in root.files())
    marks = [match for match in matches if match]
    refs.sort(key=lambda ref: age_key(ref.step, ref.attempt, ref.generation), reverse=True)
    return _apply_marks(refs, marks)


def mark_abandoned(storage_url: str, rollback: Rollback) -> None:
    """Tell all readers of the catalog about a rollback.

    The file is empty, so it fits on a full disk. Raises StateError, OSError.
    """
    root = open_folder(storage_url).child(FOLDER)
    if root.exists():
        root.write(
            f"abandoned-after-{rollback.good_step}-a{rollback.attempt}-g{rollback.generation}",
            [],
            make_folder=False,
        )


def first_after_rollbacks(storage_url: str) -> tuple[int, int]:
    """Return the first (attempt, generation) that no mark abandons. Raises OSError."""
    marks = (
        _ROLLBACK.fullmatch(file.name) for file in open_folder(storage_url).child(FOLDER).files()
    )
    return max(((int(mark[2]), int(mark[3]) + 1) for mark in marks if mark), default=(0, 0))


def _apply_marks(
    newest_first: Sequence[CheckpointRef], marks: Sequence[re.Match[str]]
) -> list[CheckpointRef]:
    """Flag the abandoned checkpoints in one pass, because a job can forge any number of marks."""
    rollbacks = sorted((int(mark[2]), int(mark[3]), int(mark[1])) for mark in marks)
    refs = []
    good_step = math.inf
    for ref in newest_first:
        while rollbacks and rollbacks[-1][:2] >= (ref.attempt, ref.generation):
            good_step = min(good_step, rollbacks.pop()[2])
        if ref.step > good_step:
            record = replace(ref.record, ruined=True) if ref.record else None
            refs.append(replace(ref, abandoned=True, record=record))
        else:
            refs.append(ref)
    return refs


def find_imported_checkpoint(url: str, step: int) -> CheckpointRef:
    """Return the checkpoint of ``step`` that ``start_from.path`` names. Reads only its manifest."""
    try:
        record = _record(open_checkpoint(url))
        if record.step != step:
            raise StateError(
                f"it was replaced by a checkpoint of step {record.step} after the job was submitted"
            )
        return CheckpointRef(url, step, record.attempt, record.generation, None, True, record)
    except StateError as error:
        problem = classify_read_error(type(error)(f"{url}: {error}"))
        return CheckpointRef(url, step, attempt=0, generation=0, problem=problem, manifest=True)


def inspect_checkpoint(url: str, world_size: int | None) -> int:
    """Return the step of any checkpoint, if its files are complete and ``world_size`` ranks can use
    it.

    Raises StateError, OSError.
    """
    with ExitStack() as stack:
        bundles = OpenBundles(stack)
        folder = open_checkpoint(url, bundles)
        manifest, _ = scan_manifest(folder)
        for file in manifest.files:
            _open_whole(folder, file, bundles).close()
    check_ranks(manifest, world_size or manifest.world_size)
    return manifest.step


def has_ever_committed(storage_url: str) -> bool:
    """Return whether a checkpoint was ever committed here.

    If not, a folder without a manifest is an unfinished write, not a loss.
    """
    return open_folder(storage_url).child(FOLDER).size(COMMITTED) is not None


def find_committed_checkpoint(
    storage_url: str, job_id: str, step: int, attempt: int, generation: int, is_base: bool = False
) -> CheckpointRecord | None:
    """Return the checkpoint of ``step`` that this generation committed; None if there is no valid
    one.

    Raises OSError.
    """
    folder = (
        open_folder(storage_url)
        .child(FOLDER)
        .child(folder_name(step, attempt, generation, is_base))
    )
    with suppress(StateError):
        record = _record(folder)
        return record if record.job_id == job_id else None
    return None


def classify_read_error(error: Exception) -> CheckpointProblem:
    """Turn an error from reading a checkpoint into a CheckpointProblem."""
    # In shared memory, where it was being copied to.
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        return CheckpointProblem(RestoreRejection.NO_ROOM, f"shared memory is full: {error}")
    if not isinstance(error, StateError):
        return CheckpointProblem(
            RestoreRejection.UNREADABLE, f"it cannot be read: {type(error).__name__}: {error}"
        )
    for kind, rejection in _NOT_DAMAGED.items():
        if isinstance(error, kind):
            return CheckpointProblem(rejection, str(error))
    return CheckpointProblem(RestoreRejection.DAMAGED, str(error))


_NOT_DAMAGED: dict[type[StateError], RestoreRejection] = {
    IncompatibleCheckpoint: RestoreRejection.UNSUITED,
    StagingMemoryError: RestoreRejection.NO_ROOM,
}


def verify_checkpoint(
    url: str, files: Sequence[FileEntry] | None = None, *, scan: bool = False
) -> CheckpointProblem | None:
    """Read and check every byte of a checkpoint. Returns None if all are correct.

    ``files``: read back only this share, and of a frozen file that is known already, only the next
    slice. ``scan``: see ``list_checkpoints``.
    """
    try:
        folder = open_checkpoint(url)
        to_verify = read_manifest(folder, scan=scan)[0].files if files is None else files
        for file in to_verify:
            if files is not None and is_frozen(file.name):
                FrozenFiles(url).check(file)
            else:
                _verify_whole(folder, file)
    except Exception as error:
        return classify_read_error(error)
    return None


def _verify_whole(folder: CheckpointFolder, file: FileEntry) -> None:
    try:
        _uncache(folder, file)
        for _ in read_verified_chunks(folder, file):
            pass
    except StateError:
        if is_frozen(file.name):
            FrozenFiles(folder.url).distrust(file)
        raise


def _uncache(folder: CheckpointFolder, file: FileEntry) -> None:
    """Drop a file from this machine's page cache.

    Otherwise its writer would verify its own memory, not the storage.
    """
    if isinstance(folder, LocalFolder):
        with suppress(OSError), _open_whole(folder, file) as content:
            os.posix_fadvise(content.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def staged_name(url: str) -> str:
    """Return the name of a checkpoint's folder in shared memory."""
    return NodeFiles(Path()).staged(url.rstrip("/").rsplit("/", 1)[-1]).name


def list_array_files(url: str) -> list[FileEntry]:
    """Return the array files of a checkpoint. Raises StateError, OSError."""
    return read_manifest(open_checkpoint(url))[0].files


def stage_checkpoint(
    url: str,
    shm: Path,
    name: str,
    ranks: Sequence[int],
    world_size: int,
    abandoned: threading.Event | None = None,
) -> CheckpointProblem | None:
    """Copy the share of the node of ``ranks`` to ``shm/name``, and verify it.

    Returns None if successful. Stops with a problem once ``abandoned`` is set.
    """
    new_folder: Path | None = None
    try:
        folder = open_checkpoint(url)
        manifest = read_manifest(folder)[0]
        check_ranks(manifest, world_size)
        contents = open_contents(folder, manifest)
        share = assign_old_ranks(ranks, world_size, manifest.world_size)
        needed = round(MARGIN * size_of_share(contents, share))
        free = reclaim_memory(shm, needed)
        if needed > free:
            more = "enlarge shared memory or the memory limit, or use more nodes"
            raise StagingMemoryError(
                f"it needs {needed} bytes in {shm}, but only {free} are free; {more}"
            )
        # Its own name, because an earlier call may still hang in storage.
        new_folder = Path(tempfile.mkdtemp(prefix=f".{name}.", dir=shm))
        write_staged(contents, share, new_folder, abandoned)
        shutil.rmtree(shm / name, ignore_errors=True)
        new_folder.rename(shm / name)
    except Exception as error:
        if new_folder is not None:
            shutil.rmtree(new_folder, ignore_errors=True)
        return classify_read_error(error)
    return None


def check_ranks(manifest: CheckpointManifest, world_size: int) -> None:
    """Raise IncompatibleCheckpoint unless ``world_size`` ranks can use the checkpoint."""
    if manifest.world_size != world_size and not manifest.allows_elastic():
        raise IncompatibleCheckpoint(
            f"it was written by {manifest.world_size} ranks, but this job has {world_size}; "
            f"use {manifest.world_size} ranks, or call run.restore(..., elastic=True) in the script"
        )


def unstage_checkpoint(shm: Path, name: str) -> None:
    """Free the memory of a staged checkpoint."""
    shutil.rmtree(shm / name, ignore_errors=True)


def clear_staged(shm: Path) -> None:
    """Remove what a killed agent had staged completely or in part."""
    pattern = NodeFiles(shm).staged("*").name
    for folder in (*shm.glob(pattern), *shm.glob(f".{pattern}")):
        shutil.rmtree(folder, ignore_errors=True)


def remove_uncommitted(storage_url: str, attempt: int, generation: int) -> list[str]:
    """Remove uncommitted checkpoints of earlier attempts and generations. Returns their URLs."""
    root = open_folder(storage_url).child(FOLDER)
    removed = []
    for name in root.folders():
        parsed = parse_folder_name(name)
        if (
            parsed
            and parsed[1:] < (attempt, generation)
            and root.child(name).size(MANIFEST) is None
        ):
            root.child(name).remove_all()
            removed.append(root.child(name).url)
    return removed


def discard_failed_write(
    storage_url: str, step: int, attempt: int, generation: int, is_base: bool = False
) -> None:
    """Delete the remains of a failed write, but never a committed checkpoint. Raises OSError."""
    folder = (
        open_folder(storage_url)
        .child(FOLDER)
        .child(folder_name(step, attempt, generation, is_base))
    )
    if folder.size(MANIFEST) is None:
        folder.remove_all()
        remove_unneeded(storage_url, attempt)


def remove_checkpoint(url: str) -> bool:
    """Delete a checkpoint unless it is pinned.

    The manifest goes first, so that nobody uses a half-deleted one. Raises OSError.
    """
    folder = open_folder(url)
    if folder.size(PINNED) is not None:
        return False
    # This and ``pin_checkpoint`` each write their file and then look for the other's, so at most
    # one of them succeeds.
    # A full disk must not prevent the removal, and takes no pin either.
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
    if folder.size(REMOVING) is not None:
        return False  # our file stays, because another request may have pinned it in time
    if folder.size(MANIFEST) is None:  # retention was deleting it at the same time
        folder.remove_all()
        return False
    return True


def unpin_checkpoint(url: str) -> None:
    open_folder(url).remove(PINNED)


def generation_in_storage(storage_url: str, attempt: int) -> int:
    """Return the newest generation of ``attempt`` that left a checkpoint, an owner file or a log in
    the job's folder; -1 if none.
    """
    owner = read_owner(storage_url)
    generations = [owner.generation] if owner is not None and owner.attempt == attempt else []
    folder = open_folder(storage_url)
    parsed = [parse_folder_name(name) for name in folder.child(FOLDER).folders()]
    for _, folder_attempt, generation in filter(None, parsed):
        if folder_attempt == attempt:
            generations.append(generation)
    for name in folder.child("logs").child(f"a{attempt}").folders():
        if name.startswith("g") and name[1:].isdecimal():
            generations.append(int(name[1:]))
    return max(generations, default=-1)


def read_manifest(
    folder: CheckpointFolder, *, scan: bool = False
) -> tuple[CheckpointManifest, int]:
    """Return the manifest of a checkpoint and its size in bytes.

    ``scan``: see ``scan_manifest``. Raises StateError, OSError.
    """
    try:
        if scan:
            return scan_manifest(folder)
        data = read_small_file(folder, MANIFEST, LARGEST_MANIFEST)
    except FileNotFoundError:
        raise StateError("it has no manifest, so it was never committed") from None
    return parse_manifest(data), len(data)


def open_contents(folder: CheckpointFolder, manifest: CheckpointManifest) -> CheckpointContents:
    """Return the way to read any part or range of a checkpoint in storage. It reads nothing yet."""

    def open_at(file: FileEntry, start: int) -> RawIOBase | BinaryIO:
        content = _open_whole(folder, file)
        content.seek(start)
        return content

    return CheckpointContents(manifest, open_at)


def _record(folder: CheckpointFolder, *, scan: bool = False) -> CheckpointRecord:
    manifest, size = read_manifest(folder, scan=scan)
    return build_checkpoint_record(manifest, folder.url, size)


def read_verified_chunks(
    folder: CheckpointFolder, file: FileEntry, chunk_size: int = CHUNK
) -> Iterator[bytes]:
    """Yield the file in chunks. Raises StateError at the end if its size or checksum is wrong."""
    digest = xxhash.xxh3_64()
    size = 0
    with _open_whole(folder, file) as content:
        content.seek(0)
        while size < file.bytes and (chunk := content.read(chunk_size)):
            digest.update(chunk)
            size += len(chunk)
            yield chunk
    if size != file.bytes or digest.hexdigest() != file.xxh3:
        raise StateError(f"{file.name} does not match its checksum: its data was changed")


def _open_whole(
    folder: CheckpointFolder, file: FileEntry, bundles: OpenBundles | None = None
) -> RawIOBase | BinaryIO:
    """Open a file at its end. Raises StateError if it is missing or has another size."""
    try:
        content = folder.open(file.name)
    except FileNotFoundError:
        if not is_frozen(file.name):
            raise StateError(f"{file.name} is missing") from None
        try:
            content = open_checkpoint(frozen_url(folder.url), bundles).open(file.name)
        except FileNotFoundError:
            raise missing_frozen_error(file.name) from None
    found = content.seek(0, os.SEEK_END)
    if found != file.bytes:
        content.close()
        raise StateError(f"{file.name} has {found} bytes instead of {file.bytes}; it was truncated")
    return content


def build_checkpoint_record(manifest: CheckpointManifest, url: str, size: int) -> CheckpointRecord:
    """Describe the checkpoint at ``url``, whose manifest has ``size`` bytes."""
    return CheckpointRecord(
        job_id=manifest.job_id,
        attempt=manifest.attempt,
        generation=manifest.generation,
        step=manifest.step,
        url=url,
        bytes=size + sum(file.bytes for file in manifest.files),
        files=len(manifest.files) + 1,
        world_size=manifest.world_size,
        committed_at=manifest.committed_at,
        write_seconds=manifest.committed_at - manifest.started_at,
        finite=manifest.finite,
        ruined=manifest.ruined,
        frozen_bytes=sum(file.bytes for file in manifest.files if is_frozen(file.name)),
    )
