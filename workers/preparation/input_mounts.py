"""Where a container sees the inputs that are used in place.

An engine follows the links in a mount's destination inside the container. So whoever can put a link
on that path could mount their files over the image's code. Each input gets a destination of ours,
and its own path only if no other user can change that path.
"""

import grp
import os
import pwd
import stat
from collections.abc import Iterable
from pathlib import Path

from workers.contract.group_spec import InputSpec
from workers.storage.folders import local_path

ROOT = Path("/keepstep-inputs")  # exists only in containers


def _path_in_container(name: str, source: Path) -> Path:
    """Return the destination of an input.

    It keeps its last name, from which libraries take a file's format.
    """
    return ROOT / name / os.path.basename(os.path.normpath(source))


def list_link_targets(name: str, source: Path) -> list[Path]:
    """Return the paths in the container to which the job's link inputs/NAME may point, best first.

    ``source`` is the input's path on the node. We prefer that same path in the container, because
    only from there do relative links inside the input reach other mounts.
    """
    in_container = _path_in_container(name, source)
    return (
        [in_container]
        if _others_can_redirect(source)
        else [Path(os.path.normpath(source)), in_container]
    )


def list_input_mounts(inputs: Iterable[InputSpec]) -> dict[str, str]:
    """Return the node's path for each destination. Raises OSError."""
    mounts: dict[str, str] = {}
    for job_input in inputs:
        # Uploads are copied, not mounted. Whoever knows an upload's path can read it, and a mount
        # would show that path to all users, in the container engine's command line.
        source = None if job_input.kind == "upload" else local_path(job_input.url)
        if source is None or not os.path.exists(source):
            continue
        destinations = [str(_path_in_container(job_input.name, source))]
        # If it is safe, also mount the input at the path that it has on the node, both as written
        # and with links resolved. Then links from one input to another still work.
        if not _others_can_redirect(source):
            destinations += [os.path.normpath(source), os.path.realpath(source)]
        mounts |= dict.fromkeys(destinations, str(source))
    return mounts


def _others_can_redirect(path: Path) -> bool:
    """Return whether another user could make ``path`` lead elsewhere.

    That user would need to replace a part of the path, or of the target of a link on it.
    """
    trusted_uids = (0, os.geteuid())
    for place in (*reversed(path.parents), path):
        parent_info = place.parent.stat()
        entry_info = place.lstat()
        # The owner of a folder can replace any entry. Others who can write there can do so too,
        # unless the sticky bit protects the entry.
        is_kept_by_sticky_bit = (
            parent_info.st_mode & stat.S_ISVTX and entry_info.st_uid in trusted_uids
        )
        if parent_info.st_uid not in trusted_uids or (
            _is_shared(place.parent) and not is_kept_by_sticky_bit
        ):
            return True
        if stat.S_ISLNK(entry_info.st_mode):
            return _others_can_redirect(place.parent / place.readlink() / path.relative_to(place))
    return False


def _is_shared(folder: Path) -> bool:
    """Return whether anyone but the folder's owner can write in it.

    Write permission for the owner's private group, which has no other member, does not count.
    Ubuntu grants that permission by default.
    """
    info = folder.stat()
    if info.st_mode & stat.S_IWOTH:
        return True
    if not info.st_mode & stat.S_IWGRP:
        return False
    try:
        group = grp.getgrgid(info.st_gid)
        is_private = {group.gr_name, *group.gr_mem} == {pwd.getpwuid(info.st_uid).pw_name}
        # With an ACL, the group's write bit may stand for other users too.
        return not is_private or "system.posix_acl_access" in os.listxattr(folder)
    except KeyError, OSError:
        return True
