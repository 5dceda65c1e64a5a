"""Copies a local storage into a shared folder or a bucket. No job may run meanwhile.

The source stays as it is, and no link is followed. A copy that was interrupted is simply made
again. The target may hold the files of other installations, so only the folders of the source's
jobs are replaced there.
"""

from __future__ import annotations

import logging
import os
import stat
import subprocess
from pathlib import Path

from workers.files.mirror import FileMirror
from workers.files.script_files import SCRIPT_TOPS, mark_code, read_start_ns
from workers.files.tree import locate_file, read_unchanged, walk_files
from workers.storage.folders import LocalFolder, RemoteFolder, local_path, open_folder
from workers.system.private_files import make_storage_folder

_log = logging.getLogger(__name__)
JOBS = "jobs"
BY_CONTENT = ("bundles", "uploads")  # equal names mean equal contents


def copy_storage(source: Path, url: str, installation: str) -> None:
    """Copy everything except the marker. Raises OSError, and the errors of storage drivers."""
    target = local_path(url)
    if target is None:
        _copy_to_bucket(source, url)
    else:
        _copy_to_folder(source, target, target / f".incoming-{installation}")


def _copy_to_folder(source: Path, target: Path, staging: Path) -> None:
    """Copy a storage into ``staging``, a folder inside ``target``, then move it into place.

    A job's folder replaces one of the same name. Bundles and uploads only add what is missing.
    """
    make_storage_folder(target)
    LocalFolder(staging).remove_all()  # what an interrupted copy has left
    staging.mkdir(mode=0o700)
    tops = [top for top in (JOBS, *BY_CONTENT) if (source / top).is_dir()]
    for top in tops:
        # Unlike shutil, cp keeps owners, hard links and the holes of sparse files.
        _run("cp", "-a", f"{source / top}/.", str(staging / top))
    # KeepStep tells a job's code from the files that it wrote by their times. Record in the copy
    # how old the code is, so that this still works there.
    for job_id in LocalFolder(source / JOBS).folders():
        home = source / JOBS / job_id
        copy = staging / JOBS / job_id
        mark_code(LocalFolder(home, home), LocalFolder(copy, copy))
    _redirect_links(staging, source, target)
    # The data must be on disk before it gets its final names.
    _run("sync", "-f", str(staging))
    for top in tops:
        make_storage_folder(target / top)
        for name in os.listdir(staging / top):
            if top == JOBS and os.path.lexists(target / top / name):
                # Move the old folder aside. It is deleted with ``staging``.
                (target / top / name).rename(staging / f"replaced-{name}")
            _move_missing(staging / top / name, target / top / name)
    LocalFolder(staging).remove_all()
    _run("sync", "-f", str(target))


def _redirect_links(staging: Path, source: Path, target: Path) -> None:
    """Point the copied links that lead into the old storage to the new one.

    Otherwise a script would read outdated files through its own links, and write into a folder
    that the user deletes.
    """
    old_roots = (source, source.resolve())
    for path, info in walk_files(LocalFolder(staging, staging), JOBS):
        if not stat.S_ISLNK(info.st_mode):
            continue
        destination = (staging / path).readlink()
        roots = [root for root in old_roots if destination.is_relative_to(root)]
        if not roots:
            continue
        relative = destination.relative_to(roots[0])
        # A link to something that we have not copied must keep its old destination.
        is_top_folder_copied = os.path.lexists(staging.joinpath(*relative.parts[:1]))
        if is_top_folder_copied:
            _replace_link(staging / path, target / relative)


def _replace_link(link: Path, destination: Path) -> None:
    """Point a link to ``destination``.

    Keep its owner and times, because scripts choose their newest checkpoint by time.
    """
    link_info = link.lstat()
    parent_info = link.parent.stat()
    link.unlink()
    link.symlink_to(destination)
    os.lchown(link, link_info.st_uid, link_info.st_gid)
    for path, info in ((link, link_info), (link.parent, parent_info)):
        os.utime(path, ns=(info.st_atime_ns, info.st_mtime_ns), follow_symlinks=False)


def _move_missing(source: Path, target: Path) -> None:
    """Move ``source`` to ``target``. Merge folders, and never overwrite anything."""
    if not os.path.lexists(target):
        source.rename(target)
    elif stat.S_ISDIR(source.lstat().st_mode) and stat.S_ISDIR(target.lstat().st_mode):
        for name in os.listdir(source):
            _move_missing(source / name, target / name)


def _run(*command: str) -> None:
    process = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if process.returncode != 0:
        raise OSError(
            process.stderr.partition("\n")[0]
            or f"{command[0]} ended with exit code {process.returncode}"
        )


def _copy_to_bucket(source: Path, url: str) -> None:
    """Upload the bundles, the uploads and each job's folder. A job's folder replaces an old one."""
    for top in BY_CONTENT:
        _upload_tree(LocalFolder(source, source), top, open_folder(url))
    for job_id in LocalFolder(source / JOBS).folders():
        home = source / JOBS / job_id
        root = LocalFolder(home, home)
        job_url = f"{url}/{JOBS}/{job_id}"
        target = open_folder(job_url)
        target.remove_all()
        for top in set(os.listdir(home)).difference(SCRIPT_TOPS):
            _upload_tree(root, top, target)
        # A bucket keeps the script's own files as versions with an index, which FileMirror writes.
        FileMirror(home, job_url, _log.warning).export(read_start_ns(root))


def _upload_tree(root: LocalFolder, top: str, target: LocalFolder | RemoteFolder) -> None:
    """Copy the regular files at or below ``top`` from ``root`` to ``target``. Raises OSError."""
    for path, info in walk_files(root, top):
        # The walk yields a folder only if it cannot enter it.
        if stat.S_ISDIR(info.st_mode):
            raise OSError(f"{path!r} in {root.url} is a mount point, unreadable or too deep")
        if stat.S_ISREG(info.st_mode):
            folder, name = locate_file(target, path)
            # The read fails if the file changes meanwhile. We need no callback for each chunk.
            folder.write(name, read_unchanged(root, path, info, lambda: None))
