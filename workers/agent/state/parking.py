"""Carries unsaved snapshots through a reboot, if no group is left that could write them to storage.

A node that stops *parks* them: it copies them from shared memory to its cache on disk. Its next
start puts them back.
The job's next attempt then inherits and verifies them as usual. If the job no longer needs them,
the search for orphans removes them.
In shared memory, we act with the rights of the job's user, and follow no link.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from keepstep.protocol.node_files import NodeFiles
from workers.agent.state.inheritance import SnapshotInheritance
from workers.contract.names import JOB
from workers.preparation.cache import FREE_SHARE
from workers.system.file_rights import FileUser, file_rights_of
from workers.system.private_files import claim_folder, is_own_folder, make_private
from workers.system.unix_users import folder_of_user, list_user_folders

CHUNK_BYTES = 64 << 20
MAX_HOLE_BYTES = 4 << 30  # in all files of a user; the metrics of a rank have 8 MiB
INCOMPLETE = "incomplete"  # the name of a folder while it is copied
_NODE_FOLDER_NAME = re.compile(rf"({JOB}\.\d+)\.\d+@.+")


@dataclass(frozen=True)
class KeptFolder:
    """One node's folder of the group ``key``, and the user to whom it belongs."""

    path: Path
    key: str
    uid: int


class SnapshotParking:
    """Copies a node's snapshots between shared memory and disk.

    ``shm`` and ``cache`` are the folders of this process's user in shared memory and on disk.
    """

    def __init__(self, node_name: str, shm: Path, cache: Path) -> None:
        self._node_name = node_name
        self._shm = shm
        self._cache = cache
        self._parking_folder = cache / f"snapshots-{node_name}"
        self._hole_bytes: Counter[int] = Counter()  # by user
        self._written_bytes = 0

    def list_in_memory(self) -> list[KeptFolder]:
        """Return the folders of all nodes that use this shared memory."""
        uid_by_root = dict(list_user_folders(self._shm))
        if is_own_folder(self._shm):
            uid_by_root[self._shm] = os.geteuid()
        folders = []
        for root, uid in uid_by_root.items():
            with suppress(OSError), _use_rights_of(uid):
                folders += [
                    folder
                    for folder in _list_folders(root, uid)
                    # No attempt inherits a folder without this file, which names its generation.
                    if os.path.lexists(NodeFiles(folder.path).lineage())
                ]
        return folders

    def find_unsaved(self, saved: Collection[str]) -> list[KeptFolder]:
        """Return this node's folders with snapshots, except those of the ``saved`` groups."""
        return [
            folder
            for folder in self.list_in_memory()
            if folder.key not in saved and self._is_of_this_node(folder)
        ]

    def _is_of_this_node(self, folder: KeptFolder) -> bool:
        with _use_rights_of(folder.uid):
            return SnapshotInheritance(folder.path, self._node_name).lineage is not None

    def park(self, folder: KeptFolder, check_time: Callable[[], None]) -> None:
        """Copy a folder to disk.

        ``check_time`` is called often, and may raise to give up. Raises OSError.
        """
        make_private(self._cache)
        # Copy under a temporary name, so that a reboot never leaves a half-copied folder.
        incomplete = self._parking_folder / str(folder.uid) / INCOMPLETE
        shutil.rmtree(incomplete, ignore_errors=True)
        try:
            with _use_rights_of(folder.uid):
                names = _list_files(folder.path)
            # We open each file with the job's rights, but write the copy with our own.
            for name in names:
                check_time()
                with _use_rights_of(folder.uid):
                    descriptor = os.open(
                        folder.path / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
                    )
                with open(descriptor, "rb") as source:
                    # This raises for large sparse files, whose holes would take real space in the
                    # copy.
                    self._count_holes(os.fstat(descriptor), folder.uid)
                    self._write_to_disk(source, incomplete / name, check_time)
            shutil.rmtree(incomplete.with_name(folder.path.name), ignore_errors=True)
            incomplete.rename(incomplete.with_name(folder.path.name))
        finally:
            shutil.rmtree(incomplete, ignore_errors=True)

    def _count_holes(self, info: os.stat_result, uid: int) -> None:
        """Raise OSError once a user's sparse files have too many holes.

        Holes cost a job nothing, but their copy takes disk, memory and the time of other jobs.
        """
        self._hole_bytes[uid] += max(0, info.st_size - info.st_blocks * 512)
        if self._hole_bytes[uid] > MAX_HOLE_BYTES:
            raise OSError("its user keeps large sparse files beside them")

    def _write_to_disk(self, source: BinaryIO, path: Path, check_time: Callable[[], None]) -> None:
        """Copy ``source`` to ``path`` and sync it. Raises OSError if the disk is nearly full."""
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as target:
            while chunk := source.read(CHUNK_BYTES):
                check_time()
                disk = shutil.disk_usage(path.parent)
                # Less than CHUNK_BYTES, summed over all files, may go even to a nearly full disk.
                is_large = self._written_bytes + len(chunk) >= CHUNK_BYTES
                if is_large and disk.free < FREE_SHARE * disk.total:
                    raise OSError(f"the disk of {self._cache} is nearly full")
                self._written_bytes += target.write(chunk)
            target.flush()
            os.fsync(target.fileno())

    def list_parked(self) -> list[KeptFolder]:
        """Return the folders that are parked on disk, where each uid has a subfolder.

        Return none unless the cache folder belongs to us.
        """
        if not is_own_folder(self._cache):
            return []
        user_folders = self._parking_folder.glob("[0-9]*")
        return [
            folder
            for user_folder in user_folders
            for folder in _list_folders(user_folder, int(user_folder.name))
        ]

    def put_back(self, folder: KeptFolder) -> None:
        """Copy a parked folder to shared memory, unless it is still there. Raises OSError.

        The folder of a job with a Unix user goes below that user's own root in shared memory. Our
        root then gets an empty folder of the same name, by which the search for orphans finds it.
        """
        make_private(self._shm)
        root = self._shm
        if folder.uid != os.geteuid():
            root = folder_of_user(self._shm, folder.uid)
            claim_folder(root, folder.uid, FileUser.from_uid(folder.uid).gid)
            (self._shm / folder.path.name).mkdir(exist_ok=True)
        else:
            # An empty folder of that name is only such a marker, and must not block the copy.
            with suppress(OSError):
                (root / folder.path.name).rmdir()
        if not os.path.lexists(root / folder.path.name):
            _copy_to_memory(folder, root / f"{INCOMPLETE}-{self._node_name}")


def _use_rights_of(uid: int) -> AbstractContextManager[None]:
    return file_rights_of(None if uid == os.geteuid() else FileUser.from_uid(uid))


def _list_folders(root: Path, uid: int) -> list[KeptFolder]:
    """Return the nodes' snapshot folders in ``root``, which belongs to the user ``uid``.

    A folder's name begins with the key of its group: the job's id and the attempt.
    """
    folders = []
    for path in root.iterdir():
        name_match = _NODE_FOLDER_NAME.fullmatch(path.name)
        if name_match and not path.is_symlink():
            folders.append(KeptFolder(path, key=name_match[1], uid=uid))
    return folders


def _list_files(folder: Path) -> list[Path]:
    """Return the regular files in a node's folder and in its subfolders with copies of snapshots.

    The paths are relative to ``folder``.
    """
    copies = (
        path
        for path in folder.glob(NodeFiles(folder).copies("*").name)
        if stat.S_ISDIR(path.lstat().st_mode)
    )
    return [
        path.relative_to(folder)
        for parent in (folder, *copies)
        for path in parent.iterdir()
        if stat.S_ISREG(path.lstat().st_mode)
    ]


def _copy_to_memory(folder: KeptFolder, incomplete: Path) -> None:
    """Copy a parked folder to ``incomplete``, then give the copy the folder's name.

    We read with our own rights, and write with those of the folder's user.
    """
    try:
        with _use_rights_of(folder.uid):
            shutil.rmtree(incomplete, ignore_errors=True)
            incomplete.mkdir(mode=0o700)
        for name in _list_files(folder.path):
            with (folder.path / name).open("rb") as source, _use_rights_of(folder.uid):
                (incomplete / name).parent.mkdir(exist_ok=True)
                with (incomplete / name).open("xb") as target:
                    shutil.copyfileobj(source, target)
        with _use_rights_of(folder.uid):
            incomplete.rename(incomplete.with_name(folder.path.name))
    finally:
        with _use_rights_of(folder.uid):
            shutil.rmtree(incomplete, ignore_errors=True)
