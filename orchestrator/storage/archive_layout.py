"""Finds where the files of an uploaded archive belong in the job's working directory. PURE."""

import posixpath
import re
from collections.abc import Collection

_ADDED_BY_MACOS = ("__MACOSX/", ".DS_Store", "._")


def place_entries(names: Collection[str], command: object) -> dict[str, str]:
    """Return each entry's path in the working directory, or "" to leave it out.

    Some tools of Windows write backslashes. Finder and GitHub put all files into one top folder,
    which we remove if the job's ``command``, not yet validated, is meant to run inside it.
    """
    paths = {name: name.replace("\\", "/").removeprefix("./") for name in names}
    own_paths = {path for path in paths.values() if path and not path.startswith(_ADDED_BY_MACOS)}
    tops = {path.partition("/")[0] for path in own_paths}
    if len(tops) != 1 or not _runs_inside(command, top := tops.pop(), own_paths):
        return paths
    return {name: path[len(top) + 1 :] if path in own_paths else "" for name, path in paths.items()}


def _runs_inside(command: object, top: str, paths: Collection[str]) -> bool:
    """Return whether the command names a file or module in ``top`` before it names ``top``."""
    text = " ".join(map(str, command)) if isinstance(command, list) else str(command)
    for word in map(posixpath.normpath, re.findall(r"[\w./+@-]+", text)):
        module = word.replace(".", "/")
        files = (word, f"{module}.py", f"{module}/__main__.py")
        if word == top or any(file in paths for file in files):
            return False
        # A top folder named .. must stay, so that the archive is refused.
        if top.strip(".") and any(f"{top}/{file}" in paths for file in files):
            return True
    return False
