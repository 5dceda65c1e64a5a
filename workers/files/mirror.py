"""Keeps a node's ``work/`` and ``saved/`` in step with an object store, so that each generation
starts as if nodes shared a disk.

Each *version* of a file is an object of its own in ``files/data/``. Each node writes one *index*,
``files/<id>.json``, after the objects that it names. So nodes never overwrite each other, and an
interrupted upload is never visible. The newest version of a path counts.

- While ranks run, a file is copied only if no process has it open for writing, and it does not
  change meanwhile.
- After ranks were killed, the rest is copied too, but marked as possibly half-written. A node that
  gets a marked file warns the user. Leaving such files out would give ranks different files, and
  lose each log that was still open.
- The mirror's own state lies beside the folders, under a lock. So it survives an agent, and agents
  on one machine share it.
"""

import contextlib
import fcntl
import json
import os
import stat
import sys
import tempfile
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated

from pydantic import Field, TypeAdapter

from keepstep.common.validation import is_plain_path
from keepstep.state.tree import StateError
from workers.files.tree import (
    GIT_FOLDER,
    SCRIPT_TOPS,
    Changed,
    TickCallback,
    file_stamp,
    format_file_names,
    is_below,
    locate_file,
    move_entry,
    read_unchanged,
    walk_files,
)
from workers.storage.folders import LocalFolder, RemoteFolder, local_path, open_folder

FOLDER = "files"
DATA = "data"
INDEX_BYTES = 256 << 20
# (attempt, generation): an attempt may repeat numbers that the server never learned of.
FileGeneration = tuple[int, int]
NEVER = (0, -1)


@dataclass(frozen=True)
class FileVersion:
    """One version of a file or a link. With neither ``data`` nor ``link``, it is a deletion."""

    generation: FileGeneration
    written_ns: int  # decides between nodes in one generation, as on a shared disk
    data: Annotated[str, Field(pattern="^[0-9a-f]{32}$")] | None = None  # name of its object
    bytes: Annotated[int, Field(ge=0, lt=2**53)] = 0
    xxh3: Annotated[str, Field(pattern="^([0-9a-f]{16})?$")] = ""
    mode: int = 0
    link: str | None = None
    whole: bool = True  # False: its writer may have been killed half-way

    @property
    def age_key(self) -> tuple[FileGeneration, int, str]:
        """A sort key that is greater for the newer of two versions."""
        return self.generation, self.written_ns, self.data or ""


@dataclass
class MirrorIndex:
    """An index of the file versions in an object store.

    ``unfinished``: paths whose newest content could not be copied in ``generation``, because a
    process was writing them.
    """

    generation: FileGeneration = NEVER
    versions: dict[str, FileVersion] = field(default_factory=dict)
    unfinished: list[str] = field(default_factory=list)

    def dumps(self) -> bytes:
        return json.dumps(asdict(self)).encode()


_INDEX = TypeAdapter(MirrorIndex)


def files_folder(storage_url: str) -> RemoteFolder:
    folder = open_folder(storage_url).child(FOLDER)
    assert isinstance(folder, RemoteFolder), (
        "on a shared disk, scripts write to the job's folder itself"
    )
    return folder


def read_indexes(files: RemoteFolder, limit_bytes: int = sys.maxsize) -> list[MirrorIndex]:
    """Return all indexes.

    Raises StateError if one is damaged or all exceed ``limit_bytes``, and the errors of storage.
    """
    listed = [file for file in files.files() if file.name.endswith(".json")]
    if sum(file.size for file in listed) > limit_bytes:
        raise StateError(
            f"the lists in {files.url} exceed {limit_bytes >> 20} MiB; "
            "let the job write fewer files, or use `outputs`"
        )
    indexes = []
    for file in listed:
        data = files.read_at_once(file, min(limit_bytes, INDEX_BYTES))
        try:
            indexes.append(_INDEX.validate_json(data))
        except ValueError:
            raise StateError(f"{files.url}/{file.name} is damaged") from None
    return indexes


def find_newest_versions(indexes: Iterable[MirrorIndex]) -> dict[str, FileVersion]:
    """Return the newest version of each path.

    Ignores paths outside of SCRIPT_TOPS, because a job can write to its storage.
    """
    pairs = [
        (path, version)
        for index in indexes
        for path, version in index.versions.items()
        if is_plain_path(path) and path.split("/")[0] in SCRIPT_TOPS
    ]
    # The newest version of a path comes last, and so replaces the others in the dict.
    return dict(sorted(pairs, key=lambda pair: pair[1].age_key))


STATE = "mirror.json"
INCOMING = "incoming"  # a file on its way from storage
INPUTS = "work/inputs"  # each node makes its own links there
# Returns the inodes that are open for writing; None: copy nothing now.
OpenInodeLister = Callable[[], Collection[int] | None]


@dataclass
class _MirrorState:
    """What a node remembers about its files and their copies in storage."""

    name: str = field(default_factory=lambda: f"{uuid.uuid4().hex}.json")  # of this node's index
    generation: FileGeneration = NEVER  # the newest one that began here
    index: MirrorIndex = field(default_factory=MirrorIndex)
    # The ``file_stamp`` of each file that needs no upload: it is in the bundle or in storage.
    stamps: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    # The version in storage that each file here corresponds to.
    versions: dict[str, FileVersion] = field(default_factory=dict)
    # Stamps of files whose writer may have been killed.
    doubtful: dict[str, tuple[int, int, int]] = field(default_factory=dict)


_STATE = TypeAdapter(_MirrorState)


def _list_no_inodes() -> Collection[int]:
    """Serve as the ``OpenInodeLister`` while no rank runs."""
    return ()


class FileMirror:
    """Syncs a node's ``work/`` and ``saved/`` with an object store.

    All methods block, and raise the errors of disk and storage.

    ``say`` gets warnings for the user.
    """

    def __init__(self, home: Path, storage_url: str, say: Callable[[str], None]) -> None:
        self._root = LocalFolder(home, home)
        self._url = storage_url
        self._warn = say

    @property
    def is_new(self) -> bool:
        """Whether no rank has run in these folders."""
        return self._root.size(STATE) is None

    def begin(self, generation: FileGeneration, tick: TickCallback) -> None:
        """Bring the folders up to date before ``generation`` starts. Raises StateError too.

        ``tick`` is called after each piece of work, and may raise to cancel the rest.
        """
        with self._lock_state() as state:
            # If the generation has already begun, another agent on this machine was faster. Its
            # ranks may be running, so we must not touch the files.
            if state.generation < generation:
                # First upload what an earlier agent left when it died.
                self._push(state, state.generation, tick, _list_no_inodes, killed=True)
                self._pull(state, tick, SCRIPT_TOPS)
                state.generation = generation
                self._save_state(state)

    def push(
        self,
        generation: FileGeneration | None,
        tick: TickCallback,
        writing: OpenInodeLister = _list_no_inodes,
        killed: bool = False,
    ) -> list[str]:
        """Copy what has changed to storage, and return the paths that are still being written.

        ``generation``: the one that wrote the files. None means the last that began here.
        ``writing``: returns the inodes that are open for writing.
        ``killed``: the generation's ranks did not all exit with code 0.
        """
        if self.is_new:  # no rank has run in these folders yet
            return []
        with self._lock_state() as state:
            if generation is None:
                generation = state.generation
            return self._push(state, generation, tick, writing, killed)

    def pull(self, tick: TickCallback, tops: Collection[str]) -> None:
        """Get the newest versions of all files at or below ``tops``.

        Call it only while no rank runs. Raises StateError too.
        """
        with self._lock_state() as state:
            self._pull(state, tick, tops)

    def _push(
        self,
        state: _MirrorState,
        generation: FileGeneration,
        tick: TickCallback,
        list_open_inodes: OpenInodeLister,
        killed: bool,
    ) -> list[str]:
        """Upload changed files and record deleted ones. Return the paths still being written."""
        files, unlisted_folders = self._scan()
        changed = {
            path: info for path, info in files.items() if file_stamp(info) != state.stamps.get(path)
        }
        # A file in a folder that we cannot list may still exist.
        deleted = {
            path
            for path in state.stamps.keys() - files.keys()
            if not any(is_below(path, folder) for folder in unlisted_folders)
        }
        # If the index lists files that were being written, it needs an update even without changes.
        if not (changed or deleted or state.index.unfinished):
            return []
        open_inodes = list_open_inodes()
        if open_inodes is None:  # a rank has died, so a closed file may be half-written
            return []
        # Killed ranks may have left the changed files half-written. Record those files on the node
        # first, because the upload may fail now, and succeed only in a later call.
        if killed:
            state.doubtful = {path: file_stamp(info) for path, info in changed.items()}
            self._save_state(state)
        new_versions = {}
        unfinished = [path for path, info in changed.items() if info.st_ino in open_inodes]
        for path in changed.keys() - unfinished:
            is_whole = state.doubtful.get(path) != file_stamp(changed[path])
            try:
                new_versions[path] = self._upload(path, changed[path], generation, is_whole, tick)
            except Changed:
                unfinished.append(path)
                # The file has changed during the upload. It may be a new checkpoint for which the
                # script has deleted an old one, so postpone all deletions.
                deleted = set()
        # The time of a deletion is unknown, so another node's write in this generation wins.
        new_versions |= dict.fromkeys(deleted, FileVersion(generation, written_ns=0))
        index = MirrorIndex(generation, state.index.versions | new_versions, sorted(unfinished))
        if index != state.index:
            self._commit(state, index, {path: changed.get(path) for path in new_versions})
        return unfinished

    def _upload(
        self,
        path: str,
        info: os.stat_result,
        generation: FileGeneration,
        whole: bool,
        tick: TickCallback,
    ) -> FileVersion:
        """Store a file as a new object, and return its version. A link needs no object."""
        if stat.S_ISLNK(info.st_mode):
            folder, link = locate_file(self._root, path)
            with folder.entered() as handle:
                return FileVersion(
                    generation, info.st_ctime_ns, link=os.readlink(link, dir_fd=handle)
                )
        name = uuid.uuid4().hex
        objects = files_folder(self._url).child(DATA)
        size, xxh3 = objects.write(name, read_unchanged(self._root, path, info, tick))
        return FileVersion(
            generation, info.st_ctime_ns, name, size, xxh3, info.st_mode & 0o777, whole=whole
        )

    def _commit(
        self, state: _MirrorState, index: MirrorIndex, copied: dict[str, os.stat_result | None]
    ) -> None:
        """Make new versions visible, then remove this node's older ones.

        ``copied``: the status of each file with a new version, or None if it was deleted.
        """
        files = files_folder(self._url)
        files.write(state.name, [index.dumps()])
        replaced_objects = [
            old.data for path in copied if (old := state.index.versions.get(path)) and old.data
        ]
        state.index = index
        for path, info in copied.items():
            _record_version(state, path, index.versions[path], info)
        self._save_state(state)
        for name in replaced_objects:
            files.child(DATA).remove(name)

    def _pull(self, state: _MirrorState, tick: TickCallback, tops: Collection[str]) -> None:
        """Bring the files at or below ``tops`` to their newest versions in storage."""
        indexes = read_indexes(files_folder(self._url))
        latest = find_newest_versions(indexes)
        wanted = {
            path: version
            for path, version in latest.items()
            if version != state.versions.get(path) and any(is_below(path, top) for top in tops)
        }
        maybe_incomplete = [path for path, version in wanted.items() if not version.whole]
        if maybe_incomplete:
            self._warn(
                "these files may be incomplete, because ranks were killed while or just after "
                f"they wrote them: {format_file_names(maybe_incomplete)}"
            )
        # A node was still writing these files at its last upload, and no later generation has
        # stored them since.
        never_uploaded = {
            path
            for index in indexes
            for path in index.unfinished
            if path not in latest or latest[path].generation <= index.generation
        }
        if never_uploaded:
            self._warn(
                "these files are older or missing, because their node was lost while they were "
                f"being written: {format_file_names(never_uploaded)}"
            )
        # Deletions come first, because a new folder may have the name of a deleted file.
        deletions_first = sorted(
            wanted, key=lambda path: bool(wanted[path].data or wanted[path].link)
        )
        try:
            for path in deletions_first:
                tick()
                info = self._apply_version(path, wanted[path], tick)
                _record_version(state, path, wanted[path], info)
        finally:
            self._save_state(state)  # after an error, the next call skips what we already have

    def _apply_version(
        self, path: str, version: FileVersion, tick: TickCallback
    ) -> os.stat_result | None:
        """Make the local ``path`` equal to ``version``. Return its new status; None if deleted."""
        folder, name = locate_file(self._root, path)
        if version.data is None and version.link is None:
            # ``walk_files`` yields the path only if it is a file or a link, and not behind a link.
            if any(existing == path for existing, _ in walk_files(self._root, path)):
                folder.remove(name)
                self._remove_empty_folders(Path(path).parent)
            return None
        folder.make()  # refuses links on the way
        self._download(path, version, tick)
        tick()  # raises if this work was given up, so that we replace no file after that
        move_entry(self._root, INCOMING, path)
        return folder.stat(name)

    def _download(self, path: str, version: FileVersion, tick: TickCallback) -> None:
        """Create the file or link of ``version`` under the temporary name INCOMING."""
        self._root.remove(INCOMING)
        if version.link is not None:
            with self._root.entered() as home:
                os.symlink(version.link, INCOMING, dir_fd=home)
            return
        chunks = files_folder(self._url).child(DATA).read(str(version.data))
        size, xxh3 = self._root.write(INCOMING, _tick_per_chunk(chunks, tick))
        if size != version.bytes or xxh3 != version.xxh3:
            raise StateError(
                f"the copy of {path} in {self._url}/{FOLDER}/{DATA}/{version.data} does not match "
                "its checksum"
            )
        with self._root.open(INCOMING) as file:
            os.chmod(file.fileno(), version.mode & 0o777 | 0o600)
            # Scripts choose their newest checkpoint by its mtime.
            os.utime(file.fileno(), ns=(version.written_ns, version.written_ns))

    def _remove_empty_folders(self, folder: Path) -> None:
        """Remove ``folder`` and its parents as far as they are empty, but not the top one.

        The empty folder of a deleted checkpoint would look like a checkpoint.
        """
        with contextlib.suppress(OSError):
            while len(folder.parts) > 1:
                with self._root.child(str(folder.parent)).entered() as parent:
                    os.rmdir(folder.name, dir_fd=parent)
                folder = folder.parent

    def _scan(self) -> tuple[dict[str, os.stat_result], list[str]]:
        """Return the files to mirror, and the folders that we cannot look into."""
        entries = {
            path: info
            for top in SCRIPT_TOPS
            for path, info in walk_files(self._root, top, skips_caches=True)
            if not is_below(path, GIT_FOLDER)
        }
        # ``walk_files`` yields a folder only if it cannot list it.
        unlisted_folders = [path for path, info in entries.items() if stat.S_ISDIR(info.st_mode)]
        if unlisted_folders:
            self._warn(
                "these folders stay on their node, because they are mount points, "
                f"unreadable or too deep: {format_file_names(unlisted_folders)}"
            )
        badly_named = [path for path in entries if not is_plain_path(path)]
        if badly_named:
            self._warn(
                "these files stay on their node, because their names have a backslash or invalid "
                f"UTF-8: {format_file_names(map(repr, badly_named))}"
            )
        files = {}
        for path, info in entries.items():
            # The links to the job's inputs are left out, because each node makes its own.
            is_link_of_script = stat.S_ISLNK(info.st_mode) and not is_below(path, INPUTS)
            if path not in badly_named and (stat.S_ISREG(info.st_mode) or is_link_of_script):
                files[path] = info
        return files, unlisted_folders

    @contextlib.contextmanager
    def _lock_state(self) -> Iterator[_MirrorState]:
        """Lock out the other agents on this machine, and yield the mirror's saved state."""
        with self._root.open("mirror.lock", "ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if self.is_new:  # all files so far come from the bundle
                files, _ = self._scan()
                self._save_state(
                    _MirrorState(stamps={path: file_stamp(info) for path, info in files.items()})
                )
            yield _STATE.validate_json(b"".join(self._root.read(STATE)))

    def _save_state(self, state: _MirrorState) -> None:
        # The job's end may have removed the folder.
        self._root.write(STATE, [_STATE.dump_json(state)], make_folder=False)


@contextlib.contextmanager
def open_earlier_job(
    url: str, tmp: Path, say: Callable[[str], None]
) -> Iterator[tuple[Path, FileMirror | None]]:
    """Yield a local folder for the files of an ended job, and the mirror that can fill it.

    On a shared disk, that is the job's own folder, without a mirror. Else it is a temporary one.
    """
    if home := local_path(url):
        yield home, None
        return
    with tempfile.TemporaryDirectory(dir=tmp) as folder:
        yield Path(folder), FileMirror(Path(folder), url, say)


def _record_version(
    state: _MirrorState, path: str, version: FileVersion, info: os.stat_result | None
) -> None:
    """Note that the local file with the status ``info`` equals ``version``. None: it is deleted."""
    state.versions[path] = version
    if info is None:
        state.stamps.pop(path, None)
    else:
        state.stamps[path] = file_stamp(info)


def _tick_per_chunk(chunks: Iterator[bytes], tick: TickCallback) -> Iterator[bytes]:
    for chunk in chunks:
        tick()
        yield chunk
