"""The files of a job that users can list and download: ``outputs/``, ``work/`` and ``saved/``.

A job can write to its folder. So we offer only plain files with plain paths, and follow no links.
Env files and login files are never offered.

Outputs are listed in manifests. The script's own folders are walked in local storage. In remote
storage, the nodes copy them as versions, and list those in indexes.
"""

import posixpath
import stat
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from itertools import batched, chain, groupby, islice

import xxhash

from keepstep.common.secret_files import is_secret_file
from keepstep.common.validation import is_plain_path
from keepstep.state.tree import StateError
from orchestrator.errors import NotFoundError, RefusedError
from orchestrator.storage.tar_stream import ArchiveStream, stream_tar
from workers.files import mirror, outputs
from workers.files.tree import GIT_FOLDER, MAX_DEPTH, SCRIPT_TOPS, is_below, locate_file, walk_files
from workers.storage.folders import LocalFolder, RemoteFolder, Untrusted, open_folder
from workers.system.memory_budget import ListTooLarge, MemoryBudget

CHUNK_BYTES = 1 << 20
SMALL = 64 << 10  # bytes
SMALL_PER_BATCH = 50
MAX_LISTED = 200_000
INDEXES_BYTES = 64 << 20  # enough for MAX_LISTED files
LIST_BYTES = 80 << 20  # of memory; enough for MAX_LISTED paths of 190 characters


@dataclass(frozen=True)
class JobFileEntry:
    """A file of a job that users can download.

    ``xxh3``: None if the file lies where the script wrote it. ``stored_at``: its path in the job's
    folder.
    """

    path: str
    bytes: int
    xxh3: str | None
    stored_at: str


class JobFileReader:
    """Lists and reads the files of one job.

    ``names``: of the job's outputs. All methods raise OSError if storage fails.
    """

    def __init__(self, job_id: str, storage_url: str, names: Iterable[str]) -> None:
        self._job_id = job_id
        self._url = storage_url
        self._output_names = tuple(names)
        self._root = open_folder(storage_url)

    def list_files_below(self, top: str = "") -> list[JobFileEntry]:
        """Return the files at or below ``top``, sorted by path.

        Raises RefusedError ``files_damaged``, ``too_many_files``.
        """
        if top and not is_plain_path(top):
            return []
        try:
            found = list(islice(self._select(top), MAX_LISTED + 1))
        except ListTooLarge as error:
            raise RefusedError("too_many_files", f"{error}, or name a folder with fewer") from error
        except StateError as error:
            raise RefusedError(
                "files_damaged", f"the files of job {self._job_id} cannot be listed: {error}"
            ) from error
        if len(found) > MAX_LISTED:
            raise RefusedError(
                "too_many_files",
                f"job {self._job_id} has more than {MAX_LISTED} such files; "
                "name a folder with fewer",
            )
        return sorted(found, key=lambda file: file.path)

    def _new_budget(self) -> MemoryBudget:
        return MemoryBudget(self._url, LIST_BYTES)

    def _select(self, top: str) -> Iterator[JobFileEntry]:
        """Yield the files at or below ``top``. Raises ListTooLarge if they need too much memory."""
        budget = self._new_budget()
        for file in self._list_candidates(top):
            is_hidden = is_below(file.path, GIT_FOLDER) or is_secret_file(file.path)
            if (not top or is_below(file.path, top)) and not is_hidden:
                budget.charge(file.path, file.xxh3 or "")
                yield file

    def _list_candidates(self, top: str) -> Iterator[JobFileEntry]:
        """Yield the files at or below ``top``, and possibly others. An empty ``top`` means all."""
        for name in self._output_names:
            folder = f"{outputs.FOLDER}/{name}"
            if not top or is_below(top, folder) or is_below(folder, top):
                for file in outputs.read_manifest(self._root.child(outputs.FOLDER), name):
                    path = f"{folder}/{file.path}"
                    yield JobFileEntry(path, file.bytes, file.xxh3, stored_at=path)
        if top and not any(is_below(top, folder) for folder in SCRIPT_TOPS):
            return
        if isinstance(self._root, LocalFolder):
            for start in [top] if top else SCRIPT_TOPS:
                # A download always has a ``top``, and must not skip a folder that we cannot enter.
                yield from self._walk_local_files(self._root, start, must_be_complete=bool(top))
        else:
            yield from self._list_indexed_files()

    def _walk_local_files(
        self, root: LocalFolder, start: str, must_be_complete: bool
    ) -> Iterator[JobFileEntry]:
        """Yield the plain files that the script has written at or below ``start``."""
        for path, info in walk_files(root, start, self._new_budget(), skips_caches=True):
            # The walk yields a folder only if it cannot enter it.
            if must_be_complete and stat.S_ISDIR(info.st_mode):
                raise StateError(
                    f"{path!r} is a mount point, unreadable, or over {MAX_DEPTH} folders "
                    "deep; name a path without it"
                )
            if stat.S_ISREG(info.st_mode) and is_plain_path(path):
                yield JobFileEntry(path, info.st_size, xxh3=None, stored_at=path)

    def _list_indexed_files(self) -> Iterator[JobFileEntry]:
        """Yield the newest version of each file that the nodes have copied to remote storage."""
        indexes = mirror.read_indexes(mirror.files_folder(self._url), INDEXES_BYTES)
        for path, version in mirror.find_newest_versions(indexes).items():
            if version.data is not None:  # otherwise it is a deletion or a link
                stored_at = f"{mirror.FOLDER}/{mirror.DATA}/{version.data}"
                yield JobFileEntry(path, version.bytes, version.xxh3, stored_at)

    def find(self, path: str) -> list[JobFileEntry]:
        """Return the file at ``path``, or the files of that folder.

        Raises NotFoundError ``file_not_found``, and like ``list_files_below``.
        """
        found = self.list_files_below(path) if path else []
        if not found:
            raise self._build_not_found_error(path)
        return found

    def _build_not_found_error(self, path: str) -> NotFoundError:
        job = self._job_id
        if is_secret_file(path):
            return NotFoundError(
                "file_not_found", f"{path!r} may hold secrets, so KeepStep never shows it"
            )
        # A declared output that is not stored yet gets its own explanation.
        if path in (
            f"{outputs.FOLDER}/{name}" for name in self._output_names
        ) and not self.list_files_below(path):
            return NotFoundError(
                "file_not_found",
                f"job {job} stores {path} only when it succeeds; "
                f"GET /api/v1/jobs/{job} shows its state",
            )
        return NotFoundError(
            "file_not_found",
            f"job {job} has no file {path!r}; "
            f"`keepstep job files {job}` and GET /api/v1/jobs/{job}/files list all",
        )

    def pack_folder(self, folder: str, files: list[JobFileEntry], now: float) -> ArchiveStream:
        """Return the ``files`` of a folder as a tar that unpacks to the folder's name.

        ``now``: their date, in Unix seconds.
        """
        contents = self._iter_contents(files)
        members = [
            (file.path[len(folder) + 1 :], file.bytes, chain.from_iterable(islice(contents, 1)))
            for file in files
        ]
        return stream_tar(posixpath.basename(folder), members, now)

    def _iter_contents(self, files: list[JobFileEntry]) -> Iterator[Iterable[bytes]]:
        """Yield the verified chunks of each file.

        Entering a folder takes longer than reading a small file, so such neighbors share that.
        """
        groups = groupby(
            files, lambda file: (posixpath.dirname(file.stored_at), file.bytes < SMALL)
        )
        for (parent, are_small), neighbors in groups:
            folder = self._root.child(parent)
            if not (are_small and isinstance(folder, LocalFolder)):
                yield from (self.read(file, 0, file.bytes, verify=True) for file in neighbors)
                continue
            for batch in batched(neighbors, SMALL_PER_BATCH, strict=False):
                with folder.held() as held:  # never across a yield, after which the thread changes
                    contents = [[*self._read_in(held, file, 0, file.bytes, True)] for file in batch]
                yield from contents

    def check(self, file: JobFileEntry) -> None:
        """Raise RefusedError ``files_damaged`` if a file cannot be downloaded.

        That is the case if a file that KeepStep has stored is missing or has another size, or if we
        may not read it.
        """
        folder, name = locate_file(self._root, file.stored_at)
        # Only files that KeepStep has stored have a checksum. The script may still change its own.
        if file.xxh3 is not None and folder.size(name) != file.bytes:
            raise RefusedError(
                "files_damaged",
                f"{file.path} was changed or removed in storage. If the job is running, try again",
            )
        if isinstance(folder, LocalFolder):
            try:
                folder.open(name).close()
            except (PermissionError, Untrusted) as error:
                raise RefusedError(
                    "files_damaged",
                    f"{file.path} cannot be read with the rights of job {self._job_id}: {error}",
                ) from error

    def read(
        self, file: JobFileEntry, start: int, end: int, verify: bool = False
    ) -> Generator[bytes]:
        """Yield the file's bytes from ``start`` up to ``end``, in chunks.

        With ``verify``, the range must be the whole file. If its checksum is wrong, OSError is
        raised instead of the last chunk, so the caller never gets a damaged file in full.
        """
        folder, _ = locate_file(self._root, file.stored_at)
        return self._read_in(folder, file, start, end, verify)

    def _read_in(
        self,
        folder: LocalFolder | RemoteFolder,
        file: JobFileEntry,
        start: int,
        end: int,
        verify: bool,
    ) -> Generator[bytes]:
        digest = xxhash.xxh3_64()
        with folder.open(posixpath.basename(file.stored_at)) as opened:
            opened.seek(start)
            while start < end:
                chunk = opened.read(min(CHUNK_BYTES, end - start))
                if not chunk:
                    raise OSError(f"{file.path} of job {self._job_id} has become shorter")
                start += len(chunk)
                digest.update(chunk)
                if verify and start == end and file.xxh3 not in (None, digest.hexdigest()):
                    raise OSError(f"{file.path} of job {self._job_id} does not match its checksum")
                yield chunk
