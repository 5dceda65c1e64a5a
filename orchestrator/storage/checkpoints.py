"""Checkpoints in storage, by URL.

At most READERS calls of a kind run at once, so slow storage cannot occupy all threads.

A download is streamed as a tar, and checked against the manifest. If a file is damaged, the archive
breaks off, so a client that knows its size sees that it is incomplete.
"""

import sys
import time
from collections.abc import Callable, Generator, Iterable

import xxhash

from keepstep.snapshot.checkpoint_format import MANIFEST, FileEntry
from keepstep.state.tree import StateError
from orchestrator.errors import Unavailable
from orchestrator.storage import sizes
from orchestrator.storage.tar_stream import ArchiveStream, stream_tar
from workers.checkpoint import catalog
from workers.checkpoint.catalog import read_manifest, read_verified_chunks
from workers.checkpoint.frozen_files import remove_unneeded
from workers.contract.agent_messages import RestoreRejection
from workers.contract.messages import CheckpointRecord
from workers.storage.folders import (
    LocalFolder,
    RemoteFolder,
    find_url_problem,
    local_path,
    open_folder,
)
from workers.storage.records import read_owner, require_mounted
from workers.system.background import BoundedExecutor
from workers.system.unix_users import FileUser, file_rights_of

CHUNK = 1 << 20  # bytes; the server holds two or three chunks in memory per slow client


def stream_archive(url: str) -> ArchiveStream:
    """Return a checkpoint as a tar. Raises StateError if the manifest is damaged, and OSError."""
    folder = open_folder(url)
    manifest, manifest_size = read_manifest(folder)
    files = [_describe_manifest(folder, manifest_size), *manifest.files]
    members = [(file.name, file.bytes, read_verified_chunks(folder, file, CHUNK)) for file in files]
    return stream_tar(url.rstrip("/").rsplit("/", 1)[-1], members, manifest.committed_at)


def _describe_manifest(folder: LocalFolder | RemoteFolder, size: int) -> FileEntry:
    """Return an entry for the manifest file itself, which the manifest does not list."""
    digest = xxhash.xxh3_64()
    with folder.open(MANIFEST) as file:
        while file.tell() < size and (chunk := file.read(CHUNK)):
            digest.update(chunk)
    return FileEntry(MANIFEST, size, digest.hexdigest())


READERS = 4
MEASURING_S = 120.0  # a storage that hangs must not hold up the jobs of others for long
LISTING_S = 10.0  # the control loop waits for it when jobs end


class StoredCheckpoints:
    """Lists, verifies, pins and removes checkpoints in storage.

    Every method raises Unavailable if storage does not respond or is busy.

    ``require_home`` raises OSError if the server's storage is not mounted.
    """

    def __init__(self, require_home: Callable[[], None] = lambda: None) -> None:
        self._require_home = require_home
        self._changes = BoundedExecutor(READERS)
        self._verifications = BoundedExecutor(READERS)  # separate, because each takes minutes
        self._measurements = BoundedExecutor(READERS)
        self._submit_checks = BoundedExecutor(READERS)  # separate, because every submit needs one
        # Separate, because the control loop needs them when jobs end.
        self._listings = BoundedExecutor(READERS)

    def explain_unusable(self, url: str) -> str | None:
        """Return why ``url`` cannot be used as storage, with the remedy; None: no problem found."""
        return self._call_storage(lambda: find_url_problem(url), self._submit_checks)

    def inspect(self, url: str, world_size: int | None, user: FileUser | None) -> int:
        """Return the step of the checkpoint at ``url``.

        Raises FileNotFoundError if there is none, and ValueError if it is incomplete or
        does not suit ``world_size`` ranks. ``user``: whose rights to use; None: the server's.
        """

        # ``_call_storage`` turns a StateError into ValueError, and all other errors into
        # Unavailable. So this returns None for a missing checkpoint, and raises StateError for what
        # the user must fix.
        def read_step() -> int | None:
            # For a remote URL, an unknown scheme or a missing driver is the user's to fix.
            if local_path(url) is None and (problem := find_url_problem(url)):
                raise StateError(problem)
            try:
                with file_rights_of(user):
                    return catalog.inspect_checkpoint(url, world_size)
            except FileNotFoundError, NotADirectoryError:
                return None
            except PermissionError as error:
                if user is not None:
                    raise StateError(
                        f"the job's Unix user may not read it ({error}); "
                        f"give user {user.uid} access"
                    ) from error
                raise StateError(
                    f"the server may not read it ({error}); give the server and the nodes access"
                ) from error

        step = self._call_storage(read_step, self._submit_checks, damage=ValueError)
        if step is None:
            raise FileNotFoundError(url)
        return step

    def verify(self, url: str) -> str | None:
        """Read every byte of a checkpoint.

        Return the problem as a sentence; None: the checkpoint is intact.
        """
        problem = self._call_storage(lambda: catalog.verify_checkpoint(url), self._verifications)
        # Any other problem means that its bytes could not be read, so they may be valid.
        if problem is not None and problem.why is not RestoreRejection.DAMAGED:
            raise Unavailable(f"{url}: {problem}")
        return problem.text if problem is not None else None

    def list_records(self, url: str, *, expected: bool) -> dict[str, CheckpointRecord | None]:
        """Return the record of each committed checkpoint in a job's folder, by URL.

        A record is None if its manifest is unreadable. ``expected``: the job is known to have
        checkpoints, so raise Unavailable if the folder looks unmounted.
        """

        def read_records() -> dict[str, CheckpointRecord | None]:
            # Without a deadline, forged manifests could hold a reader for days.
            deadline = time.monotonic() + LISTING_S
            records = {
                checkpoint.url: checkpoint.record
                for checkpoint in catalog.list_checkpoints(url, deadline=deadline)
                if checkpoint.has_manifest
            }
            # A folder without any trace of a checkpoint may be a bare mount point.
            if not records and not catalog.has_ever_committed(url):
                require_mounted(url, is_claimed=expected)
            return records

        return self._call_storage(read_records, self._listings, limit_s=LISTING_S)

    def pin(self, url: str) -> bool:
        """Protect a checkpoint from retention.

        Return False if it no longer exists. Raises ValueError if a link has replaced it.
        """
        return self._call_storage(lambda: catalog.pin_checkpoint(url), damage=ValueError)

    def unpin(self, url: str) -> None:
        """Undo ``pin``. Raises the same errors."""
        self._call_storage(lambda: catalog.unpin_checkpoint(url), damage=ValueError)

    def archive(self, url: str) -> ArchiveStream:
        """Return a checkpoint as a tar. Raises ValueError if its manifest is unreadable.

        Its chunks raise OSError if storage fails, or if the checkpoint turns out to be damaged.
        """
        archive = self._call_storage(lambda: stream_archive(url), damage=ValueError)
        return ArchiveStream(archive.size, _translate_state_errors(archive.chunks))

    def remove(self, folder_url: str, urls: Iterable[str]) -> None:
        """Remove these checkpoints of an ended job, unless they are pinned.

        Unfinished ones go too, and the files that only those have shared.
        """

        def remove() -> None:
            for url in urls:
                catalog.remove_checkpoint(url)
            catalog.remove_uncommitted(folder_url, attempt=sys.maxsize, generation=0)
            if owner := read_owner(folder_url):
                remove_unneeded(folder_url, owner.attempt)

        self._call_storage(remove)

    def measure_folder(self, url: str) -> tuple[int, int]:
        """Return the bytes of a job's checkpoints, and of all else in its folder."""

        def measure() -> tuple[int, int]:
            folder = open_folder(url)
            if not folder.exists():
                self._require_home()
            return sizes.measure_folder(folder)

        return self._call_storage(measure, self._measurements, limit_s=MEASURING_S)

    def remove_folder(self, url: str) -> None:
        """Remove a job's folder with its checkpoints, logs and working directory, if it exists."""

        def remove() -> bool:
            folder = open_folder(url)
            if not folder.exists():
                # If the storage is only unmounted, the real folder would stay forever.
                self._require_home()
            folder.remove_all()
            return not folder.exists()

        is_gone = self._call_storage(remove)
        if not is_gone:
            raise Unavailable(
                f"storage: some files in {url} cannot be removed, "
                "because they are in use or protected"
            )

    def _call_storage[T](
        self,
        ask: Callable[[], T],
        calls: BoundedExecutor | None = None,
        damage: type[Exception] = Unavailable,
        limit_s: float | None = None,
    ) -> T:
        """Run ``ask`` in a thread of ``calls``, by default the pool for changes.

        Raises Unavailable if storage does not answer, ``damage`` if it holds something that
        KeepStep did not write.
        """
        try:
            return (calls or self._changes).wait(ask, limit_s=limit_s)
        except StateError as error:
            raise damage(str(error)) from error
        except Exception as error:  # storage drivers raise anything, and may not be installed
            raise Unavailable(f"storage: {error}") from error


def _translate_state_errors(chunks: Generator[bytes]) -> Generator[bytes]:
    try:
        yield from chunks
    except StateError as error:
        raise OSError(str(error)) from error
