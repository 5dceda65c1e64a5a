"""Where a container sees the inputs that are used in place.

An engine follows the links in a mount's destination inside the container. So whoever can put a link
on that path could mount their files over the image's code. Each input gets a destination of ours,
and its own path only if no other user can change that path.
"""

from __future__ import annotations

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
    """Return where inputs/NAME may lead on this node, best first.

    Only at its own path do an input's relative links reach other mounts.
    """
    ours = _path_in_container(name, source)
    return [ours] if _others_can_redirect(source) else [Path(os.path.normpath(source)), ours]


def list_input_mounts(inputs: Iterable[InputSpec]) -> dict[str, str]:
    """Return the node's path for each destination. Raises OSError."""
    mounts: dict[str, str] = {}
    for given in inputs:
        # Uploads are copied. Their paths permit reading them, and all users see the engine's
        # command line.
        source = None if given.kind == "upload" else local_path(given.url)
        if source is None or not os.path.exists(source):
            continue
        destinations = [str(_path_in_container(given.name, source))]
        if not _others_can_redirect(source):
            destinations += [os.path.normpath(source), os.path.realpath(source)]
        mounts |= dict.fromkeys(destinations, str(source))
    return mounts


def _others_can_redirect(path: Path) -> bool:
    trusted = (0, os.geteuid())
    for place in (*reversed(path.parents), path):
        folder = place.parent.stat()
        entry = place.lstat()
        is_kept_by_sticky_bit = folder.st_mode & stat.S_ISVTX and entry.st_uid in trusted
        if folder.st_uid not in trusted or (_is_shared(place.parent) and not is_kept_by_sticky_bit):
            return True
        if stat.S_ISLNK(entry.st_mode):
            return _others_can_redirect(place.parent / place.readlink() / path.relative_to(place))
    return False


def _is_shared(folder: Path) -> bool:
    """Return whether anyone but its owner can write there.

    Ubuntu lets each user's private group write by default.
    """
    info = folder.stat()
    if info.st_mode & 0o022 != stat.S_IWGRP:
        return bool(info.st_mode & stat.S_IWOTH)
    try:
        group = grp.getgrgid(info.st_gid)
        is_private = {group.gr_name, *group.gr_mem} == {pwd.getpwuid(info.st_uid).pw_name}
        return not is_private or "system.posix_acl_access" in os.listxattr(folder)
    except (KeyError, OSError):
        return True
